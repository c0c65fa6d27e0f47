//! The running relay, as the admin listener and the console see it.
//!
//! Invariant: each read of progress is shared, so that watching it costs no query.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_adapter::{LogStatus, OpenSource};
use postrider_core::{
    Clock, ConsumerName, ConsumerProgress, Error, LaterCounts, Notice, RelayId, Result, Timestamp,
};
use postrider_relay::{Relay, RelayStatus, SystemClock};
use tokio::sync::watch;

use crate::partitions::add_successors;
use crate::peer_faults::{AttemptsBySink, PeerFault, RecentAttempts};
use crate::progress::count_later;

/// How long events in successor partitions are counted. The time is short, because delivery uses
/// the same connections.
const COUNT_TIMEOUT: Duration = Duration::from_millis(250);

/// A relay and its source.
#[derive(Clone)]
pub struct RunningRelay {
    /// The relay's name in its group.
    pub id: RelayId,
    /// The relay's current status.
    pub status: RelayStatus,
    /// The relay's source.
    pub opened: Arc<OpenSource>,
    /// The latest progress of all consumers.
    pub progress: watch::Sender<ProgressSnapshot>,
    /// The latest status of the source's write-ahead log, if it reads one.
    pub log: watch::Sender<Option<LogStatus>>,
    /// The labels that all metrics of the relay's route have.
    pub(crate) labels: Vec<Label>,
    /// The sinks that fail on other relays of the group.
    pub(crate) peer_faults: watch::Sender<Vec<PeerFault>>,
    /// The sinks at which most attempts of another relay fail.
    pub(crate) peer_attempts: watch::Sender<AttemptsBySink>,
}

type Label = (&'static str, String);

/// The running relay, or the reason why no relay runs.
pub type StartResult = Result<RunningRelay, Notice>;

/// The latest progress of all consumers.
#[derive(Clone, Default)]
pub struct ProgressSnapshot {
    /// When the read of `rows` began; `None` before the first success.
    pub at: Option<Timestamp>,
    /// A row for each consumer and partition.
    pub rows: Arc<[ConsumerProgress]>,
    /// How many events each consumer's filter has left out.
    pub filtered: BTreeMap<ConsumerName, u64>,
    /// The counts of the events that wait for their `not_before` time, if the source supports such
    /// events and can count them.
    pub later: Option<LaterCounts>,
    /// The error of the latest read, if it failed. `rows` are then from an earlier read.
    pub error: Option<Notice>,
}

impl RunningRelay {
    pub(crate) fn new(relay: &Relay, opened: Arc<OpenSource>, route: Option<&str>) -> Self {
        let labels = Vec::from_iter(route.map(|route| ("route", route.to_owned())));
        let (progress, log, peer_faults, peer_attempts) = Default::default();
        let id = relay.id().clone();
        Self {
            id,
            status: relay.status(),
            opened,
            progress,
            log,
            labels,
            peer_faults,
            peer_attempts,
        }
    }

    /// Returns the sinks that fail on other relays of the group, from memory. Not public API.
    #[doc(hidden)]
    pub fn list_peer_faults(&self) -> Vec<PeerFault> {
        self.peer_faults.borrow().clone()
    }

    /// Returns each sink's recent attempts: those of this relay, unless most attempts fail only on
    /// another relay of the group. Not public API.
    #[doc(hidden)]
    pub fn list_attempts(&self) -> BTreeMap<ConsumerName, RecentAttempts> {
        let mut all = self.peer_attempts.borrow().clone();
        for (sink, own) in self.list_own_attempts() {
            if own.is_failing() || !all.contains_key(&sink) {
                all.insert(sink, own);
            }
        }
        all
    }

    pub(crate) fn list_own_attempts(&self) -> AttemptsBySink {
        let snapshot = self.status.snapshot();
        // A relay without partitions makes no attempts, so its last ones say nothing about a sink.
        if snapshot.partitions.is_empty() {
            return AttemptsBySink::new();
        }
        let attempts = snapshot.sinks.into_iter().map(|sink| {
            let counts = self.status.count_attempts(&sink.name);
            (sink.name, RecentAttempts { all: counts.recent, failed: counts.recent_failures })
        });
        attempts.collect()
    }

    pub(crate) fn add_labels(&self, own: &[Label]) -> Vec<Label> {
        [own, &self.labels].concat()
    }

    /// Reads the progress of all consumers, and shares the result through `progress`.
    pub async fn read_progress(&self) -> Result<Vec<ConsumerProgress>> {
        let at = Some(SystemClock.now());
        let read = async { Ok((self.read_rows().await?, self.read_filtered().await?)) };
        let (rows, filtered) = read.await.inspect_err(|error: &Error| {
            self.progress.send_modify(|progress| progress.error = Some(error.to_notice()));
        })?;
        let later = count_later(&self.opened).await;
        let snapshot = ProgressSnapshot { at, rows: rows[..].into(), filtered, later, error: None };
        self.progress.send_replace(snapshot);
        Ok(rows)
    }

    /// Reads how many events each consumer's filter has left out. While nothing was ever filtered,
    /// only the first call queries the database.
    async fn read_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        let known = self.progress.borrow().clone();
        let has_filtered = self.status.snapshot().sinks.iter().any(|sink| sink.filtered > 0);
        if known.at.is_some() && known.filtered.is_empty() && !has_filtered {
            return Ok(known.filtered);
        }
        self.opened.store.checkpoints.count_filtered().await
    }

    async fn read_rows(&self) -> Result<Vec<ConsumerProgress>> {
        let mut rows = self.opened.store.checkpoints.progress().await?;
        // Only a backlog or a pause keeps a sink in a closed partition, so an idle relay skips the
        // extra queries.
        let has_controls = !self.status.watch_controls().borrow().is_empty();
        if has_controls || rows.iter().any(|row| row.pending > 0) {
            // An error is ignored: the relay itself reports failing reads, and the lag must still
            // be shown while they fail.
            let _ = add_successors(&self.opened, &mut rows, COUNT_TIMEOUT).await;
        }
        Ok(rows)
    }
}
