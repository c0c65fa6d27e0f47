//! Names the kinds of event that a table can have.

/// The kind of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Op {
    Insert,
    Update,
    Delete,
    Truncate,
    Read,
    Schema,
    SnapshotBegin,
    SnapshotEnd,
}

/// The word for each [`Op`], in the order of the variants.
pub(super) const OP_WORDS: [&str; 8] =
    ["insert", "update", "delete", "truncate", "read", "schema", "snapshot_begin", "snapshot_end"];

impl Op {
    pub(crate) fn as_str(self) -> &'static str {
        OP_WORDS[self as usize]
    }

    /// Returns Debezium's letter for the operation.
    pub(crate) fn to_letter(self) -> char {
        match self {
            Self::Insert => 'c',
            Self::Update => 'u',
            Self::Delete => 'd',
            Self::Truncate => 't',
            // Only `Read` occurs here, because `table_events` needs the native envelope.
            Self::Read | Self::Schema | Self::SnapshotBegin | Self::SnapshotEnd => 'r',
        }
    }
}
