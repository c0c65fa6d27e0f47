//! The sink suite: what every sink promises the relay.
//!
//! Invariant: the suite asks the receiver what was delivered, never the sink.

pub mod delivery;
pub mod failures;
pub mod reader;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{Event, EventId, Outcome, PartitionId, Publish, Record, Sink};

/// One message that the receiver has stored, decoded from the sink's wire format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedMessage {
    /// The event's id.
    pub id: EventId,
    /// Its key.
    pub key: String,
    /// Its topic.
    pub topic: String,
    /// Its type.
    pub event_type: String,
    /// Its media type.
    pub content_type: String,
    /// Its headers, with names in lower case, sorted by name.
    pub headers: Vec<(String, String)>,
    /// Its payload.
    pub payload: Vec<u8>,
}

impl ReceivedMessage {
    /// Returns the message that the receiver must have after `event` was delivered.
    pub fn from_event(event: &Event) -> Self {
        let headers = event.headers().iter();
        let mut headers: Vec<(String, String)> =
            headers.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned())).collect();
        headers.sort();
        Self {
            id: event.id(),
            key: event.key().as_str().to_owned(),
            topic: event.topic().as_str().to_owned(),
            event_type: event.event_type().as_str().to_owned(),
            content_type: event.content_type().as_str().to_owned(),
            headers,
            payload: event.payload().to_vec(),
        }
    }
}

/// A failure that the harness makes the receiver produce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiverFault {
    /// The receiver is unreachable, or disconnects before it stores the event. The sink must return
    /// `Transient`.
    Unreachable,
    /// The receiver rejects the event for good. The sink must return `Permanent`.
    Refusing,
    /// The receiver asks for a pause. The sink must return `Throttled` with this wait.
    Throttling {
        /// The requested wait, in whole seconds.
        retry_after: Duration,
    },
    /// The receiver stores the event and disconnects before it acknowledges it. The sink must
    /// return `Transient`.
    LosingConfirms,
}

/// Sets up one kind of sink for [`sink_suite!`](crate::sink_suite), together with its *receiver*:
/// the broker, server or file that the sink writes to. The receiver may be a fake.
///
/// Implement it with `#[async_trait]`. The simplest harness returns false from [`can`](Self::can)
/// and [`can_hold`](Self::can_hold). The suite then skips the checks that need faults.
#[async_trait]
pub trait SinkHarness: Sized + Send + Sync + 'static {
    /// Creates a new sink with an empty receiver that accepts everything. Each test calls it.
    async fn fresh() -> Self;

    /// Returns the sink under test; the same one each time.
    fn sink(&self) -> Arc<dyn Sink>;

    /// Returns the messages that the receiver has stored, in the order of arrival.
    async fn delivered(&self) -> Vec<ReceivedMessage>;

    /// Returns whether the receiver can produce this fault. If not, the suite skips the checks that
    /// need it.
    fn can(&self, fault: ReceiverFault) -> bool;

    /// Makes the receiver answer the next `times` events with `fault`.
    async fn fail_next(&self, times: u32, fault: ReceiverFault);

    /// Makes the receiver answer the event `id` with `fault`, every time it arrives.
    async fn fail_event(&self, id: EventId, fault: ReceiverFault);

    /// Returns whether the receiver supports [`hold`](Self::hold).
    fn can_hold(&self) -> bool;

    /// Makes the receiver hang: it stores and acknowledges nothing, but keeps connections open.
    async fn hold(&self);

    /// Ends [`hold`](Self::hold).
    async fn release(&self);

    /// Returns whether a call is waiting at the held receiver.
    async fn is_waiting(&self) -> bool;

    /// Returns every secret in the sink's configuration: keys, passwords, tokens.
    fn secrets(&self) -> Vec<String>;

    /// Returns the `Debug` and `Display` output of the sink and its configuration. The suite checks
    /// that it contains none of the [`secrets`](Self::secrets).
    fn printed(&self) -> String;
}

/// Publishes records of one partition.
pub(crate) async fn publish(sink: &dyn Sink, records: &[Record]) -> Vec<Outcome> {
    let partition = PartitionId::numbered(0, 1);
    let outcomes = sink.publish(Publish::new(&partition, records)).await;
    assert_eq!(outcomes.len(), records.len(), "one outcome for each event");
    outcomes
}

/// Publishes records as a relay does: in calls that respect the sink's capabilities.
pub(crate) async fn publish_all(sink: &dyn Sink, records: &[Record]) -> Vec<Outcome> {
    let capabilities = sink.capabilities();
    let mut outcomes = Vec::new();
    let mut rest = records;
    while !rest.is_empty() {
        let mut bytes = 0;
        let mut keys = Vec::new();
        let fits = |record: &&Record| {
            bytes += record.event.cost_bytes();
            let key = record.event.key();
            let chained = capabilities.chain != postrider_core::Chain::One;
            let fits = keys.is_empty()
                || bytes <= capabilities.max_batch_bytes
                    && keys.len() < capabilities.max_batch_records
                    && (chained || !keys.contains(&key.clone()));
            keys.push(key.clone());
            fits
        };
        let count = rest.iter().take_while(fits).count();
        let (call, later) = rest.split_at(count);
        outcomes.extend(publish(sink, call).await);
        rest = later;
    }
    outcomes
}

/// Returns whether the outcome counts as delivered.
pub(crate) fn is_confirmed(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Confirmed | Outcome::Duplicate)
}

/// Polls until the receiver holds a call.
pub(crate) async fn wait_for_pending_call<H: SinkHarness>(harness: &H) {
    let arrived = async {
        while !harness.is_waiting().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let arrived = tokio::time::timeout(Duration::from_secs(20), arrived).await;
    arrived.expect("the call reaches the receiver");
}

/// Generates one `#[tokio::test]` for each behaviour of the sink suite. The argument is a type that
/// implements [`crate::sink::SinkHarness`].
///
/// ```text
/// postrider_conformance::sink_suite!(MyHarness);
/// ```
///
/// Attributes before the harness, such as `#[ignore]`, apply to each test.
#[macro_export]
macro_rules! sink_suite {
    ($(#[$mark:meta])* $harness:ty) => {
        $crate::listed_tests! { $(#[$mark])* sink_suite, sink, $harness;
            delivery:
                bytes_and_attributes_arrive_unchanged
                texts_that_are_not_ascii_arrive_unchanged
                empty_and_large_payloads_arrive_whole
                order_within_a_key_is_kept
                a_redelivery_carries_the_same_id
                an_empty_call_is_answered_with_nothing
                nothing_is_confirmed_before_the_receiver_has_it
                a_cancelled_call_confirms_nothing
                what_was_confirmed_is_there_after_closing
                a_check_finds_a_working_receiver
                capabilities_can_be_kept_to
                secrets_are_never_printed;
            failures:
                each_event_has_its_own_outcome
                nothing_of_a_key_follows_its_failure
                an_unreachable_receiver_is_transient
                a_refusal_is_permanent
                a_throttled_sink_names_the_wait
                a_lost_confirmation_is_not_a_confirmation
                an_oversize_event_is_refused_and_others_pass;
        }
    };
}

/// Publishes one event, and returns whether the sink confirmed it within `timeout`.
pub async fn is_confirmed_within(sink: &dyn Sink, timeout: Duration) -> bool {
    let records = [reader::reader_event("orders")];
    let outcomes = tokio::time::timeout(timeout, publish(sink, &records)).await;
    outcomes.is_ok_and(|outcomes| outcomes.iter().any(is_confirmed))
}
