//! The source suite: what every source promises the relay.
//!
//! Invariant: the suite treats positions as opaque; it only passes back what it was given.

mod log;
pub mod reading;

pub use log::LogConsumers;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{Event, FeedSource, NewEvent, PollInterval, Result, Source};

use crate::clock::TokioClock;
use crate::store::{StoreHarness, Support};

/// Sets up one kind of source for [`source_suite!`](crate::source_suite).
#[async_trait]
pub trait SourceHarness: Sized + Send + Sync + 'static {
    /// Creates an empty source with this many partitions, if the source lets one choose.
    async fn fresh(partitions: u32) -> Self;

    /// Returns the source, over the same data each time.
    fn source(&self) -> Arc<dyn Source>;

    /// Appends events in one committed transaction.
    async fn append(&self, events: &[NewEvent]);

    /// Returns the number of the sample that was appended, from the event that was read.
    fn read_number(event: &Event) -> u64 {
        crate::samples::number(event)
    }

    /// Advances the database's time for new events by at least `duration`.
    async fn advance_time(&self, duration: Duration);

    /// Returns whether its partitions can be raised or split.
    fn raising_support(&self) -> Support;

    /// Raises or splits them into this many.
    async fn raise_partitions(&self, count: u32) -> Result<()>;
}

/// The feed of a store, as a source: `source_suite!(FeedHarness<MyStoreHarness>)`.
pub struct FeedHarness<H> {
    store: H,
}

#[async_trait]
impl<H: StoreHarness> SourceHarness for FeedHarness<H> {
    async fn fresh(partitions: u32) -> Self {
        Self { store: H::fresh(partitions).await }
    }

    fn source(&self) -> Arc<dyn Source> {
        let poll = PollInterval { busy: Duration::from_millis(1), idle: Duration::from_millis(20) };
        Arc::new(FeedSource::new(self.store.store(), Arc::new(TokioClock::default()), poll))
    }

    async fn append(&self, events: &[NewEvent]) {
        crate::store::append(&self.store, events).await;
    }

    async fn advance_time(&self, duration: Duration) {
        self.store.advance_time(duration).await;
    }

    fn raising_support(&self) -> Support {
        self.store.features().raising
    }

    async fn raise_partitions(&self, count: u32) -> Result<()> {
        self.store.raise_partitions(count).await
    }
}

/// Generates one `#[tokio::test]` for each behaviour of the source suite.
///
/// ```text
/// postrider_conformance::source_suite!(FeedHarness<MyStoreHarness>);
/// ```
///
/// After the harness, `behaviour = "reason"` declares one that can't apply. It counts as skipped.
///
/// Attributes before the harness, such as `#[ignore]`, apply to each test.
#[macro_export]
macro_rules! source_suite {
    ($(#[$mark:meta])* $harness:ty $(, $skipped:ident = $why:literal)* $(,)?) => {
        $crate::listed_tests! { $(#[$mark])* source_suite, source, $harness $(, $skipped = $why)*;
            reading:
                every_event_is_read_once_and_in_order
                reading_resumes_at_every_record
                reading_resumes_after_the_latest_batch
                a_reader_waits_for_what_comes
                a_dropped_call_loses_nothing
                a_batch_keeps_to_its_limits
                readers_begin_where_requested
                a_reader_tells_where_it_begins
                readers_do_not_disturb_each_other
                confirming_changes_nothing_that_is_read
                a_refused_position_is_an_error
                partitions_are_listed_in_a_stable_order
                an_identity_names_the_data
                a_partition_that_ends_names_its_successors;
        }
    };
}
