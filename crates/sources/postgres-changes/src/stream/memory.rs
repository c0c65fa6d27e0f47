//! What a stream keeps in memory for its filters, footprints and deferrable keys.
//!
//! Invariant: none of it is stored, so a new session can start without it.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use postrider_postgres_replication::{Frame, Lsn};
use tokio::time::Instant;

use crate::catalog::TableInfo;
use crate::filter::{Predicate, Texts, Verdict};
use crate::table::Table;

/// Most frames that are looked at ahead. They have arrived already, so they cost no more memory.
const AHEAD_FRAMES: usize = 4_096;
/// Most keys that are remembered for one transaction, which take about 1 MiB.
const MAX_INSERTED_KEYS: usize = 1 << 16;

/// Who decides about the rows of one description of a table.
pub(super) enum Judge {
    Relay(Predicate),
    /// The publication has filtered them, by a column that the relay can't find.
    Server,
    /// They are older than a column of the condition.
    Nobody,
}

/// A filter, compiled for the log's description of a table.
pub(super) struct RowFilter {
    pub(super) condition: Option<String>,
    pub(super) judge: Judge,
    /// The condition is immutable, so equal values have the same verdict.
    pub(super) verdicts: HashMap<Texts, Verdict>,
    pub(super) bytes: usize,
}

/// What the filters of all tables share.
#[derive(Default)]
pub(crate) struct FilterQueue {
    /// Frames that have arrived after the one in hand.
    pub(crate) ahead: VecDeque<Frame>,
    pub(super) is_in_use: bool,
    /// The tables and verdicts of which the log has warned.
    pub(super) warned: HashSet<(u32, bool)>,
}

impl FilterQueue {
    pub(crate) fn has_room(&self) -> bool {
        self.is_in_use
            && self.ahead.len() < AHEAD_FRAMES
            && !matches!(self.ahead.back(), Some(Frame::End))
    }
}

/// What the comparisons keep in memory.
#[derive(Default)]
pub(super) struct FootprintWatch {
    /// The footprints show all that transactions below this id have done.
    pub(super) horizon: Option<u64>,
    pub(super) horizon_stored_at: Option<Instant>,
    /// Tables that are compared again: where the log ended at first, and the failed samples.
    pub(super) postponed: HashMap<u32, (Lsn, u32)>,
    /// Schema events that wait until the stream has passed their change.
    pub(super) notices: BTreeMap<u32, (Lsn, TableInfo)>,
    /// None of them is due before this.
    pub(super) first_notice: Option<Lsn>,
    /// When the latest of them was prepared, in the server's microseconds since 1970.
    pub(super) noticed_at_us: i64,
}

/// The deferrable keys that rows got in the open transaction, as hashes.
#[derive(Default)]
pub(super) struct InsertedKeys(BTreeSet<u64>);

impl InsertedKeys {
    fn hash(table: &Table, key: &[u8]) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one((table.id, key))
    }

    pub(super) fn add(&mut self, table: &Table, key: &[u8]) {
        if self.0.len() < MAX_INSERTED_KEYS {
            self.0.insert(Self::hash(table, key));
        }
    }

    pub(super) fn can_have(&self, table: &Table, key: &[u8]) -> bool {
        self.0.len() >= MAX_INSERTED_KEYS || self.0.contains(&Self::hash(table, key))
    }
}
