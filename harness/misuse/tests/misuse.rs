//! Mistakes that must not compile, with messages that name the remedy.
//!
//! The programs in `tests/misuse` name the facade, as users do, unless the mistake is possible only
//! inside Postrider. They have a crate of their own, so that their features are always the same.
//!
//! Invariant: each program fails for the one reason that its file's name gives.

/// An append that outlives its transaction is among them (`append_after_commit`,
/// `append_borrows_for_later`, `append_outlives_its_transaction`).
#[test]
#[ignore = "slow"]
fn mistakes_do_not_compile_and_name_the_remedy() {
    trybuild::TestCases::new().compile_fail("tests/misuse/*.rs");
}
