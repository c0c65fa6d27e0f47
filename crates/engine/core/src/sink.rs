//! The trait that a destination for events implements.
//!
//! Invariant: a sink returns `Confirmed` only after the broker has acknowledged that the event is
//! durable.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;

use crate::{Code, Error, Key, Notice, PartitionId, Record, Result};

/// How many events of one key a sink accepts in one call. These events are the key's *chain*.
///
/// [`Chain::One`] is the simplest choice: the relay then keeps each key's order by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chain {
    /// One event for each key. Choose this if the sink sends a call's events concurrently and
    /// cannot hold back a later event when an earlier one fails.
    One,
    /// Any number of events for each key. The sink sends a key's next event only after the previous
    /// event is confirmed, and stops the key at its first failure. A call lasts as long as its
    /// longest chain, so the relay sends shorter chains when many keys are waiting.
    InTurn,
    /// Any number of events for each key. The sink sends a key's events together and in order,
    /// without a round trip for each event. If an event fails, no later event of that key may be
    /// stored.
    Many,
}

/// The limits of a sink. The relay keeps every call within them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities {
    /// The largest payload in bytes, if known. A larger event fails permanently without being sent.
    pub max_event_bytes: Option<usize>,
    /// The maximum number of events in one call; at least 1.
    pub max_batch_records: usize,
    /// The maximum number of bytes in one call, as counted by `Event::cost_bytes`. A single larger
    /// event is still sent, alone.
    pub max_batch_bytes: usize,
    /// The maximum number of concurrent calls from one partition; at least 1. Concurrent calls
    /// never share a key.
    pub max_in_flight: usize,
    /// How many events of one key a call may contain.
    pub chain: Chain,
    /// For how long the broker removes duplicates by event id. `None` if the broker removes no
    /// duplicates.
    pub dedup_window: Option<Duration>,
}

/// The default of [`Publish::sending_time`].
const SENDING_TIME: Duration = Duration::from_secs(10);

/// The relay that makes a call under a partition's lease.
///
/// A sink uses it to shut out the partition's earlier senders at the broker. The sink must first
/// do that, then see that [`has_lease`](Self::has_lease) is true, and only then send. Otherwise a
/// relay that was paused could shut out its successor.
pub trait Sender: Send + Sync {
    /// Returns a name for the source and the sink. It is the same in every relay that delivers this
    /// source to this sink.
    fn name(&self) -> &str;

    /// Returns whether the lease still holds, so that no other relay can have taken the partition.
    fn has_lease(&self) -> bool;
}

impl fmt::Debug for dyn Sender + '_ {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The events of one call to [`Sink::publish`]. Events of one key are in feed order; different keys
/// are in any order.
#[derive(Debug, Clone, Copy)]
pub struct Publish<'a> {
    partition: &'a PartitionId,
    records: &'a [Record],
    sending_time: Duration,
    sender: Option<&'a dyn Sender>,
    discarded: Option<&'a AtomicU64>,
}

impl<'a> Publish<'a> {
    /// Creates a call for `records` of `partition`.
    pub fn new(partition: &'a PartitionId, records: &'a [Record]) -> Self {
        Self { partition, records, sending_time: SENDING_TIME, sender: None, discarded: None }
    }

    /// Attaches the [`sender`](Self::sender).
    #[must_use]
    pub fn with_sender(self, sender: &'a dyn Sender) -> Self {
        Self { sender: Some(sender), ..self }
    }

    /// Returns the relay that makes the call. Returns `None` for a call without a lease, such as a
    /// replay's.
    pub fn sender(&self) -> Option<&'a dyn Sender> {
        self.sender
    }

    /// Attaches the counter of [`count_discarded`](Self::count_discarded).
    #[must_use]
    pub fn with_discarded(self, counter: &'a AtomicU64) -> Self {
        Self { discarded: Some(counter), ..self }
    }

    /// Counts an event that the sink confirms although the broker has not kept it, because the
    /// settings ask for that.
    pub fn count_discarded(&self) {
        if let Some(counter) = self.discarded {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sets the [`sending_time`](Self::sending_time).
    #[must_use]
    pub fn within(mut self, sending_time: Duration) -> Self {
        self.sending_time = sending_time;
        self
    }

    /// Returns for how long after the start of the call the sink may begin to send events. The
    /// default is 10 s. After that, return [`Outcome::HeldBack`] for every event not yet sent.
    ///
    /// The relay cancels a call that takes several times the sending time, and then sends all its
    /// events again. A slow sink that observes the sending time returns earlier, and so still makes
    /// progress.
    pub fn sending_time(&self) -> Duration {
        self.sending_time
    }

    /// Returns the partition that the events come from.
    pub fn partition(&self) -> &'a PartitionId {
        self.partition
    }

    /// Returns the events, with their positions.
    pub fn records(&self) -> &'a [Record] {
        self.records
    }
}

/// Groups records by key, and returns each key's indexes into `records`, in order. The groups are
/// in the order in which their keys first appear.
pub fn by_key(records: &[Record]) -> Vec<Vec<usize>> {
    let mut chains: Vec<Vec<usize>> = Vec::new();
    let mut chain_of: HashMap<&Key, usize> = HashMap::with_capacity(records.len());
    for (index, record) in records.iter().enumerate() {
        let chain = *chain_of.entry(record.event.key()).or_insert_with(|| {
            chains.push(Vec::new());
            chains.len() - 1
        });
        chains[chain].push(index);
    }
    chains
}

/// The result of publishing one event.
#[derive(Debug)]
pub enum Outcome {
    /// The broker acknowledged that the event is durable.
    Confirmed,
    /// The broker already had an event with this id. This counts as confirmed.
    Duplicate,
    /// The broker rejected the event, or it is unknown whether the event arrived. The error's
    /// [kind](crate::ErrorKind) decides what the relay does: it retries `Transient` and
    /// `Throttled`, and by default parks `Permanent`. Use `Transient` for an unknown result.
    Failed(Error),
    /// The sink did not send the event: an earlier event of its key failed in this call, or the
    /// [`sending_time`](Publish::sending_time) is over. The relay sends the event in a later call.
    /// If it is the first event of its key in this call, this outcome counts as a failed attempt.
    HeldBack,
}

/// A destination for events: a broker, a file or an HTTP endpoint.
///
/// A sink only sends events and reports what happened to each. The relay batches, retries, keeps
/// each key's order across calls, and writes checkpoints and dead letters. All partitions share one
/// sink, so its methods are called concurrently.
///
/// Implement it with `#[async_trait]`, and test it with `sink_suite!` from the crate
/// `postrider-conformance`.
#[async_trait]
pub trait Sink: Send + Sync {
    /// Returns the sink's limits. The call must be cheap. The limits may change after the sink
    /// connects.
    fn capabilities(&self) -> Capabilities;

    /// Returns the error code for an event above [`Capabilities::max_event_bytes`]. The relay
    /// refuses such an event without calling the sink.
    fn size_code(&self) -> Option<&'static Code> {
        None
    }

    /// Sends the events and waits for the broker's acknowledgements. Returns exactly one outcome
    /// for each record, in the order of [`Publish::records`].
    ///
    /// After an event fails, do not send later events of its key in this call; return
    /// [`Outcome::HeldBack`] for them. If the whole call fails, return [`Outcome::Failed`] for the
    /// first event of each key. Do not retry: the relay does that.
    ///
    /// # Cancellation
    /// The relay may drop the call at any point. Its events then count as not acknowledged and are
    /// sent again, so the sink must stay usable.
    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome>;

    /// Checks that the broker is reachable and set up to accept events. Publishes nothing.
    async fn check(&self) -> Result<()>;

    /// Does the same as [`check`](Self::check), but returns its warnings instead of logging them.
    /// It also returns the [unsafe set-ups](crate::safety) that `check` fails for, accepted or not.
    async fn examine(&self) -> Result<Vec<Notice>> {
        self.check().await.map(|()| Vec::new())
    }

    /// Flushes and closes the sink. The relay publishes nothing after this call.
    async fn close(&self) -> Result<()>;
}
