//! The store and the state that its clones share.
//!
//! Invariant: all clones use the same connections and the same cache of the feed.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, RwLock};

use postrider_core::PruningDelay;
use postrider_postgres_session::Connections;

use crate::names::Names;
use crate::{chunks, head, partitions};

/// One outbox of a database. Cloning shares its connections.
#[derive(Clone)]
pub struct PostgresStore {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) connections: Arc<Connections>,
    pub(crate) names: Names,
    pub(crate) identity: String,
    pub(crate) is_adopted: bool,
    /// Set once the schema is known to have all features.
    pub(crate) has_all_features: AtomicBool,
    /// A sentence for each upgrade and repair that opening the store made.
    pub(crate) changes: Vec<String>,
    pub(crate) chunks: chunks::ChunkCache,
    pub(crate) head: head::FeedHead,
    /// A cache of the outbox's generations. Generations are only ever added.
    pub(crate) generations: RwLock<Vec<partitions::Generation>>,
    /// Set if the last pruning has left a segment to a query, here or on a standby.
    pub(crate) pruning_delay: Mutex<Option<PruningDelay>>,
}

impl std::fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names = &self.inner.names;
        write!(f, "PostgresStore {{ {:?}.{:?} }}", names.schema(), names.outbox())
    }
}
