//! The traits and values that you need to write a store or sink, or to call one directly, for
//! example to read a feed or list dead letters.
//!
//! Invariant: a struct that an adapter fills in is exhaustive, so that no new field goes unnoticed.

#[doc(inline)]
pub use postrider_core::{
    Acquired, Action, ActiveControl, AttemptLog, Batch, BatchLimit, Capabilities, Chain,
    Checkpoint, Checkpoints, ConsumerProgress, Control, DeadLetter, DeadLetterFilter,
    DeadLetterHead, DeadLetterId, DeadLetterState, DeadLetters, Document, DocumentBatch,
    DocumentOperation, DocumentPage, DocumentRead, Entry, Epoch, Evidence, FailedAttempt, Feed,
    FeedPage, FeedSource, Heartbeat, HeldLease, History, HistoryEntry, HistoryRow, LaterCounts,
    LaterEvent, LaterEvents, LeaseInfo, Leases, ListedPartition, Malformed, Moved, NewDeadLetter,
    News, Outcome, PageRequest, PartitionState, PollInterval, Pruned, Publish, ReadOutcome, Reader,
    Recall, RelayStore, Renewal, Retention, SavedDocument, Sink, Source, Step, Successor, Tally,
    by_key, key_hash, store, ulid,
};
