//! The store suite: the contracts of a store's feed, leases, checkpoints, dead letters,
//! documents and inbox.
//!
//! Invariant: appending differs by store and is hidden by the harness; all else uses the traits.

pub mod append;
pub mod batches;
pub mod checkpoints;
pub mod dead_letters;
pub mod documents;
pub mod evidence;
pub mod feed;
pub mod fencing;
pub mod history;
pub mod inbox;
pub mod later;
pub mod leases;
pub mod partitions;
pub mod rate;
pub mod records;
pub mod retention;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{
    Acquired, BatchLimit, Checkpoints, ConsumerName, DeadLetters, DocumentStore, Entry, Error,
    EventId, Feed, Handled, HeldLease, History, InboxOptions, Leases, NamedRecords, NewEvent,
    PartitionId, Position, Record, Result, Retention, Tally, Timestamp,
};

use self::inbox::{Delivery, HandlerError};
use crate::samples::{WHOLE, group, relay};

/// The optional features of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreFeatures {
    /// Whether two transactions may be open and append at the same time.
    pub writers: WriterConcurrency,
    /// Whether it keeps documents. If not, it returns `Unsupported`.
    pub documents: Support,
    /// Whether its partitions can be raised. If not, it returns `Unsupported`.
    pub raising: Support,
    /// What it deletes at a time.
    pub pruning: PruneUnit,
    /// Which time a record's position has.
    pub times: PositionTime,
}

/// Which time the ULID of a position has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PositionTime {
    /// The time of the append.
    OfTheAppend,
    /// The time of the first read of the feed after the commit, which is never before the append.
    OfTheLook,
}

/// How many transactions may append at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriterConcurrency {
    /// Any number.
    Concurrent,
    /// Any number, and a reader may wait until those in its partition have ended.
    BlockingReaders,
    /// One: the next begins when it has ended.
    OneAtATime,
}

/// What retention deletes at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PruneUnit {
    /// Single events: all that every consumer has passed.
    Events,
    /// Whole segments of the outbox, once every consumer has passed all events in one. Events that
    /// are appended between two prunes share a segment.
    Segments,
}

/// Whether a store has a feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The feature works.
    Yes,
    /// The feature returns `Unsupported`.
    No,
}

/// Sets up and writes to one kind of store for [`store_suite!`](crate::store_suite). Each harness
/// has its own store, and leaves nothing behind when it is dropped.
///
/// The provided methods fail. A harness that keeps one declares its behaviours as skipped.
#[async_trait]
pub trait StoreHarness: Sized + Send + Sync + 'static {
    /// The store under test.
    type Store: Feed
        + Leases
        + Checkpoints
        + DeadLetters
        + Retention
        + NamedRecords
        + History
        + DocumentStore
        + 'static;
    /// An open transaction of the application. Dropping it rolls it back.
    type Transaction: Send;

    /// Creates an empty store with this many partitions.
    async fn fresh(partitions: u32) -> Self;

    /// Returns the store.
    fn store(&self) -> Arc<Self::Store>;

    /// Returns its optional features.
    fn features(&self) -> StoreFeatures;

    /// Opens a transaction.
    async fn begin(&self) -> Self::Transaction;

    /// Appends within a transaction; a repeated id is refused, here or at commit.
    async fn append(
        &self,
        transaction: &mut Self::Transaction,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>>;

    /// Appends within a transaction; events whose ids are there already are left out.
    async fn append_ignoring_repeats(
        &self,
        transaction: &mut Self::Transaction,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>>;

    /// Cancels an event for later within a transaction.
    async fn cancel(&self, transaction: &mut Self::Transaction, id: EventId) -> Result<bool> {
        let _ = (transaction, id);
        Err(Error::unsupported("this harness cannot cancel")
            .with_remedy("implement StoreHarness::cancel"))
    }

    /// Passes a delivery to the store's inbox, with the handler that the delivery describes.
    async fn handle_delivery(&self, delivery: Delivery) -> Result<Handled<u64>, HandlerError> {
        let _ = delivery;
        Err(Error::unsupported(NO_INBOX).into())
    }

    /// Notes a delivery's consumer and id within a transaction, and returns whether they are new.
    async fn note_delivery(&self, open: &mut Self::Transaction, message: Delivery) -> Result<bool> {
        let _ = (open, message);
        Err(Error::unsupported(NO_INBOX))
    }

    /// Opens an inbox with these options, prunes a consumer's ids, and returns how many it deleted.
    /// `oldest` is the time of the oldest message that the broker can deliver again.
    async fn prune_inbox(
        &self,
        options: InboxOptions,
        consumer: &ConsumerName,
        oldest: Option<Timestamp>,
    ) -> Result<u64> {
        let _ = (options, consumer, oldest);
        Err(Error::unsupported(NO_INBOX))
    }

    /// Writes a row of the application's own table within the transaction.
    async fn write_row(&self, transaction: &mut Self::Transaction, id: &str, value: &str);

    /// Returns the committed value of a row of that table.
    async fn read_row(&self, id: &str) -> Option<String>;

    /// Commits.
    async fn commit(&self, transaction: Self::Transaction) -> Result<()>;

    /// Rolls back.
    async fn rollback(&self, transaction: Self::Transaction);

    /// Advances the database's time by at least `duration`, for leases, ages and new events. It may
    /// move a fake clock or wait.
    async fn advance_time(&self, duration: Duration);

    /// Raises the number of partitions.
    async fn raise_partitions(&self, count: u32) -> Result<()>;
}

const NO_INBOX: &str =
    "this harness has no inbox; implement handle_delivery, note_delivery and prune_inbox";

/// A lease that no behaviour outlives by accident: one minute.
pub(crate) const TTL: Duration = Duration::from_secs(60);
/// A lease that is meant to run out.
pub(crate) const SHORT_TTL: Duration = Duration::from_millis(200);
/// Longer than [`SHORT_TTL`].
pub(crate) const PAST_SHORT_TTL: Duration = Duration::from_millis(250);

/// Appends in a transaction of its own.
pub(crate) async fn append<H: StoreHarness>(harness: &H, events: &[NewEvent]) -> Vec<EventId> {
    let mut transaction = harness.begin().await;
    let ids = harness.append(&mut transaction, events).await.expect("the append is accepted");
    harness.commit(transaction).await.expect("the commit succeeds");
    ids
}

/// The partition that is number `index` of `count`.
pub(crate) fn partition(index: u32, count: u32) -> PartitionId {
    PartitionId::numbered(index, count)
}

/// Everything after a position, up to the first empty page, and where that page ends.
pub(crate) async fn read_from<F: Feed + ?Sized>(
    feed: &F,
    partition: &PartitionId,
    after: &Position,
    limit: BatchLimit,
) -> (Vec<Record>, Position) {
    let mut records = Vec::new();
    let mut after = after.clone();
    loop {
        let page = feed.read(partition, &after, limit).await.expect("the page is readable");
        if page.entries.is_empty() {
            return (records, page.position);
        }
        for entry in page.entries {
            match entry {
                Entry::Record(record) => records.push(record),
                Entry::Malformed(malformed) => panic!("unreadable entry: {malformed:?}"),
            }
        }
        assert_ne!(page.position, after, "a page with entries moves the position");
        after = page.position;
    }
}

/// Everything in a partition, from the start.
pub(crate) async fn read_all<F: Feed + ?Sized>(feed: &F, partition: &PartitionId) -> Vec<Record> {
    read_from(feed, partition, &Position::START, WHOLE).await.0
}

/// Reads all of the only partition while a transaction is open. Returns nothing if the store's
/// readers may wait for writers and this one does.
pub(crate) async fn read_beside_writer<H: StoreHarness>(
    harness: &H,
) -> Option<(Vec<Record>, Position)> {
    let store = harness.store();
    let only = partition(0, 1);
    let read = read_from(&*store, &only, &Position::START, WHOLE);
    if harness.features().writers == WriterConcurrency::BlockingReaders {
        return tokio::time::timeout(Duration::from_secs(2), read).await.ok();
    }
    let read = tokio::time::timeout(Duration::from_secs(60), read).await;
    Some(read.expect("the reader does not wait for the writer"))
}

/// A lease of the suite's group, which must be free.
pub(crate) async fn acquire_lease<H: StoreHarness>(
    harness: &H,
    partition: &PartitionId,
    holder: &str,
    ttl: Duration,
) -> HeldLease {
    let store = harness.store();
    let answer = store.acquire(&group("relays"), partition, &relay(holder), ttl).await;
    match answer.expect("the store answers") {
        Acquired::Held(lease) => lease,
        Acquired::Busy { holder, .. } => panic!("the lease is held by {holder}"),
    }
}

/// Two leases of one partition, of which the second fences the first.
pub(crate) async fn acquire_twice<H: StoreHarness>(
    harness: &H,
    partition: &PartitionId,
) -> (HeldLease, HeldLease) {
    let old = acquire_lease(harness, partition, "old", SHORT_TTL).await;
    harness.advance_time(PAST_SHORT_TTL).await;
    let new = acquire_lease(harness, partition, "new", TTL).await;
    (old, new)
}

/// Moves a consumer's checkpoint under a lease.
pub(crate) async fn advance<H: StoreHarness>(
    harness: &H,
    lease: &HeldLease,
    consumer: &ConsumerName,
    to: &Position,
    published: u64,
) {
    let tally = Tally { published, ..Tally::default() };
    let done = harness.store().advance(lease, consumer, to, tally).await;
    done.expect("the checkpoint moves forward");
}

/// Generates one `#[tokio::test]` for each behaviour of the store suite.
///
/// ```text
/// postrider_conformance::store_suite!(MyHarness);
/// ```
///
/// After the harness, `behaviour = "reason"` declares one that can't apply. It counts as skipped.
///
/// Attributes before the harness, such as `#[ignore]`, apply to each test.
#[macro_export]
macro_rules! store_suite {
    ($(#[$mark:meta])* $harness:ty $(, $skipped:ident = $why:literal)* $(,)?) => {
        $crate::listed_tests! { $(#[$mark])* store_suite, store, $harness $(, $skipped = $why)*;
            append:
                events_are_seen_after_commit_and_not_before
                a_rolled_back_append_leaves_nothing
                a_dropped_transaction_leaves_nothing
                order_within_a_transaction_is_kept
                an_event_comes_back_unchanged
                an_event_without_an_id_gets_one
                the_same_id_twice_is_refused
                the_same_id_twice_can_be_ignored
                an_event_and_the_business_row_share_one_fate
                an_oversize_payload_is_refused_before_any_io
                the_largest_payload_comes_back_whole
                too_many_events_are_refused_whole;
            feed:
                a_late_commit_is_not_skipped
                an_open_transaction_holds_no_reader_back
                concurrent_readers_agree
                a_replay_is_identical_from_every_record
                an_earlier_commit_comes_first
                only_an_empty_page_means_the_head
                a_page_keeps_to_its_limits
                positions_are_ulids_that_grow
                a_position_beyond_the_head_is_refused
                a_position_that_names_nothing_is_refused
                a_position_of_another_source_is_refused
                the_head_is_followed_by_what_is_new_only
                a_quiet_partition_gives_a_position
                a_time_finds_the_records_from_then_on
                a_key_stays_in_its_partition
                an_unknown_partition_is_refused
                each_store_has_its_own_identity;
            leases:
                a_lease_is_exclusive
                one_of_many_gets_the_lease
                an_expired_lease_is_taken_under_a_higher_epoch
                a_holder_that_asks_again_gets_a_higher_epoch
                a_renewed_lease_lives_on
                an_expired_lease_that_nobody_took_is_renewed
                a_renewal_answers_for_each_lease
                a_released_lease_is_free_at_once
                releasing_a_lost_lease_does_nothing
                groups_do_not_meet
                live_relays_are_listed_until_they_leave_or_expire
                relays_are_listed_without_joining
                every_lease_is_listed;
            history:
                a_number_is_written_once
                entries_come_newest_first_and_by_page
                only_the_newest_entries_are_kept
                the_largest_entry_comes_back_whole
                a_heartbeat_reports_no_stale_number;
            records:
                a_record_changes_only_from_the_version_that_was_read
                concurrent_changes_lose_no_control
                the_largest_record_comes_back_whole
                a_heartbeat_reports_each_change;
            fencing:
                a_stale_lease_cannot_move_a_checkpoint
                a_stale_lease_cannot_finish_a_partition
                a_stale_lease_cannot_park
                a_stale_lease_cannot_resolve_or_refuse
                a_stale_lease_cannot_prune
                an_expired_lease_that_nobody_took_still_writes;
            checkpoints:
                a_checkpoint_is_kept_with_its_tally
                a_checkpoint_never_moves_back
                consumers_have_checkpoints_of_their_own
                progress_accounts_for_every_event
                a_removed_consumer_is_forgotten
                a_consumer_at_work_is_not_removed
                filtered_events_are_counted_once_and_apart
                checkpoints_that_move_together_are_each_fenced;
            dead_letters:
                a_letter_is_kept_whole
                parking_again_adds_nothing
                a_page_after_a_letter_leaves_out_the_keys_up_to_it
                an_unreadable_entry_is_kept_and_never_released
                a_parked_key_is_blocked_and_others_are_not
                letters_behind_a_parked_one_wait
                a_requeued_letter_is_released_in_order_with_those_behind_it
                a_resolved_letter_counts_as_published
                a_letter_refused_again_is_parked_with_its_attempts
                a_letter_refused_as_skipped_holds_nothing_back
                a_skipped_letter_holds_nothing_back
                a_skipped_letter_can_be_requeued
                a_discarded_letter_counts_as_dropped
                a_letter_above_the_checkpoint_is_not_released
                a_page_of_released_letters_keeps_to_its_limits
                letters_are_listed_by_filter_and_page
                consumers_have_letters_of_their_own
                a_letter_outlives_its_event;
            evidence:
                a_log_is_kept_until_it_is_replaced_or_its_letter_leaves
                the_largest_logs_stay_with_their_letters
                heads_agree_with_whole_letters;
            later:
                an_event_waits_for_its_time_and_holds_no_other_back
                due_events_move_by_time_and_then_by_append
                a_moved_event_is_unchanged_and_in_its_keys_partition
                a_cancellation_shares_the_fate_of_its_transaction
                a_cancelled_id_can_be_given_another_time
                an_id_is_unique_among_waiting_and_other_events
                an_open_cancellation_holds_back_only_its_key
                racing_moves_and_cancellations_agree
                a_batch_of_documents_honours_a_time_or_is_refused;
            rate:
                reservations_follow_each_other_up_to_their_bound
                an_idle_or_removed_consumer_starts_afresh;
            retention:
                nothing_is_pruned_without_a_consumer
                nothing_is_pruned_past_the_slowest_consumer
                an_oversize_letter_holds_retention
                young_events_stay
                pruning_goes_by_batches
                a_dry_run_deletes_nothing
                a_position_below_the_horizon_is_refused_by_name
                a_removed_consumer_pins_nothing;
            partitions:
                raising_keeps_a_keys_order
                a_successor_is_listed_once_its_predecessor_is_finished
                finishing_again_changes_nothing
                a_letter_follows_its_key
                partitions_are_raised_by_a_multiple_only;
            documents:
                a_document_is_read_with_its_version
                a_document_is_created_once
                a_write_needs_the_current_version
                a_write_needs_the_document
                a_batch_is_saved_whole_or_not_at_all
                events_of_a_batch_are_appended_in_order
                an_event_id_of_a_batch_is_saved_once
                an_empty_batch_does_nothing
                pages_show_each_document_once_in_a_stable_order
                a_soft_deleted_document_is_left_out_of_pages
                a_foreign_continuation_is_refused
                a_batch_above_the_limits_is_refused
                an_expired_document_is_gone;
            batches:
                of_two_concurrent_changes_one_wins_with_its_event
                a_refused_batch_names_its_cause_and_saves_nothing
                an_etag_never_returns
                limits_are_those_of_a_cosmos_batch
                a_continuation_of_another_type_or_store_is_refused;
            inbox:
                a_handler_runs_once_per_consumer_and_a_failed_one_may_run_again
                of_several_deliveries_at_once_one_is_handled
                the_note_shares_the_fate_of_the_callers_transaction
                an_id_outlives_every_redelivery;
        }
    };
}

/// Checks a store whose heartbeat brings news, which the suite does not require.
pub async fn check_news<H: StoreHarness>() {
    dead_letters::check_news::<H>().await;
}
