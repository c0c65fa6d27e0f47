//! What a schedule of table changes does, and in which order.
//!
//! Invariant: a plan follows from its seed, its number and its size alone.

use std::time::Duration;

use postrider_servers::postgres::Version;
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::schedule::create_rng;

/// Schedules in a row after which every theme has come up.
pub const THEMES: u64 = 8;
/// The longest wait for anything that must happen.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The amounts of a schedule.
#[derive(Debug)]
pub(super) struct WorkloadSize {
    /// How many changes the writers commit at least.
    pub changes: usize,
    /// A statement changes rows of one block of ids.
    pub block_rows: u32,
    pub blocks: u32,
    /// The blocks of the longest table.
    pub most_blocks: u32,
    /// The longest pause of a writer between two transactions.
    pub pause: Duration,
    /// Among 1,000 statements. Each changed key is a barrier.
    pub key_changes: u32,
    /// Among 1,000 transactions.
    pub long_transactions: u32,
    /// The large transaction writes each of its rows so often, with so many bytes.
    pub large_rounds: usize,
    pub large_row_bytes: usize,
    /// The server's `logical_decoding_work_mem`. A larger transaction goes through files.
    pub decoding_memory: &'static str,
}

/// The rows of the large transaction.
pub(super) const LARGE_ROWS: usize = 64;

const SMALL: WorkloadSize = WorkloadSize {
    changes: 3_000,
    block_rows: 8,
    blocks: 8,
    most_blocks: 32,
    pause: Duration::from_millis(300),
    key_changes: 100,
    long_transactions: 30,
    large_rounds: 2,
    large_row_bytes: 4 << 10,
    decoding_memory: "64kB",
};

/// Its longest table needs three chunks of a snapshot, and its large transaction has 1 GiB.
const LARGE: WorkloadSize = WorkloadSize {
    changes: 1_000_000,
    block_rows: 96,
    blocks: 24,
    most_blocks: 512,
    pause: Duration::ZERO,
    key_changes: 12,
    long_transactions: 3,
    large_rounds: 128,
    large_row_bytes: 128 << 10,
    decoding_memory: "64MB",
};

/// One thing that happens beside the writers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    KillRelay,
    StopRelay,
    KillServer,
    /// Calls this function of the schema `fault`, which takes the slot's changes away.
    LoseSlot(&'static str),
    /// Makes this change by `fault.change_schema`.
    ChangeSchema(&'static str),
    Truncate,
    Snapshot,
    /// With a kill of the relay in the middle of its delivery, if asked.
    LargeTransaction {
        kills_relay: bool,
    },
}

impl Step {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::KillRelay => "kill_relay",
            Self::StopRelay => "stop_relay",
            Self::KillServer => "kill_server",
            Self::LoseSlot(name) | Self::ChangeSchema(name) => name,
            Self::Truncate => "truncate",
            Self::Snapshot => "request_snapshot",
            Self::LargeTransaction { .. } => "large_transaction",
        }
    }
}

const RELAY: &[Step] = &[Step::KillRelay, Step::KillRelay, Step::StopRelay];
const SERVER: &[Step] = &[Step::KillServer];
const SLOT: &[Step] = &[Step::LoseSlot("drop_slot"), Step::LoseSlot("advance_slot")];
const SCHEMA: &[Step] = &[
    Step::ChangeSchema("add_column"),
    Step::ChangeSchema("drop_column"),
    Step::ChangeSchema("rename_column"),
    Step::ChangeSchema("change_type"),
    Step::ChangeSchema("rename_table"),
    Step::ChangeSchema("change_primary_key"),
    Step::ChangeSchema("detach_or_attach"),
    Step::ChangeSchema("detach_or_attach"),
];

#[derive(Debug)]
pub(super) struct Plan {
    pub size: &'static WorkloadSize,
    pub version: Version,
    /// Evenly spread over the changes, each with whether it first waits until events flow. One that
    /// does not wait hits the recovery from the step before it.
    pub steps: Vec<(Step, bool)>,
    /// Whether the relay has the settings that repair a replica after a lost slot or a schema
    /// change. Otherwise it has its defaults.
    pub repairs: bool,
    /// Whether the replica gets a duplicate, or drops it by its id.
    pub applies_duplicates: bool,
    pub changed_only: bool,
    /// Makes snapshots long enough for faults to hit them.
    pub snapshot_rate: Option<u64>,
}

impl Plan {
    pub(super) fn derive(seed: u64, index: u64, is_large: bool) -> Self {
        let mut rng = create_rng(seed, index, "changes");
        let faults: &[&[Step]] = match if is_large { THEMES } else { index % THEMES } {
            0 => &[],
            1 => &[RELAY],
            2 => &[SERVER, SERVER],
            3 => &[SCHEMA],
            4 => &[SLOT],
            5 => &[SCHEMA, RELAY],
            6 => &[SLOT, RELAY, SERVER],
            _ => &[SCHEMA, SLOT, RELAY, SERVER],
        };
        let kills_relay = faults.contains(&RELAY) && rng.random_bool(0.5);
        let mut steps = faults.concat();
        steps.extend([Step::Truncate, Step::Truncate, Step::Snapshot, Step::Snapshot]);
        steps.push(Step::LargeTransaction { kills_relay });
        steps.shuffle(&mut rng);
        let is_newest = (index + index / THEMES) % 2 == 1;
        Self {
            size: if is_large { &LARGE } else { &SMALL },
            version: if is_newest { Version::V18 } else { Version::V15 },
            steps: steps.into_iter().map(|step| (step, rng.random_bool(0.7))).collect(),
            repairs: faults.contains(&SCHEMA) || faults.contains(&SLOT),
            // A stalled broker may drop a part of a replay, so the smoke test's replicas drop all.
            applies_duplicates: index % 3 != 1,
            changed_only: rng.random_bool(0.5),
            snapshot_rate: (!is_large && rng.random_bool(0.5)).then_some(500),
        }
    }
}
