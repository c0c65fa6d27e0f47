//! Reports the state of the mirrors, for `status`. An unreadable mirror appears in the report and
//! does not fail it.

use std::time::Duration;

use futures_util::future::join_all;
use postrider_core::{ConsumerName, Notice, Result};

use super::Mirror;
use super::facts::SourceInfo;
use crate::PostgresWal;
use crate::shared::Wal;

/// One consumer's checkpoint in a mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirroredConsumer {
    /// The consumer's name.
    pub consumer: String,
    /// The checkpoint's LSN, such as `16/B374D848`.
    pub place: String,
    /// The checkpoint's timeline.
    pub timeline: u32,
    /// How long ago the copy was written, by the source database's clock.
    pub age: Duration,
}

/// What one mirror holds.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MirrorReport {
    /// The mirror's name in the settings.
    pub name: String,
    /// The file's path or the database's hosts, without secrets.
    pub place: String,
    /// The consumers' checkpoints, sorted by name.
    pub consumers: Vec<MirroredConsumer>,
    /// Why the mirror can't be read, or why this process can't write it.
    pub trouble: Option<Notice>,
}

/// The state of one mirror as this process knows it, without reading the mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MirrorState {
    /// The mirror's name in the settings.
    pub name: String,
    /// The file's path or the database's hosts, without secrets.
    pub place: String,
    /// How long the mirror has been behind the checkpoint of each consumer that this process
    /// serves; zero where it is up to date.
    pub behind: Vec<(ConsumerName, Duration)>,
    /// Why the last check or write failed.
    pub trouble: Option<Notice>,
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
            // The mirror is known to fail, so reading it would only make the caller wait.
            Some(failure) => Err(failure),
            None => self.list_consumers(wal).await.map_err(|error| error.to_notice()),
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
