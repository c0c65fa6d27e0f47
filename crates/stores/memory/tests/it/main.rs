//! The memory store under the shared suites, and what is particular to it.
//!
//! Invariant: time moves by hand, so that no test waits for a clock.

mod faulty;
mod harness;
mod particular;

use harness::MemoryHarness;

postrider_conformance::store_suite!(
    MemoryHarness,
    a_continuation_of_another_type_or_store_is_refused = "its continuations name no store",
    a_handler_runs_once_per_consumer_and_a_failed_one_may_run_again = "it has no inbox",
    of_several_deliveries_at_once_one_is_handled = "it has no inbox",
    the_note_shares_the_fate_of_the_callers_transaction = "it has no inbox",
    an_id_outlives_every_redelivery = "it has no inbox",
);
postrider_conformance::source_suite!(postrider_conformance::source::FeedHarness<MemoryHarness>);
