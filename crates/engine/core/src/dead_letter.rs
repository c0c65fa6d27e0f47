//! Dead letters: events that a sink rejected, and the events that wait behind them.
//!
//! Invariant: the dead letters of a key are delivered in the order in which they were written.
//! While a key has a dead letter that is not skipped, its later events become dead letters too.
//!
//! ```text
//!            requeue             confirmed
//!  Parked ───────────▶ Requeued ───────────▶ (gone, counted as published)
//!    │  ▲                  │ refused again
//!    │  └──────────────────┘
//!    │ skip                  drop
//!    └──────▶ Skipped ───────────▶ (gone, counted as dropped)
//!  Waiting: released when the parked dead letter ahead of it is gone or skipped
//! ```

use async_trait::async_trait;

use crate::codes::LETTERS_OVERSIZE;
use crate::control::PAUSE_MARK;
use crate::store::CountedBy;
use crate::{
    AttemptLog, BatchLimit, ConsumerName, Entry, Error, Event, EventId, EventType, HeldLease, Key,
    Malformed, Notice, PartitionId, Position, RelayId, Result, Timestamp,
};

/// The number of a dead letter within its store. Later dead letters have higher numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DeadLetterId(u64);

impl DeadLetterId {
    /// Wraps a store's number.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// The state of a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DeadLetterState {
    /// The sink rejected the event. Its key is blocked until an operator acts.
    Parked,
    /// The event waits behind an earlier dead letter of its key.
    Waiting,
    /// The event is to be sent again.
    Requeued,
    /// The relay or an operator gave up on the event. It stays visible and does not block its key.
    Skipped,
}

impl DeadLetterState {
    /// Returns the lower-case name that stores save and the command line shows.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Parked => "parked",
            Self::Waiting => "waiting",
            Self::Requeued => "requeued",
            Self::Skipped => "skipped",
        }
    }

    /// Checks the `state` argument of [`DeadLetters::refuse`].
    ///
    /// # Errors
    /// `Permanent` unless the state is `Parked` or `Skipped`.
    pub fn check_refused(self) -> Result<()> {
        match self {
            Self::Parked | Self::Skipped => Ok(()),
            Self::Waiting | Self::Requeued => Err(Error::permanent(
                "cannot update the dead letter: after a failed delivery its \
                     state must be parked or skipped",
            )),
        }
    }
}

impl std::str::FromStr for DeadLetterState {
    type Err = Error;

    /// Reads a saved state; an unknown name is `Corrupt`.
    fn from_str(text: &str) -> Result<Self> {
        [Self::Parked, Self::Waiting, Self::Requeued, Self::Skipped]
            .into_iter()
            .find(|state| state.as_str() == text)
            .ok_or_else(|| Error::corrupt(format!("a dead letter has the unknown state {text:?}")))
    }
}

/// A dead letter to be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewDeadLetter {
    /// The event with its position, or the unreadable bytes.
    pub entry: Entry,
    /// The initial state. It is `Requeued` if the relay stores the event only to free memory or to
    /// move its checkpoint, and will send the event again by itself.
    pub state: DeadLetterState,
    /// The reason, for an operator. It contains no payload and no secret.
    pub reason: String,
    /// The number of attempts so far.
    pub attempts: u32,
    /// The failed attempts, with the receiver's answers.
    pub log: AttemptLog,
}

/// A stored dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetter {
    /// The dead letter's number.
    pub id: DeadLetterId,
    /// The consumer that could not deliver the event.
    pub consumer: ConsumerName,
    /// The partition that the event came from.
    pub partition: PartitionId,
    /// The event with its position, or the unreadable bytes.
    pub entry: Entry,
    /// The dead letter's state.
    pub state: DeadLetterState,
    /// The reason as stored. See [`code_id`](Self::code_id) and [`reason_text`](Self::reason_text).
    pub reason: String,
    /// The number of attempts, including those after a requeue.
    pub attempts: u32,
    /// When the dead letter was first written, in the database's time.
    pub parked_at: Timestamp,
    /// When the dead letter's state or reason last changed, in the database's time.
    pub updated_at: Timestamp,
}

impl DeadLetter {
    /// Returns the id of the cause's code, if the reason has a code.
    pub fn code_id(&self) -> Option<&str> {
        split_reason(&self.reason).map(|(id, _)| id).filter(|id| !id.is_empty())
    }

    /// Returns the reason without its code and its relay, for an operator.
    pub fn reason_text(&self) -> &str {
        find_reason_text(&self.reason)
    }

    /// Returns the relay at which the event last failed, if the reason names one.
    pub fn relay(&self) -> Option<&str> {
        split_relay(&self.reason).map(|(_, relay)| relay)
    }
}

/// A stored dead letter without its headers and payload, for listing and grouping many dead
/// letters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterHead {
    /// The dead letter's number.
    pub id: DeadLetterId,
    /// The consumer that could not deliver the event.
    pub consumer: ConsumerName,
    /// The dead letter's state.
    pub state: DeadLetterState,
    /// See [`DeadLetter::reason`].
    pub reason: String,
    /// The number of attempts, including those after a requeue.
    pub attempts: u32,
    /// When the dead letter was first written, in the database's time.
    pub parked_at: Timestamp,
    /// When the dead letter's state or reason last changed, in the database's time.
    pub updated_at: Timestamp,
    /// The event's id, unless the event is malformed.
    pub event_id: Option<EventId>,
    /// The event's key, if that could be read.
    pub key: Option<Key>,
    /// The event's type, unless the event is malformed.
    pub event_type: Option<EventType>,
}

impl DeadLetterHead {
    /// See [`DeadLetter::code_id`].
    pub fn code_id(&self) -> Option<&str> {
        split_reason(&self.reason).map(|(id, _)| id).filter(|id| !id.is_empty())
    }

    /// See [`DeadLetter::reason_text`].
    pub fn reason_text(&self) -> &str {
        find_reason_text(&self.reason)
    }

    /// Returns whether the event was last parked by a pause of its key, and not by a failure.
    pub fn is_parked_by_pause(&self) -> bool {
        self.reason.starts_with(PAUSE_MARK)
    }
}

impl From<&DeadLetter> for DeadLetterHead {
    fn from(letter: &DeadLetter) -> Self {
        Self {
            id: letter.id,
            consumer: letter.consumer.clone(),
            state: letter.state,
            reason: letter.reason.clone(),
            attempts: letter.attempts,
            parked_at: letter.parked_at,
            updated_at: letter.updated_at,
            event_id: letter.entry.event().map(Event::id),
            key: letter.entry.key().cloned(),
            event_type: letter.entry.event().map(Event::event_type).cloned(),
        }
    }
}

impl Notice {
    /// Formats the notice as a dead letter's reason: `[the.code] text`, or only the text if there
    /// is no code.
    pub fn to_reason(&self) -> String {
        // If the text itself begins like a code, empty brackets keep that beginning from being read
        // as a code.
        match self.code_id().or_else(|| split_reason(self).map(|_| "")) {
            Some(id) => format!("[{id}] {self}"),
            None => self.to_string(),
        }
    }

    /// Formats the notice as the reason of a dead letter that failed at `relay`.
    pub fn to_reason_at(&self, relay: &RelayId) -> String {
        format!("{}{RELAY_MARK}{relay})", self.to_reason())
    }
}

impl Malformed {
    /// Returns whether the entry is over the size limit, and so has only its first bytes. The
    /// stores' SQL recognises such an entry by the same beginning of its reason.
    pub fn is_oversize(&self) -> bool {
        split_reason(&self.reason).is_some_and(|(id, _)| id == LETTERS_OVERSIZE.id)
    }

    /// Returns the reason's text and code. Only an entry over the size limit has a code.
    pub fn to_notice(&self) -> Notice {
        match split_reason(&self.reason) {
            Some((id, text)) if id == LETTERS_OVERSIZE.id => LETTERS_OVERSIZE.notice(text),
            _ => self.reason.clone().into(),
        }
    }
}

/// Comes before the relay's id at the end of a reason. It is a stored format.
const RELAY_MARK: &str = " (parked by relay ";

fn split_relay(reason: &str) -> Option<(&str, &str)> {
    reason.strip_suffix(')')?.rsplit_once(RELAY_MARK)
}

fn find_reason_text(reason: &str) -> &str {
    let reason = split_relay(reason).map_or(reason, |(rest, _)| rest);
    split_reason(reason).map_or(reason, |(_, text)| text)
}

/// Splits a dead letter's reason of the form `[the.code] text` or `[] text` into its code's id and
/// its text.
fn split_reason(reason: &str) -> Option<(&str, &str)> {
    let (id, text) = reason.strip_prefix('[')?.split_once("] ")?;
    let is_id = id.starts_with(|c: char| c.is_ascii_lowercase())
        && id.contains('.')
        && id.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_'));
    (is_id || id.is_empty()).then_some((id, text))
}

/// Selects dead letters. All fields that are set must match; an empty filter selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeadLetterFilter {
    /// Only dead letters with one of these numbers.
    pub ids: Vec<DeadLetterId>,
    /// Only dead letters of this consumer.
    pub consumer: Option<ConsumerName>,
    /// Only dead letters of this key.
    pub key: Option<Key>,
    /// Only dead letters in this state.
    pub state: Option<DeadLetterState>,
}

/// Stores dead letters, in the source's own database.
#[async_trait]
pub trait DeadLetters: Send + Sync {
    /// Writes dead letters with their logs in the given order, in one fenced write. Returns how
    /// many were added.
    ///
    /// If a dead letter with the same consumer, partition and position exists, it is left
    /// unchanged. So the call can be repeated after a crash.
    ///
    /// # Errors
    /// `Fenced` if another relay has taken over the lease; nothing is written then.
    async fn park(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        letters: &[NewDeadLetter],
    ) -> Result<u64>;

    /// Returns each key of `keys` that is blocked, which means that it has a dead letter that is
    /// not `Skipped`.
    async fn blocked_keys(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        keys: &[Key],
    ) -> Result<Vec<Key>>;

    /// Counts the dead letters that block keys in this partition: all that are not `Skipped`.
    async fn count_blocking(&self, consumer: &ConsumerName, partition: &PartitionId)
    -> Result<u64>;

    /// Returns the released dead letters, oldest first. A dead letter is released when a relay may
    /// send it again. For each key, these are the dead letters before its first `Parked` dead
    /// letter. `Skipped` and malformed dead letters are never returned.
    ///
    /// A dead letter is released only after the consumer's checkpoint has passed its position.
    /// Before that, a relay could read the event again and would not know that it was sent.
    ///
    /// With `after`, every key is left out that has an unskipped dead letter with that number or a
    /// lower one. A relay uses this to get past dead letters that keep failing.
    async fn released(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        after: Option<DeadLetterId>,
        limit: BatchLimit,
    ) -> Result<Vec<DeadLetter>>;

    /// Removes dead letters that the sink confirmed, in one fenced write. `counted_by` says which
    /// write counts them as published.
    async fn resolve(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        ids: &[DeadLetterId],
        counted_by: CountedBy,
    ) -> Result<()>;

    /// Parks or skips a dead letter that was due to be sent again but was not delivered, depending
    /// on `state`. In one fenced write, it replaces the reason, adds `attempts` to the count, and
    /// replaces the attempt log unless `log` is empty.
    async fn refuse(
        &self,
        lease: &HeldLease,
        id: DeadLetterId,
        state: DeadLetterState,
        reason: &str,
        attempts: u32,
        log: &AttemptLog,
    ) -> Result<()>;

    /// Returns a dead letter's failed attempts. The log is empty if the dead letter is gone.
    async fn attempt_log(&self, id: DeadLetterId) -> Result<AttemptLog>;

    /// Returns at most `limit` matching dead letters with numbers above `after`, ordered by number.
    async fn list(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>>;

    /// Works like [`list`](Self::list), without headers and payloads.
    async fn list_heads(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterHead>>;

    /// Counts the matching dead letters.
    async fn count(&self, filter: &DeadLetterFilter) -> Result<u64>;

    /// Marks matching `Parked` and `Skipped` dead letters as `Requeued`. Returns how many changed.
    /// Malformed dead letters stay as they are, so that a parked one keeps blocking its key.
    async fn requeue(&self, filter: &DeadLetterFilter) -> Result<u64>;

    /// Marks matching `Parked` and `Requeued` dead letters as `Skipped`. Returns how many changed.
    async fn skip(&self, filter: &DeadLetterFilter) -> Result<u64>;

    /// Deletes the matching dead letters and counts them as dropped. Returns how many were deleted.
    async fn discard(&self, filter: &DeadLetterFilter) -> Result<u64>;

    /// Returns the dead letter at a position, if there is one.
    async fn at(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<Option<DeadLetter>>;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::EventColumns;

    const NOW: Timestamp = Timestamp::from_millis(0);

    fn make_letter(reason: String) -> DeadLetter {
        DeadLetter {
            id: DeadLetterId::new(1),
            consumer: ConsumerName::new("broker").unwrap(),
            partition: PartitionId::numbered(0, 1),
            entry: EventColumns::default().to_oversize(1 << 30, Position::START, NOW),
            state: DeadLetterState::Parked,
            reason,
            attempts: 1,
            parked_at: NOW,
            updated_at: NOW,
        }
    }

    #[test]
    fn a_reason_keeps_its_code_and_no_text_can_forge_one() {
        for code in [None, Some(LETTERS_OVERSIZE)] {
            for text in ["", "refused", "[net.login] refused", "[] refused"] {
                let notice = Notice::new(code, text);
                let letter = make_letter(notice.to_reason());
                assert_eq!((letter.code_id(), letter.reason_text()), (notice.code_id(), text));
            }
        }
    }

    #[test]
    fn a_reason_without_a_code_is_all_text() {
        for text in ["refused", "[error] refused", "[10.0.0.1] refused", "key [net.login] x"] {
            let letter = make_letter(text.to_owned());
            assert_eq!((letter.code_id(), letter.reason_text()), (None, text));
        }
    }

    #[test]
    fn an_entry_over_the_limit_has_its_code() {
        let Entry::Malformed(entry) = make_letter(String::new()).entry else { panic!("an event") };
        assert_eq!(entry.to_notice().code, Some(LETTERS_OVERSIZE));
        assert!(entry.to_notice().starts_with("the event has"));
    }
}
