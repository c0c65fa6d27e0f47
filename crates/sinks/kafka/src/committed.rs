//! The ids of committed events, read from the notes in the transactions topic.
//!
//! What lives here: notes, reading them, and the memory of their ids. What does not: writing them,
//! which is done in the transaction of their events (`transact.rs`).
//! Invariant: an id is remembered only if its event was committed, and a note counts only for the
//! sink that wrote it. After a reading to a mark, all that was committed before the mark is known,
//! as far as the memory reaches (`REMEMBERED`). For each mark the reader first reads its last
//! record again: a topic that was deleted and made again has another record at that offset.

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

/// Ids that are remembered: eight times what a partition may have confirmed beyond its checkpoint.
/// It has room for so many that were read, and so many that this process committed; about 30 MiB
/// for each when all are taken.
pub(crate) const MAX_IDS: usize = 8 << 16;
/// Places of the topic that may hold so many: one id in each, and the end of a transaction.
const MAX_OFFSETS_BACK: i64 = 2 * MAX_IDS as i64;
/// Notes stand in this partition of their topic.
pub(crate) const NOTES_PARTITION: i32 = 0;
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
/// How often a thread that waits for the reader checks again.
const LOCK_POLL: Duration = Duration::from_millis(5);
/// A reader that receives nothing for this long, while someone waits for it, is replaced.
const MAX_SILENCE: Duration = Duration::from_secs(60);
const IDS_NOTE: u8 = 1;
const MARKER_NOTE: u8 = 2;

/// A unique note that a relay writes and then reads back, to know that it has caught up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Marker([u8; 16]);

impl Marker {
    /// Creates a unique marker.
    fn new() -> Self {
        let half = || RandomState::new().build_hasher().finish().to_be_bytes();
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&half());
        bytes[8..].copy_from_slice(&half());
        Self(bytes)
    }

    /// Encodes the marker as a note.
    fn to_note(self) -> Vec<u8> {
        [&[MARKER_NOTE], &self.0[..]].concat()
    }
}

/// Encodes the ids of a transaction's events as a note.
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

/// The cached ids. Ids that this process committed are kept apart from ids that it read, because it
/// reads its own ids long after committing them.
#[derive(Default)]
struct State {
    own: RecentIds,
    read: RecentIds,
    /// Marks that are not found yet.
    markers: HashSet<Marker>,
    /// When the reader got on last.
    last_progress: Option<Instant>,
    /// Whether a mark was made since the reader last went back to check its offset.
    must_verify: bool,
    /// The last record of a reader that was closed after it had found all marks.
    resume_at: Option<(i64, u64)>,
}

struct NoteReader {
    consumer: BaseConsumer<ClientListener>,
    /// What it read until it found a mark first: till then it knows less than others may have read.
    initial_ids: Option<RecentIds>,
    /// What the brokers refused last.
    last_error: Option<KafkaError>,
    /// When it got something last.
    last_received: Instant,
    /// The offset of the last record that it read, and a hash of its time and content.
    last_record: Option<(i64, u64)>,
    /// Whether the next record must be that one.
    is_verifying: bool,
}

/// The ids of events that were committed last.
#[derive(Default)]
pub(crate) struct CommittedIds {
    /// Held for a moment.
    state: Mutex<State>,
    /// Held while it is asked once.
    reader: Mutex<Option<NoteReader>>,
    hasher: RandomState,
}

/// A marker that the reader is looking for.
pub(crate) struct PendingMarker<'a> {
    committed: &'a CommittedIds,
    marker: Marker,
}

impl PendingMarker<'_> {
    /// Encodes the marker as a note.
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

    /// Returns whether the event was committed.
    pub(crate) fn has(&self, id: EventId) -> bool {
        let id = id.as_uuid().as_u128();
        let state = self.lock_state();
        state.own.all.contains(&id) || state.read.all.contains(&id)
    }

    /// Records that this process committed the event.
    pub(crate) fn add(&self, id: EventId) {
        self.lock_state().own.add(id.as_uuid().as_u128());
    }

    /// Creates a marker and registers it at once, because another task's reading may find it first.
    pub(crate) fn register_marker(&self) -> PendingMarker<'_> {
        let marker = Marker::new();
        let mut state = self.lock_state();
        state.markers.insert(marker);
        state.must_verify = true;
        PendingMarker { committed: self, marker }
    }

    /// Reads the notes of `scope` up to a committed marker. Blocks; concurrent callers share the
    /// work. If this call ends early, the next one continues where it stopped.
    ///
    /// # Errors
    /// `Throttled` if it `is_over` before the mark was found, nothing came for `patience`, the
    /// login may not read, or a note is of a later version; `Transient` if no broker answers.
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
                state.last_progress.map_or(start, |last_progress| last_progress.max(start))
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
                thread::sleep(LOCK_POLL);
                continue;
            };
            if slot.is_none() {
                self.lock_state().must_verify = false;
                let last_record = self.lock_state().resume_at.take();
                *slot = Some(NoteReader::open(login, topic, last_record, timeout)?);
                self.lock_state().last_progress = Some(Instant::now());
                continue;
            }
            let Some(reader) = slot.as_mut() else { continue };
            if last_progress.elapsed() > timeout {
                let error = stalled_error(topic, Some(reader));
                if reader.last_received.elapsed() > MAX_SILENCE {
                    *slot = None;
                }
                return Err(error);
            }
            if let Err(error) = self.poll_note(reader, (topic, scope), timeout) {
                // It is not to go on behind what it does not know.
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

    /// Reads one record, if one comes.
    fn poll_note(
        &self,
        reader: &mut NoteReader,
        notes: (&str, &str),
        timeout: Duration,
    ) -> Result<()> {
        let (topic, scope) = notes;
        let polled = reader.consumer.poll(POLL_TIMEOUT);
        if std::mem::take(&mut self.lock_state().must_verify) {
            reader.is_verifying = reader.last_record.is_some();
            return assign(
                &reader.consumer,
                topic,
                reader.last_record.map(|last_record| last_record.0),
                timeout,
            );
        }
        let record = match polled {
            Some(Ok(record)) => record,
            Some(Err(error)) if is_denied(&error) => {
                let text = format!(
                    "the user may not read the topic {topic}; grant it Read \
                     permission on the topic"
                );
                return Err(Error::throttled(text).with_code(codes::SINK_RIGHTS));
            }
            // The client tries again by itself.
            Some(Err(error)) => {
                reader.last_error = Some(error);
                return Ok(());
            }
            None => return Ok(()),
        };
        let content = (record.timestamp().to_millis(), record.payload());
        let fingerprint = Some((record.offset(), self.hasher.hash_one(content)));
        if std::mem::take(&mut reader.is_verifying) && fingerprint != reader.last_record {
            (reader.last_record, reader.initial_ids) = (None, Some(RecentIds::default()));
            return assign(&reader.consumer, topic, None, timeout);
        }
        reader.last_record = fingerprint;
        reader.last_error = None;
        reader.consumer.context().clear_errors();
        reader.last_received = Instant::now();
        let mut state = self.lock_state();
        state.last_progress = Some(reader.last_received);
        if record.key() != Some(scope.as_bytes()) {
            return Ok(());
        }
        // Another sink, or an earlier version, may have sent an event to this topic. Events always
        // have headers, notes never. Reading a name that is not UTF-8 would panic in the library.
        if record.headers().is_some_and(|all| all.count() > 0) {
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
                return Err(Error::throttled(format!(
                    "the topic {topic} has a record from a newer version of Postrider; upgrade \
                     this relay"
                )));
            }
        }
        Ok(())
    }
}

impl State {
    /// Handles a marker that was read. If it was expected, all notes before it are now known.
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
    /// Continues at `last` if that record is still there. Otherwise it reads all that it can keep.
    fn open(
        login: &Login,
        topic: &str,
        last_record: Option<(i64, u64)>,
        timeout: Duration,
    ) -> Result<Self> {
        let consumer = create_consumer(login)?;
        let start = Instant::now();
        while consumer.context().is_waiting_for_token() && start.elapsed() < timeout {
            let _ = consumer.poll(LOCK_POLL);
        }
        assign(&consumer, topic, last_record.map(|last_record| last_record.0), timeout)?;
        let initial_ids = last_record.is_none().then(RecentIds::default);
        let last_received = Instant::now();
        Ok(Self {
            consumer,
            initial_ids,
            last_error: None,
            last_received,
            last_record,
            is_verifying: last_record.is_some(),
        })
    }
}

/// Creates a `read_committed` consumer.
fn create_consumer(login: &Login) -> Result<BaseConsumer<ClientListener>> {
    let mut client = login.admin_config();
    for (name, value) in [
        // Never joined: it only has to have a name.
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

/// Lets the consumer read from an offset, or else from as far back as the memory reaches.
fn assign(
    consumer: &BaseConsumer<ClientListener>,
    topic: &str,
    offset: Option<i64>,
    timeout: Duration,
) -> Result<()> {
    let failed = |error| metadata_error(&error, (false, None));
    let find_start = || {
        let range = consumer.fetch_watermarks(topic, NOTES_PARTITION, timeout);
        range.map(|(low, high)| low.max(high - MAX_OFFSETS_BACK))
    };
    let from = Offset::Offset(offset.map_or_else(find_start, Ok).map_err(failed)?);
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
        // It reads what had been forgotten, and does not get to what others know.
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
