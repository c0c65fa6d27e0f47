//! Remembers the ids of committed events, by reading the notes in the transactions topic.
//!
//! Each transaction commits its events together with a *note*: a record with their ids
//! (`notes.rs`). To catch up, a producer commits a *marker*, which is a note with a random
//! value, and reads the notes up to it. A `read_committed` consumer sees the marker only when no
//! earlier transaction is open. All producers of a sink share one consumer, the *reader*.
//!
//! Invariant: an id is remembered only if its event was committed, and a note counts only for the
//! sink that wrote it. Once a marker is read, the last `MAX_IDS` ids before it are known.
//!
//! The reader has four states:
//!
//! ```text
//! closed ─── open far back ───▶ loading ─── an expected marker is read ───▶ following
//!   │                              ▲                                         ▲   │
//!   │                              │ the record differs                      │   │ a new
//!   └── open at `resume_at` ──▶ verifying ─── the record is the same ────────┘   │ marker
//!                                  ▲                                             │
//!                                  └─────────────────────────────────────────────┘
//! ```
//!
//! *Loading* collects the ids in `initial_ids`. *Verifying* reads the last record again, because a
//! topic that was deleted and recreated has another record at that offset. A new marker makes a
//! loading reader verify too. The reader closes after an error or a long silence, and with a token
//! login whenever it has caught up.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};
use std::thread;
use std::time::{Duration, Instant};

use postrider_core::{Error, EventId, Result};
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{Headers as _, Message as _};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};

use crate::codes;
use crate::connect::ClientListener;
use crate::error::metadata_error;
use crate::login::Login;

/// How many event ids are remembered: eight times a partition's largest window, which is what the
/// relay may send again after a crash. The limit applies separately to ids that were read and that
/// this process committed. Each of the two sets takes about 30 MiB when it is full.
const MAX_IDS: usize = 8 << 16;
/// How many offsets before the end of the transactions topic a new consumer starts. At worst, each
/// event id takes two: one for a record that lists only that id, and one for the control record
/// that ends its transaction.
const MAX_OFFSETS_BACK: i64 = 2 * MAX_IDS as i64;
/// The partition of the transactions topic that holds all records with committed event ids.
pub(crate) const NOTES_PARTITION: i32 = 0;
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
/// How often a thread checks again while it waits for the reader's lock or for its token.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// A reader that has received nothing for this long is replaced when a wait for it times out.
const MAX_SILENCE: Duration = Duration::from_secs(60);
/// The first byte of a record in the transactions topic that lists a transaction's event ids.
const IDS_NOTE: u8 = 1;
/// The first byte of a record in the transactions topic that holds a `Marker`.
const MARKER_NOTE: u8 = 2;

/// Identifies a record of the topic: its offset, and a hash of its timestamp and value.
type Fingerprint = (i64, u64);

/// A random value that a producer commits to the transactions topic and then reads back. It then
/// knows that it has read the event ids of all earlier transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Marker([u8; 16]);

impl Marker {
    fn new() -> Self {
        let half = || RandomState::new().build_hasher().finish().to_be_bytes();
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&half());
        bytes[8..].copy_from_slice(&half());
        Self(bytes)
    }

    /// Encodes the marker as the value of a record in the transactions topic.
    fn to_note(self) -> Vec<u8> {
        [&[MARKER_NOTE], &self.0[..]].concat()
    }
}

/// Encodes the ids of a transaction's events as a note: the record that the same transaction writes
/// to the transactions topic.
pub(crate) fn encode_note(ids: impl Iterator<Item = EventId>) -> Vec<u8> {
    let mut note = vec![IDS_NOTE];
    ids.for_each(|id| note.extend(id.as_uuid().as_bytes()));
    note
}

/// A bounded set of the most recently committed event ids.
#[derive(Default)]
struct RecentIds {
    all: HashSet<u128>,
    order: VecDeque<u128>,
}

impl RecentIds {
    /// Adds an id, and forgets the oldest if the set is full.
    fn add(&mut self, id: u128) {
        if !self.all.insert(id) {
            return;
        }
        self.order.push_back(id);
        if self.order.len() > MAX_IDS
            && let Some(oldest) = self.order.pop_front()
        {
            self.all.remove(&oldest);
        }
    }

    /// Inserts older ids before the current ones, as far as there is room.
    fn prepend(&mut self, earlier: &Self) {
        for id in earlier.order.iter().rev() {
            if self.order.len() >= MAX_IDS {
                break;
            }
            if self.all.insert(*id) {
                self.order.push_front(*id);
            }
        }
    }
}

/// The known event ids and the progress of reading the transactions topic, shared by all threads.
#[derive(Default)]
struct State {
    /// The ids that this process committed. They are kept apart from `read`, because the reader
    /// gets to them long after their commit.
    own: RecentIds,
    /// The event ids that were read from the transactions topic.
    read: RecentIds,
    /// The markers that a thread waits for, and that were not read yet.
    markers: HashSet<Marker>,
    /// When the reader was last opened or received a record.
    last_progress: Option<Instant>,
    /// Whether the reader must read its last record again, to detect a topic that was deleted and
    /// recreated. Each new `Marker` sets this.
    must_verify: bool,
    /// Where the next reader continues: the last record of one that was closed after it had caught
    /// up.
    resume_at: Option<Fingerprint>,
}

/// The consumer that reads committed event ids from the transactions topic, and its position there.
struct NoteReader {
    consumer: BaseConsumer<ClientListener>,
    /// The ids read so far by a reader that started far back in the topic; `None` once it has
    /// caught up. They join `State::read` only then, so that these old ids do not push out the
    /// newer ones that an earlier reader found.
    initial_ids: Option<RecentIds>,
    /// The consumer's last error since it received a record.
    last_error: Option<KafkaError>,
    /// When the reader was opened or last received a record.
    last_received: Instant,
    last_record: Option<Fingerprint>,
    /// Whether the reader has gone back to `last_record`, and expects it as the next record.
    is_verifying: bool,
}

/// The ids of a sink's latest committed events, and the reader that finds them.
#[derive(Default)]
pub(crate) struct CommittedIds {
    /// This lock is never held while waiting for a broker.
    state: Mutex<State>,
    /// `None` while the reader is closed. A thread holds this lock to open or to poll the reader.
    reader: Mutex<Option<NoteReader>>,
    hasher: RandomState,
}

/// A `Marker` that a thread waits to read back from the transactions topic. Once it is dropped, the
/// reader no longer looks for it.
pub(crate) struct PendingMarker<'a> {
    committed: &'a CommittedIds,
    marker: Marker,
}

impl PendingMarker<'_> {
    /// Encodes the marker as the value of a record in the transactions topic.
    pub(crate) fn to_note(&self) -> Vec<u8> {
        self.marker.to_note()
    }
}

impl Drop for PendingMarker<'_> {
    fn drop(&mut self) {
        self.committed.lock_state().markers.remove(&self.marker);
    }
}

impl CommittedIds {
    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the event is known to be committed.
    pub(crate) fn has(&self, id: EventId) -> bool {
        let id = id.as_uuid().as_u128();
        let state = self.lock_state();
        state.own.all.contains(&id) || state.read.all.contains(&id)
    }

    /// Records that this process committed the event.
    pub(crate) fn add(&self, id: EventId) {
        self.lock_state().own.add(id.as_uuid().as_u128());
    }

    /// Creates a `Marker`, and registers it before it is sent, because another thread may be the
    /// one that reads it from the transactions topic.
    pub(crate) fn register_marker(&self) -> PendingMarker<'_> {
        let marker = Marker::new();
        let mut state = self.lock_state();
        state.markers.insert(marker);
        state.must_verify = true;
        PendingMarker { committed: self, marker }
    }

    /// Blocks until the transactions topic is read up to the committed marker `expected`, and
    /// remembers the event ids in its records with the Kafka key `scope`. Concurrent callers share
    /// the work. If this call ends early, the next one continues where it stopped.
    ///
    /// # Errors
    /// `Throttled` if `is_over` returns true first, no record arrives for `timeout`, the login may
    /// not read the topic, or a record is from a newer version of Postrider. `Transient` if no
    /// broker answers.
    pub(crate) fn read_to(
        &self,
        expected: &PendingMarker<'_>,
        (topic, scope): (&str, &str),
        login: &Login,
        timeout: Duration,
        is_over: impl Fn() -> bool,
    ) -> Result<()> {
        let start = Instant::now();
        loop {
            let last_progress = {
                let state = self.lock_state();
                if !state.markers.contains(&expected.marker) {
                    return Ok(());
                }
                state.last_progress.map_or(start, |at| at.max(start))
            };
            if is_over() {
                return Err(Error::throttled(format!(
                    "the sink is still reading the ids of sent events from the topic {topic}"
                )));
            }
            let Some(mut slot) = self.try_lock_reader() else {
                if last_progress.elapsed() > timeout * 2 {
                    return Err(stalled_error(topic, None));
                }
                thread::sleep(RETRY_INTERVAL);
                continue;
            };
            let Some(reader) = slot.as_mut() else {
                self.lock_state().must_verify = false;
                let last_record = self.lock_state().resume_at.take();
                *slot = Some(NoteReader::open(login, topic, last_record, timeout)?);
                self.lock_state().last_progress = Some(Instant::now());
                continue;
            };
            if last_progress.elapsed() > timeout {
                let error = stalled_error(topic, Some(reader));
                if reader.last_received.elapsed() > MAX_SILENCE {
                    *slot = None;
                }
                return Err(error);
            }
            if let Err(error) = self.poll_note(reader, (topic, scope), timeout) {
                // Close the reader, so that it cannot skip a record that it did not understand.
                *slot = None;
                return Err(error);
            }
            // A consumer gets new tokens only while it is polled. An idle one would keep trying to
            // log in with an expired token.
            let has_caught_up =
                reader.initial_ids.is_none() && self.lock_state().markers.is_empty();
            if login.tokens.is_some() && has_caught_up {
                self.lock_state().resume_at = reader.last_record;
                *slot = None;
            }
        }
    }

    /// Locks the reader, unless another thread holds it.
    fn try_lock_reader(&self) -> Option<MutexGuard<'_, Option<NoteReader>>> {
        match self.reader.try_lock() {
            Ok(reader) => Some(reader),
            Err(TryLockError::Poisoned(reader)) => Some(reader.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Polls the consumer once, and remembers the event ids or the marker in the record, if one
    /// arrives.
    fn poll_note(
        &self,
        reader: &mut NoteReader,
        (topic, scope): (&str, &str),
        timeout: Duration,
    ) -> Result<()> {
        let polled = reader.consumer.poll(POLL_TIMEOUT);
        if std::mem::take(&mut self.lock_state().must_verify) {
            reader.is_verifying = reader.last_record.is_some();
            return assign(&reader.consumer, topic, reader.last_record, timeout);
        }
        let record = match polled {
            Some(Ok(record)) => record,
            Some(Err(error)) if is_denied(&error) => {
                return Err(Error::throttled(format!("the user may not read the topic {topic}"))
                    .with_remedy("grant it Read permission on the topic")
                    .with_code(codes::SINK_RIGHTS));
            }
            // The consumer retries after other errors by itself.
            Some(Err(error)) => {
                reader.last_error = Some(error);
                return Ok(());
            }
            None => return Ok(()),
        };
        let content = (record.timestamp().to_millis(), record.payload());
        let fingerprint = Some((record.offset(), self.hasher.hash_one(content)));
        if std::mem::take(&mut reader.is_verifying) && fingerprint != reader.last_record {
            // The topic was recreated, so read it again from `MAX_OFFSETS_BACK` before its end.
            (reader.last_record, reader.initial_ids) = (None, Some(RecentIds::default()));
            return assign(&reader.consumer, topic, None, timeout);
        }
        reader.last_record = fingerprint;
        reader.last_error = None;
        reader.consumer.context().clear_errors();
        reader.last_received = Instant::now();
        let mut state = self.lock_state();
        state.last_progress = Some(reader.last_received);
        // Skip other sinks' lists of ids, and events that another sink or an earlier version sent
        // to this topic. Events always have headers, and lists of ids and markers never. The
        // headers are only counted, because the library panics on a name that is not UTF-8.
        let has_headers = || record.headers().is_some_and(|all| all.count() > 0);
        if record.key() != Some(scope.as_bytes()) || has_headers() {
            return Ok(());
        }
        match record.payload().unwrap_or_default().split_first() {
            Some((&IDS_NOTE, ids)) => {
                let read = reader.initial_ids.as_mut().unwrap_or(&mut state.read);
                let (ids, _) = ids.as_chunks();
                ids.iter().for_each(|id| read.add(u128::from_be_bytes(*id)));
            }
            Some((&MARKER_NOTE, found)) => state.handle_marker(found, &mut reader.initial_ids),
            _ => {
                let text =
                    format!("the topic {topic} has a record from a newer version of Postrider");
                return Err(Error::throttled(text).with_remedy("upgrade this relay"));
            }
        }
        Ok(())
    }
}

impl State {
    /// Handles a marker that was read. If a thread waits for it, the event ids of all earlier
    /// transactions are known, and that wait ends.
    fn handle_marker(&mut self, marker: &[u8], initial_ids: &mut Option<RecentIds>) {
        let Ok(marker) = marker.try_into().map(Marker) else { return };
        if !self.markers.contains(&marker) {
            return;
        }
        if let Some(mut ids) = initial_ids.take() {
            ids.prepend(&self.read);
            self.read = ids;
        }
        self.markers.remove(&marker);
    }
}

fn is_denied(error: &KafkaError) -> bool {
    error.rdkafka_error_code() == Some(Code::TopicAuthorizationFailed)
}

/// Returns the error for a reader that has received nothing for too long.
fn stalled_error(topic: &str, reader: Option<&NoteReader>) -> Error {
    let (all_down, client_error) =
        reader.map_or((false, None), |one| one.consumer.context().read_health());
    let last_error = reader.and_then(|one| one.last_error.as_ref());
    let text = format!("timed out reading the ids of sent events from the topic {topic}");
    let error = if all_down { Error::transient(text) } else { Error::throttled(text) };
    match last_error.map(ToString::to_string).or(client_error) {
        Some(why) => error.with_source(why),
        None => error,
    }
}

impl NoteReader {
    /// Opens a reader that checks that `last_record` is still in the topic, and continues after it.
    /// Without `last_record`, it starts `MAX_OFFSETS_BACK` before the topic's end.
    fn open(
        login: &Login,
        topic: &str,
        last_record: Option<Fingerprint>,
        timeout: Duration,
    ) -> Result<Self> {
        let consumer = create_consumer(login)?;
        let start = Instant::now();
        while consumer.context().is_waiting_for_token() && start.elapsed() < timeout {
            let _ = consumer.poll(RETRY_INTERVAL);
        }
        assign(&consumer, topic, last_record, timeout)?;
        Ok(Self {
            consumer,
            initial_ids: last_record.is_none().then(RecentIds::default),
            last_error: None,
            last_received: Instant::now(),
            last_record,
            is_verifying: last_record.is_some(),
        })
    }
}

/// Creates a `read_committed` consumer.
fn create_consumer(login: &Login) -> Result<BaseConsumer<ClientListener>> {
    let mut client = login.admin_config();
    for (name, value) in [
        // The consumer needs the name of a group, but never joins it.
        ("group.id", "postrider"),
        ("isolation.level", "read_committed"),
        ("enable.auto.commit", "false"),
        ("enable.auto.offset.store", "false"),
        ("auto.offset.reset", "earliest"),
        ("fetch.wait.max.ms", "50"),
        ("queued.max.messages.kbytes", "8192"),
        // The library demands: message.max.bytes <= fetch.max.bytes < the largest response.
        ("message.max.bytes", "1048576"),
        ("fetch.max.bytes", "4194304"),
    ] {
        client.set(name, value);
    }
    let consumer = BaseConsumer::from_config_and_context(&client, ClientListener::new(login));
    consumer.map_err(|error| metadata_error(&error, (false, None)))
}

/// Positions the consumer at `record`, or else `MAX_OFFSETS_BACK` before the end of the topic.
fn assign(
    consumer: &BaseConsumer<ClientListener>,
    topic: &str,
    record: Option<Fingerprint>,
    timeout: Duration,
) -> Result<()> {
    let failed = |error| metadata_error(&error, (false, None));
    let offset = record.map(|(offset, _)| Ok(offset)).unwrap_or_else(|| {
        let range = consumer.fetch_watermarks(topic, NOTES_PARTITION, timeout);
        range.map(|(low, high)| low.max(high - MAX_OFFSETS_BACK))
    });
    let from = Offset::Offset(offset.map_err(failed)?);
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_offset(topic, NOTES_PARTITION, from).map_err(failed)?;
    consumer.assign(&partitions).map_err(failed)
}

impl ConsumerContext for ClientListener {}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    fn id(n: u128) -> EventId {
        EventId::from_uuid(Uuid::from_u128(n))
    }

    #[test]
    fn the_oldest_is_forgotten_and_nothing_else() {
        let committed = CommittedIds::default();
        let all = MAX_IDS as u128;
        (0..all).for_each(|n| committed.add(id(n)));
        committed.add(id(5));
        assert!(committed.has(id(0)) && committed.lock_state().own.all.len() == MAX_IDS);
        committed.add(id(all));
        assert!(!committed.has(id(0)) && committed.has(id(1)) && committed.has(id(all)));
        let lens = |ids: &RecentIds| (ids.all.len(), ids.order.len());
        assert_eq!(lens(&committed.lock_state().own), (MAX_IDS, MAX_IDS));
    }

    #[test]
    fn a_reader_that_begins_anew_takes_nothing_from_what_is_known() {
        let committed = CommittedIds::default();
        let all = MAX_IDS as u128;
        let marker = committed.register_marker();
        let mut state = committed.lock_state();
        (0..all).for_each(|n| state.read.add(n));
        // A new reader loads ids that are not known, and has not reached the known ones.
        let mut initial_ids = Some(RecentIds::default());
        (all..all + 9).for_each(|n| initial_ids.as_mut().expect("begun").add(n));
        state.handle_marker(&[0; 16], &mut initial_ids);
        assert!(initial_ids.is_some() && state.read.all.contains(&0));
        state.handle_marker(&marker.marker.0, &mut initial_ids);
        assert!(initial_ids.is_none() && state.markers.is_empty());
        assert_eq!(state.read.order.front(), Some(&9));
        assert_eq!(state.read.order.back(), Some(&(all + 8)));
        assert_eq!((state.read.all.len(), state.read.order.len()), (MAX_IDS, MAX_IDS));
    }

    #[test]
    fn nobody_looks_for_a_mark_that_was_given_up() {
        let committed = CommittedIds::default();
        let kept = committed.register_marker();
        let given_up = committed.register_marker();
        drop(given_up);
        assert_eq!(committed.lock_state().markers, HashSet::from([kept.marker]));
    }

    #[test]
    fn a_note_has_a_byte_and_sixteen_for_each_id() {
        assert_eq!(encode_note([id(1), id(2)].into_iter()).len(), 33);
        assert_eq!(Marker::new().to_note().len(), 17);
        assert_ne!(Marker::new(), Marker::new());
    }
}
