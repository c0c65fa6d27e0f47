//! Measures how one key whose events are always refused affects the latency of the others among
//! 10,000 keys.
//!
//! Invariant: both sides of a pair append the same events at the same rate; the poisoned key's own
//! latencies are left out on both.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use async_trait::async_trait;
use postrider_core::{
    Capabilities, Chain, Error, EventId, Outcome, Publish, Result as CoreResult, Sink,
};
use postrider_servers::wait::Wait;
use postrider_store_sqlite::{SqliteConfig, SqliteStore};
use tokio_util::sync::CancellationToken;

use crate::figure::{Goal, Report};
use crate::fixtures::{EventFactory, build_relay, build_runtime};

const KEYS: u64 = 10_000;
const POISON: &str = "key-0";
/// A broker's round trip.
const ROUND_TRIP: Duration = Duration::from_millis(2);
/// Events a second: well below what the store takes, so that queues do not hide the effect.
const RATE: u64 = 500;

pub(crate) fn measure(report: &mut Report, runs: usize) -> Result<()> {
    let seconds = report.size().pick(1, 3, 6);
    let mut pairs = Vec::new();
    for run in 0..runs {
        // Which side goes first alternates, so that a drift of the machine favours neither.
        let (with, without) = if run % 2 == 0 {
            let with = measure_p99(true, seconds)?;
            (with, measure_p99(false, seconds)?)
        } else {
            let without = measure_p99(false, seconds)?;
            (measure_p99(true, seconds)?, without)
        };
        pairs.push((with, without));
    }
    let figure = "p99 of other keys beside a poisoned one";
    report.add_ratio(figure, &pairs, "us", Goal::AtMost(1.1));
    Ok(())
}

type EventTimes = Arc<Mutex<HashMap<EventId, Instant>>>;

/// Confirms after a round trip; refuses the poisoned key when asked to.
struct Broker {
    poisoned: bool,
    confirmed: EventTimes,
}

#[async_trait]
impl Sink for Broker {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            max_event_bytes: None,
            max_batch_records: 256,
            max_batch_bytes: 1 << 20,
            max_in_flight: 8,
            chain: Chain::Many,
            dedup_window: None,
        }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        tokio::time::sleep(ROUND_TRIP).await;
        let now = Instant::now();
        let mut confirmed = self.confirmed.lock().unwrap_or_else(PoisonError::into_inner);
        let outcome = |record: &postrider_core::Record| {
            if record.event.key().as_str() == POISON {
                return if self.poisoned {
                    Outcome::Failed(Error::permanent("poisoned"))
                } else {
                    Outcome::Confirmed
                };
            }
            confirmed.insert(record.event.id(), now);
            Outcome::Confirmed
        };
        batch.records().iter().map(outcome).collect()
    }

    async fn check(&self) -> CoreResult<()> {
        Ok(())
    }

    async fn close(&self) -> CoreResult<()> {
        Ok(())
    }
}

/// Measures the 99th percentile, in microseconds, from commit to confirmation.
fn measure_p99(poisoned: bool, seconds: u64) -> Result<f64> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("bench.db");
    let confirmed = EventTimes::default();
    let committed = build_runtime()?.block_on(async {
        let store = Arc::new(SqliteStore::open(SqliteConfig::new(&path).partitions(4)).await?);
        let broker = Broker { poisoned, confirmed: Arc::clone(&confirmed) };
        let relay = build_relay(Arc::clone(&store), Arc::new(broker))?;
        let stop = CancellationToken::new();
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(relay.run(stop.clone()));
        let committed = append_at_rate(&store, seconds).await?;
        let wait = Wait::new("everything is confirmed", Duration::from_secs(30))
            .every(Duration::from_millis(5));
        while confirmed.lock().unwrap_or_else(PoisonError::into_inner).len() < committed.len() {
            wait.pause_async().await?;
        }
        stop.cancel();
        while let Some(ended) = tasks.join_next().await {
            ended??;
        }
        anyhow::Ok(committed)
    })?;
    let confirmed = confirmed.lock().unwrap_or_else(PoisonError::into_inner);
    let mut waits: Vec<Duration> =
        committed.iter().map(|(id, at)| confirmed[id].saturating_duration_since(*at)).collect();
    waits.sort_unstable();
    let at = waits.len() * 99 / 100;
    Ok(waits[at.min(waits.len() - 1)].as_secs_f64() * 1e6)
}

/// Appends at the fixed rate; returns when each event was committed, the poisoned key's left out.
async fn append_at_rate(store: &SqliteStore, seconds: u64) -> Result<Vec<(EventId, Instant)>> {
    let factory = EventFactory::new()?;
    let mut committed = Vec::new();
    let began = Instant::now();
    for n in 0..RATE * seconds {
        let due = began + Duration::from_micros(1_000_000 / RATE) * u32::try_from(n)?;
        tokio::time::sleep_until(due.into()).await;
        // Every hundredth event is the poisoned key's: it goes on being written to.
        let key = if n % 100 == 0 {
            POISON.to_owned()
        } else {
            format!("key-{}", 1 + n * 7 % (KEYS - 1))
        };
        let event = factory.event(&key)?;
        let ids = store.transaction(move |tx| store_append(tx, event)).await?;
        if key != POISON {
            committed.push((ids, Instant::now()));
        }
    }
    Ok(committed)
}

fn store_append(
    tx: &rusqlite::Transaction<'_>,
    event: postrider_core::NewEvent,
) -> CoreResult<EventId> {
    let ids = postrider_store_sqlite::Outbox::default().append(tx, &[event])?;
    Ok(ids[0])
}
