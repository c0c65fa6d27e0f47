//! Notices new events with one statement for all readers of a process, so that readers at the head
//! need not poll their partitions.
//!
//! Invariant: a probe only wakes readers. They also take turns to read without a reason, which
//! finds what no probe shows, such as more partitions.

use std::time::Duration;

use postrider_core::Result;
use postrider_core::store::{Cells, ProbePace, choose_probe_interval};
use postrider_core::ulid::Ulid;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::row::values;
use crate::state::START;
use crate::store::MySqlStore;

/// Finds committed events that wait in the outbox, and those that another relay has already moved
/// to the feed. It reads one snapshot, and locks no row. The parameter makes the driver prepare it.
const PROBE: &str = "SELECT (SELECT MAX(number) FROM postrider_outbox),
    (SELECT MAX(position) FROM postrider_feed), ?";

/// The default of the setting `poll_interval`.
const DEFAULT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often one of the waiting readers reads, although no probe has found anything.
const READ_EVERY: Duration = Duration::from_secs(1);

/// When to probe next. It outlives the reader that probes, because readers are often cancelled.
struct Schedule {
    /// The feed's head at the latest probe, and since when the probes have found no event.
    silence: (Ulid, Instant),
    probe_at: Instant,
    read_at: Instant,
    /// The probe in progress. It is a task, because a cancelled statement closes its connection.
    running: JoinSet<Result<(bool, Duration)>>,
}

pub(crate) struct CommitProbe {
    /// The longest pause between two probes.
    poll_interval: Duration,
    /// The feed's head, as the latest probe or read saw it. After a failover it may go back.
    head: watch::Sender<Ulid>,
    /// The waiting reader that holds this lock probes for all readers.
    schedule: Mutex<Schedule>,
}

impl CommitProbe {
    pub(crate) fn new(poll_interval: Duration) -> Self {
        let now = Instant::now();
        let running = JoinSet::new();
        let schedule = Schedule { silence: (START, now), probe_at: now, read_at: now, running };
        Self { poll_interval, head: watch::Sender::new(START), schedule: Mutex::new(schedule) }
    }

    /// Wakes the readers that wait before `head`. Returns whether the head has changed.
    pub(crate) fn record_head(&self, head: Ulid) -> bool {
        self.head.send_if_modified(|known| std::mem::replace(known, head) != head)
    }

    /// Waits until there may be events after `after`, or it is this reader's turn to read.
    /// Cancel-safe.
    pub(crate) async fn wait_beyond(&self, after: Ulid, store: &MySqlStore) {
        let mut head = self.head.subscribe();
        tokio::select! {
            biased;
            _ = head.wait_for(|head| *head > after) => {}
            () = store.inner.new_events.notified() => {}
            () = self.probe_for_all(store) => {}
        }
    }

    /// Probes until the caller should read. That read moves new events to the feed, and so wakes
    /// the other readers.
    async fn probe_for_all(&self, store: &MySqlStore) {
        let interval = choose_probe_interval(self.poll_interval, DEFAULT_POLL_INTERVAL);
        let mut schedule = self.schedule.lock().await;
        let mut pace = ProbePace::start(interval);
        loop {
            if schedule.running.is_empty() {
                sleep_until(schedule.probe_at).await;
                schedule.running.spawn(run_probe(store.clone()));
            }
            let answer = schedule.running.join_next().await;
            let now = Instant::now();
            let Some(Ok(Ok((has_news, took)))) = answer else {
                // Every reader meets the failure in its own read, and reports it.
                schedule.probe_at = now + self.poll_interval;
                return store.ring();
            };
            // A read may have found the events before any probe did.
            let head = *self.head.borrow();
            if has_news || head != schedule.silence.0 {
                schedule.silence = (head, now);
            }
            let pause = pace.choose_pause(now - schedule.silence.1, took);
            schedule.probe_at = now + pause.min(self.poll_interval);
            if has_news || now >= schedule.read_at {
                schedule.read_at = now + READ_EVERY;
                return;
            }
        }
    }
}

/// Runs one probe. Returns whether it found new events, and how long the statement took.
async fn run_probe(store: MySqlStore) -> Result<(bool, Duration)> {
    let mut session = store.connect("probe for new events").await?;
    let began = Instant::now();
    let row = session.query_one(PROBE, values![0_u8]).await?;
    let is_waiting = row.number(0, "number")?.is_some();
    let head = row.find_position(1)?;
    let has_moved = head.is_some_and(|head| store.inner.commit_probe.record_head(head));
    Ok((is_waiting || has_moved, began.elapsed()))
}

#[cfg(test)]
mod tests {
    use postrider_core::{Feed, PartitionId};
    use postrider_servers::mysql::{Version, shared};

    use super::*;
    use crate::MySqlConfig;

    #[tokio::test]
    async fn a_probe_finds_a_commit_whether_or_not_another_relay_has_moved_it() {
        let database = shared(Version::V9).unwrap();
        let config = MySqlConfig::new(database.url()).partitions(1);
        let store = MySqlStore::open(config.clone()).await.unwrap();
        let other = MySqlStore::open(config).await.unwrap();
        let has_news = async || run_probe(store.clone()).await.unwrap().0;
        let mut writer = other.connect("write").await.unwrap();
        writer.run("BEGIN; CALL postrider_append_json('k', 't', 'T', '{}')").await.unwrap();
        assert!(!has_news().await, "the transaction is open");
        writer.run("COMMIT").await.unwrap();
        assert!(has_news().await, "the event waits in the outbox");
        other.head(&PartitionId::numbered(0, 1)).await.unwrap();
        assert!(has_news().await, "the event is in the feed");
        assert!(!has_news().await, "nothing has happened since");
    }
}
