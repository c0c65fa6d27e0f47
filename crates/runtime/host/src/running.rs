//! The relay of this process, as the listener and the console see it.
//!
//! What lives here: its handles, and the latest progress that was read. What does not: when
//! progress is read (`admin.rs`).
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
use crate::progress::count_later;

/// For how long events in raised partitions are counted. Delivery shares the connections.
const COUNT_TIMEOUT: Duration = Duration::from_millis(250);

/// A relay and its source.
#[derive(Clone)]
pub struct RunningRelay {
    /// Its name in the group.
    pub id: RelayId,
    /// What it does now.
    pub status: RelayStatus,
    /// Its source.
    pub opened: Arc<OpenSource>,
    /// The latest progress of all consumers.
    pub progress: watch::Sender<ProgressSnapshot>,
    /// The latest status of the source's log.
    pub log: watch::Sender<Option<LogStatus>>,
    /// The labels that all metrics of its route have.
    pub(crate) labels: Vec<Label>,
}

type Label = (&'static str, String);

/// The relay, or why there is none yet.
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
    /// The events for later, if the source has any and they can be counted.
    pub later: Option<LaterCounts>,
    /// Why the latest read failed. `rows` are then older.
    pub error: Option<Notice>,
}

impl RunningRelay {
    pub(crate) fn new(relay: &Relay, opened: Arc<OpenSource>, route: Option<&str>) -> Self {
        let labels = Vec::from_iter(route.map(|route| ("route", route.to_owned())));
        let (progress, log) = Default::default();
        Self { id: relay.id().clone(), status: relay.status(), opened, progress, log, labels }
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
        let shared = rows.as_slice().into();
        self.progress.send_replace(ProgressSnapshot {
            at,
            rows: shared,
            filtered,
            later,
            error: None,
        });
        Ok(rows)
    }

    /// Where nothing was ever filtered, only the first call costs a query.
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
        // Only a backlog or a pause keeps a sink in a closed partition. An idle relay asks no more.
        let has_controls = !self.status.watch_controls().borrow().is_empty();
        if has_controls || rows.iter().any(|row| row.pending > 0) {
            // The relay reports reads that fail, and the lag matters most then.
            let _ = add_successors(&self.opened, &mut rows, COUNT_TIMEOUT).await;
        }
        Ok(rows)
    }
}
