//! The types and traits that all parts of Postrider share.
//!
//! The basic types are [`Event`], [`Key`], [`PartitionId`], [`Position`] and [`Record`]. Stores and
//! sinks implement the traits. To write a sink, start at [`Sink`]. The crate does no I/O, needs no
//! particular runtime, and reads no clock.
//!
//! Invariant: this crate depends on no store, broker or relay, and every other crate may use it.

pub mod application_codes;
mod backoff;
mod checkpoint;
mod clock;
mod code;
pub mod codes;
mod control;
mod dead_letter;
mod document;
mod duty;
mod entra;
mod error;
mod event;
mod evidence;
mod feed;
mod feed_source;
mod filter;
mod history;
mod inbox;
mod key;
mod later;
mod lease;
pub mod limits;
mod mover;
mod mutex;
mod named_record;
mod names;
mod notice;
mod partition;
mod plural;
mod position;
mod received;
mod record;
mod relay_store;
mod retention;
mod retry;
pub mod safety;
mod schema;
mod secret;
#[cfg(feature = "signature")]
pub mod signature;
mod sink;
mod source;
pub mod store;
mod timestamp;
mod trace;
pub mod ulid;
mod unroutable;
mod wanted;

pub use backoff::{Backoff, Retry};
pub use checkpoint::{Advance, Checkpoint, Checkpoints, ConsumerProgress, Tally};
pub use clock::Clock;
pub use code::{Code, Level, Step};
pub use control::{ActiveControl, Control};
pub use dead_letter::{
    DeadLetter, DeadLetterFilter, DeadLetterHead, DeadLetterId, DeadLetterState, DeadLetters,
    NewDeadLetter,
};
pub use document::{
    Document, DocumentBatch, DocumentError, DocumentOperation, DocumentPage, DocumentRead,
    DocumentStore, ETag, PageRequest, SavedDocument,
};
pub use duty::{Duty, DutyTurn};
pub use entra::EntraCredential;
pub use error::{Error, ErrorKind, Result};
pub use event::{Event, EventId, Headers, NewEvent, NewEventBuilder, OnDuplicate};
pub use evidence::{AttemptLog, Evidence, FailedAttempt};
pub use feed::{Feed, FeedPage};
pub use feed_source::{FeedSource, PollInterval};
pub use filter::{EventField, EventFilter, Pattern};
pub use history::{Action, History, HistoryEntry, HistoryRow};
pub use inbox::{Handled, InboxOptions};
pub use key::Key;
pub use later::{LaterCounts, LaterEvent, LaterEvents, Moved};
pub use lease::{Acquired, Epoch, Heartbeat, HeldLease, LeaseInfo, Leases, News, Renewal};
pub use mover::move_due_events;
pub use mutex::lock;
pub use named_record::{NamedRecord, NamedRecords};
pub use names::{ConsumerName, ContentType, EventType, GroupName, RelayId, Topic};
pub use notice::Notice;
pub use partition::{ListedPartition, PartitionId, PartitionState, key_hash};
pub use plural::pluralise;
pub use position::Position;
pub use received::Received;
pub use record::{Batch, BatchLimit, Entry, Malformed, Record};
pub use relay_store::RelayStore;
pub use retention::{Pruned, PruningDelay, Retention, RetentionPolicy};
pub use retry::{Attempt, Jitter, MAX_RETRY_AFTER, OnFailure, Reaction, RetryPolicy, react};
pub use schema::SchemaOnOpen;
pub use secret::Secret;
pub use sink::{Capabilities, Chain, Outcome, Publish, Sender, Sink, by_key};
pub use source::{ReadOutcome, Reader, Recall, Source, StartFrom, Successor};
pub use timestamp::{Timestamp, format_duration};
pub use trace::{TRACEPARENT, TRACESTATE, TraceContext};
pub use unroutable::Unroutable;
pub use wanted::{BoundSink, SinkMark, SinkNames, SinkRecord, WANTED_KIND, Wanted};
