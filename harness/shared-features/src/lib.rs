//! Lets `cargo test` and `cargo xtask test` share the builds of foreign crates. It has no code.
//!
//! Cargo compiles a crate again, with all that depends on it, for each set of features. This
//! crate's manifest gives `cargo test` the features that the whole workspace turns on. A missing
//! feature costs only time. To find one, compare `cargo tree --format '{p} {f}'` with and without
//! `--workspace --all-features`.
