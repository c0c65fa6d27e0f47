//! Reports the state of the mirrors, for `status`.
//!
//! What lives here: the report. What does not: the copy itself (`../mirror.rs`).
//! Invariant: it only reads; an unreadable copy appears in the report and does not fail it.

use std::time::Duration;

use futures_util::future::join_all;
use postrider_core::{ConsumerName, Result};

use super::Mirror;
use super::facts::SourceInfo;
use crate::PostgresWal;
use crate::shared::Wal;

/// One consumer's checkpoint in a mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirroredConsumer {
    /// Who.
    pub consumer: String,
    /// Where it stands there, as the server writes places.
    pub place: String,
    /// On which timeline.
    pub timeline: u32,
    /// How long ago that was written, by the source's database.
    pub age: Duration,
}

/// What one mirror holds.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MirrorReport {
    /// Its name in the settings.
    pub name: String,
    /// Where it is, without secrets.
    pub place: String,
    /// By name.
    pub consumers: Vec<MirroredConsumer>,
    /// What keeps it from being read, or this process from writing it.
    pub trouble: Option<String>,
}

/// The state of one mirror as this process knows it, without reading the mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MirrorState {
    /// Its name in the settings.
    pub name: String,
    /// Where it is, without secrets.
    pub place: String,
    /// For how long it has been behind the checkpoint of each consumer that this process serves;
    /// zero for one that is up to date.
    pub behind: Vec<(ConsumerName, Duration)>,
    /// Why the last check or write failed.
    pub trouble: Option<String>,
}

impl Mirror {
    async fn list_consumers(&self, wal: &Wal) -> Result<Vec<MirroredConsumer>> {
        let facts = SourceInfo::read(wal, "").await?;
        let mut consumers = Vec::new();
        for (consumer, entry) in self.target.list(&facts.owner).await? {
            let position = entry.position()?;
            consumers.push(MirroredConsumer {
                consumer,
                place: position.lsn.to_string(),
                timeline: position.timeline,
                age: entry.age(facts.now_ms),
            });
        }
        Ok(consumers)
    }

    async fn report(&self, wal: &Wal) -> MirrorReport {
        let failure = self.failure().clone();
        let listed = match failure {
            // Asking it again would only make the caller wait.
            Some(failure) => Err(failure),
            None => self.list_consumers(wal).await.map_err(|error| error.chain()),
        };
        let trouble = listed.as_ref().err().cloned();
        let name = self.name.clone();
        let place = self.location.clone();
        MirrorReport { name, place, consumers: listed.unwrap_or_default(), trouble }
    }
}

impl PostgresWal {
    /// Reads what each mirror of the checkpoints holds, also while another process writes it.
    ///
    /// # Cancellation
    /// Safe: it changes nothing.
    pub async fn mirrors(&self) -> Vec<MirrorReport> {
        join_all(self.mirrors.prepare_calls(|mirror| mirror.report(&self.wal))).await
    }

    /// Returns the state of each mirror of the checkpoints, from memory.
    pub fn mirror_states(&self) -> Vec<MirrorState> {
        let describe = |mirror: &Mirror| MirrorState {
            name: mirror.name.clone(),
            place: mirror.location.clone(),
            behind: mirror.measure_lag(),
            trouble: mirror.failure().clone(),
        };
        self.mirrors.iter().map(describe).collect()
    }
}
