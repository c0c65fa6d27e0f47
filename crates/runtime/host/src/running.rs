//! The running relay, as the admin listener and the console see it.
//!
//! Invariant: each read of progress is shared, so that watching it costs no query.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_adapter::{LogStatus, OpenSource};
use postrider_core::{
    Clock, ConsumerName, ConsumerProgress, Error, GroupName, LaterCounts, Notice, RelayId, Result,
    Step, Timestamp,
};
use postrider_relay::{Relay, RelayStatus, SystemClock};
use tokio::sync::watch;

use crate::health::sink::{RecentAttempts, SinkCondition};
use crate::partitions::{add_successors, read_table_readers};
use crate::progress::{Progress, count_later, is_any_parked};
use crate::reason::Reason;
use crate::setups::Setups;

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
    /// What the other relays of the group have posted.
    pub(crate) peers: watch::Sender<PeerReports>,
    /// What the live relays run. It is empty while this relay is alone with its consumers.
    pub(crate) setups: watch::Sender<Arc<Setups>>,
    /// The problems that the source last reported about itself; `None` until it has.
    pub(crate) attention: watch::Sender<Option<Vec<Notice>>>,
    /// Whether a dead letter waited for an operator at the last count.
    pub(crate) any_parked: watch::Sender<bool>,
}

pub(crate) type Label = (&'static str, String);

#[derive(Default)]
pub(crate) struct PeerReports {
    pub(crate) faults: Vec<(Reason, SinkCondition)>,
    /// Only the sinks that are failing.
    pub(crate) attempts: Vec<(ConsumerName, RecentAttempts)>,
}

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

impl ProgressSnapshot {
    /// Lists the rows without those of the feed's readers, which no relay works for.
    pub fn list_sink_rows(&self) -> impl Iterator<Item = &ConsumerProgress> {
        self.rows.iter().filter(|row| !postrider_serve::ReaderConfig::is_consumer(&row.consumer))
    }
}

impl RunningRelay {
    pub(crate) fn new(relay: &Relay, opened: Arc<OpenSource>, route: Option<&str>) -> Self {
        let labels = Vec::from_iter(route.map(|route| ("route", route.to_owned())));
        let (progress, log, peers, setups, attention, any_parked) = Default::default();
        let id = relay.id().clone();
        let status = relay.status();
        Self { id, status, opened, progress, log, labels, peers, setups, attention, any_parked }
    }

    /// Returns the faults of the group's other relays, from memory.
    pub fn list_peer_reasons(&self) -> Vec<Reason> {
        self.peers.borrow().faults.iter().map(|(reason, _)| reason.clone()).collect()
    }

    /// Returns a sink's worst condition on any relay.
    pub fn judge_sink(&self, name: &ConsumerName) -> SinkCondition {
        let sinks = self.status.snapshot().sinks;
        let faults = self.status.list_faults();
        let own = faults.iter().filter(|fault| fault.sink.as_ref() == Some(name));
        let peers = self.peers.borrow();
        let others = peers.faults.iter().filter(|(reason, _)| reason.sink.as_ref() == Some(name));
        let all = own.map(|fault| SinkCondition::of(fault, &sinks)).chain(others.map(|one| one.1));
        // Without its database, no sink gets events.
        let is_cut_off = faults.iter().any(|fault| {
            fault.sink.is_none() && fault.cause.is_some_and(|code| code.step == Step::Connect)
        });
        let worst = all.chain(is_cut_off.then_some(SinkCondition::Stalled)).min();
        let is_known = sinks.iter().any(|sink| sink.name == *name);
        worst.unwrap_or(if is_known { SinkCondition::Flowing } else { SinkCondition::Starting })
    }

    /// Returns each sink's attempts: those of this relay, unless they fail only on another one.
    pub fn list_attempts(&self) -> BTreeMap<ConsumerName, RecentAttempts> {
        let mut all = self.list_own_attempts();
        for (sink, other) in &self.peers.borrow().attempts {
            if !all.get(sink).is_some_and(|own| own.is_failing()) {
                all.insert(sink.clone(), *other);
            }
        }
        all
    }

    pub(crate) fn list_own_attempts(&self) -> BTreeMap<ConsumerName, RecentAttempts> {
        let snapshot = self.status.snapshot();
        // A relay without partitions makes no attempts, so its last ones say nothing about a sink.
        if snapshot.partitions.is_empty() {
            return BTreeMap::new();
        }
        let rows = &self.progress.borrow().rows;
        let attempts = snapshot.sinks.into_iter().map(|sink| {
            let counts = self.status.count_attempts(&sink.name);
            let has_letters = rows.iter().any(|row| row.consumer == sink.name && row.parked > 0);
            let is_blocked = counts.is_blocked && (has_letters || sink.outstanding > 0);
            let (all, failed) = (counts.recent, counts.recent_failures);
            (sink.name, RecentAttempts { all, failed, is_blocked })
        });
        attempts.collect()
    }

    /// Returns the progress from memory, which has neither leases nor relays.
    pub fn recall_progress(&self, group: &GroupName, any_parked: bool) -> Progress {
        let ProgressSnapshot { at, rows, filtered, later, .. } = self.progress.borrow().clone();
        Progress {
            group: group.clone(),
            now: at.unwrap_or_default(),
            leases: Vec::new(),
            consumers: rows.to_vec(),
            controls: self.status.watch_controls().borrow().to_vec(),
            relays: Vec::new(),
            any_parked: any_parked && rows.iter().any(|row| row.parked > 0),
            filtered,
            later,
        }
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

    /// Reads whether a dead letter waits for an operator. Without dead letters, it asks nothing.
    pub(crate) async fn read_parked(&self) {
        let has_letters = self.progress.borrow().rows.iter().any(|row| row.parked > 0);
        let is_parked = has_letters && is_any_parked(&self.opened).await.unwrap_or(false);
        self.any_parked.send_replace(is_parked);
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
        // Beside a log, the feed's readers cost a query. It is repeated only if it has found any.
        let known = self.progress.borrow().clone();
        let has_readers = known.list_sink_rows().count() < known.rows.len();
        if known.at.is_none() || has_readers {
            rows.extend(read_table_readers(&self.opened).await?);
        }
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
