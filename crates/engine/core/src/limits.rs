//! Every limit that holds on all stores and sinks, with its unit in its name.
//!
//! Invariant: every store can store and read back anything that is within these limits.

/// Largest payload that `append` takes, in bytes (16 MiB): half of the relay's default byte
/// budget, so that one event never fills it.
pub const MAX_PAYLOAD_BYTES: usize = 16 * 1024 * 1024;
/// Longest key, in bytes of UTF-8. Brokers may allow less (Service Bus: 128 characters).
pub const MAX_KEY_BYTES: usize = 1_024;
/// Longest topic, event type, content type, consumer, group or relay name, in bytes of UTF-8.
pub const MAX_NAME_BYTES: usize = 255;
/// Most headers on one event.
pub const MAX_HEADERS: usize = 64;
/// Longest header name, in bytes.
pub const MAX_HEADER_NAME_BYTES: usize = 128;
/// Longest header value, in bytes of UTF-8.
pub const MAX_HEADER_VALUE_BYTES: usize = 8 * 1024;
/// Longest JSON text of an event's headers that a store reads, in bytes (4 MiB). It fits the most
/// and longest headers with every character escaped.
pub const MAX_HEADERS_JSON_BYTES: usize = 4 * 1024 * 1024;
/// How many bytes of an oversized row or message are kept in its dead letter.
pub const OVERSIZE_HEAD_BYTES: usize = 4 * 1024;
/// Longest position, in bytes; SQL stores use 16, change feeds carry continuation tokens.
pub const MAX_POSITION_BYTES: usize = 4 * 1024;
/// Most events in one `append`.
pub const MAX_APPEND_EVENTS: usize = 100_000;
/// Most operations and events in one commit of documents. This is the limit of a transactional
/// batch in Azure Cosmos DB; all stores apply it, so that a service can move between them.
pub const MAX_COMMIT_OPERATIONS: usize = 100;
/// Most bytes in one commit of documents (2 MiB), also from Azure Cosmos DB.
pub const MAX_COMMIT_BYTES: usize = 2 * 1024 * 1024;
/// Most documents in one page.
pub const MAX_PAGE_DOCUMENTS: u32 = 1_000;
/// Most partitions of one outbox.
pub const MAX_PARTITIONS: u32 = 1_024;
/// Default byte budget of one sink in one relay: bytes read and not yet checkpointed (32 MiB).
pub const BUDGET_BYTES: usize = 32 * 1024 * 1024;
/// Most records read and not yet checkpointed, for one sink in one partition.
pub const WINDOW_RECORDS: usize = 65_536;
/// Default time to live of a lease, in milliseconds.
pub const LEASE_TTL_MS: u64 = 5_000;

const _: () = assert!(
    MAX_PAYLOAD_BYTES * 2 <= BUDGET_BYTES,
    "one event of the largest size must fit the relay's budget with room to spare"
);

/// Entries that the history keeps; older ones are deleted.
pub const HISTORY_ENTRIES: u64 = 10_000;

/// Longest named record, in bytes: some thousand paused keys or waiting skips.
pub const MAX_RECORD_BYTES: usize = 1024 * 1024;

/// Longest entry of the history, in bytes.
pub const MAX_HISTORY_ENTRY_BYTES: usize = 128 * 1024;

/// Longest actor, detail or reason in the history, in bytes of UTF-8.
pub const MAX_HISTORY_TEXT_BYTES: usize = 2_000;

/// Latest time that an event can wait for, in milliseconds since 1970: the end of the year 9999.
pub const MAX_NOT_BEFORE_MS: u64 = 253_402_300_799_999;

/// How much of a receiver's answer a failed attempt keeps, in bytes of UTF-8.
pub const MAX_ANSWER_BYTES: usize = 2 * 1024;

/// How much of a receiver's status a failed attempt keeps, in bytes of UTF-8.
pub const MAX_STATUS_BYTES: usize = 128;

/// Most failed attempts that a dead letter keeps.
pub const MAX_LOGGED_ATTEMPTS: usize = 10;
