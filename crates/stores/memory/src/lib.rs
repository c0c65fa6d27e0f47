//! A store in memory: the model that the real stores are compared with.
//!
//! Invariant: locks are taken in the order documents, relay tables, outbox. None is held across an
//! await, or for longer than it takes to copy a page or to write one change.

mod append;
mod checkpoints;
mod dead_letter_table;
mod dead_letters;
mod document_table;
mod documents;
mod feed;
mod history;
mod later;
mod later_table;
mod leases;
mod outbox;
mod partitions;
mod records;
mod retention;
mod tables;

use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use postrider_core::{Clock, EventId, limits::MAX_PARTITIONS};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::Notify;
use uuid::Uuid;

pub use append::MemoryTransaction;

use document_table::Documents;
use outbox::Outbox;
use tables::RelayTables;

/// Events, leases, checkpoints, dead letters and documents in memory. Clones share one store.
///
/// It implements every store trait of `postrider-core`, exactly as the traits specify.
#[derive(Clone)]
pub struct MemoryStore {
    inner: Arc<Inner>,
}

struct Inner {
    identity: String,
    clock: Arc<dyn Clock>,
    random: Mutex<StdRng>,
    documents: Mutex<Documents>,
    tables: Mutex<RelayTables>,
    outbox: RwLock<Outbox>,
    wakeup: Notify,
}

impl MemoryStore {
    /// Creates an empty store with `partitions` partitions. Leases use `clock.elapsed()`, and
    /// positions use `clock.now()`.
    ///
    /// # Panics
    /// If `partitions` is 0 or above [`MAX_PARTITIONS`].
    pub fn new(partitions: u32, clock: Arc<dyn Clock>) -> Self {
        let (seed, _) = Uuid::new_v4().as_u64_pair();
        Self::seeded(partitions, clock, seed)
    }

    /// Like [`new`](Self::new), with ids and positions that repeat for the same seed and clock.
    ///
    /// # Panics
    /// As [`new`](Self::new).
    pub fn seeded(partitions: u32, clock: Arc<dyn Clock>, seed: u64) -> Self {
        assert!(
            (1..=MAX_PARTITIONS).contains(&partitions),
            "a store has 1 to {MAX_PARTITIONS} partitions, not {partitions}"
        );
        let mut random = StdRng::seed_from_u64(seed);
        let identity = format!("memory-{:016x}", random.next_u64());
        Self {
            inner: Arc::new(Inner {
                identity,
                clock,
                random: Mutex::new(random),
                documents: Mutex::default(),
                tables: Mutex::default(),
                outbox: RwLock::new(Outbox::new(partitions)),
                wakeup: Notify::new(),
            }),
        }
    }
}

impl Inner {
    fn documents(&self) -> MutexGuard<'_, Documents> {
        self.documents.lock().expect("no holder of the documents lock panics")
    }

    fn tables(&self) -> MutexGuard<'_, RelayTables> {
        self.tables.lock().expect("no holder of the tables lock panics")
    }

    fn outbox(&self) -> RwLockReadGuard<'_, Outbox> {
        self.outbox.read().expect("no writer of the outbox panics")
    }

    fn outbox_mut(&self) -> RwLockWriteGuard<'_, Outbox> {
        self.outbox.write().expect("no writer of the outbox panics")
    }

    /// Returns ten random bytes for a UUIDv7 or a ULID. The last bit is set, so that a record's
    /// ULID never equals a position that only names a time.
    fn ten_random_bytes(&self) -> [u8; 10] {
        let mut bytes = [0; 10];
        self.random.lock().expect("drawing bytes never panics").fill_bytes(&mut bytes);
        bytes[9] |= 1;
        bytes
    }

    fn fresh_id(&self) -> EventId {
        let ms = self.clock.now().as_millis();
        let bytes = self.ten_random_bytes();
        EventId::from_uuid(uuid::Builder::from_unix_timestamp_millis(ms, &bytes).into_uuid())
    }
}
