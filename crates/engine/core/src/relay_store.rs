//! Everything that a relay keeps beside the events: leases, checkpoints, dead letters, retention,
//! named records and the history.
//!
//! Invariant: all parts use one database, because a lease fences the writes of checkpoints, dead
//! letters and retention.

use std::sync::Arc;

use crate::{
    Checkpoints, DeadLetters, HeldLease, History, Leases, NamedRecords, Result, Retention,
    SinkNames,
};

/// The state of a relay, kept in the source's own database. Cloning shares the parts.
///
/// Every store converts into this type: `RelayStore::from(Arc::new(store))`. A source with its own
/// kind of checkpoints then replaces that part and keeps the other parts.
#[derive(Clone)]
#[non_exhaustive]
pub struct RelayStore {
    /// Decides which relay works on a partition.
    pub leases: Arc<dyn Leases>,
    /// Records how far each consumer has come.
    pub checkpoints: Arc<dyn Checkpoints>,
    /// Holds the events that could not be delivered.
    pub dead_letters: Arc<dyn DeadLetters>,
    /// Deletes old events.
    pub retention: Arc<dyn Retention>,
    /// Holds the sinks, the operators' controls, and what relays report.
    pub records: Arc<dyn NamedRecords>,
    /// Tells who did what.
    pub history: Arc<dyn History>,
    /// The names that this process gives the sinks.
    pub names: SinkNames,
}

impl RelayStore {
    /// Flushes the checkpoints while `lease` is still held, then releases it.
    ///
    /// # Errors
    /// Fails like [`Leases::release`].
    pub async fn release(&self, lease: &HeldLease) -> Result<()> {
        self.checkpoints.flush().await;
        self.leases.release(lease).await
    }
}

impl<S> From<Arc<S>> for RelayStore
where
    S: Leases + Checkpoints + DeadLetters + Retention + NamedRecords + History + 'static,
{
    fn from(store: Arc<S>) -> Self {
        Self {
            leases: store.clone(),
            checkpoints: store.clone(),
            dead_letters: store.clone(),
            retention: store.clone(),
            records: store.clone(),
            history: store,
            names: SinkNames::default(),
        }
    }
}
