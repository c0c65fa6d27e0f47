//! Stores full of events, and relays that drain them.
//!
//! Invariant: the timed part holds nothing but the relay's own work.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use postrider_app::Outbox;
use postrider_core::{
    Clock, ConsumerName, ContentType, EventType, Feed, FeedSource, GroupName, Key, NewEvent,
    NewEventBuilder, PollInterval, RelayId, RelayStore, Sink, Source, Topic,
};
use postrider_relay::{Relay, RelayOptions, RelayStatus, SinkOptions, SystemClock};
use postrider_servers::relay::read_proc_kib;
use postrider_servers::wait::Wait;
use postrider_store_memory::MemoryStore;
use postrider_store_sqlite::{SqliteConfig, SqliteStore};
use tokio_util::sync::CancellationToken;

pub(crate) const PAYLOAD_BYTES: usize = 200;

/// Makes events of one shape.
pub(crate) struct EventFactory {
    topic: Topic,
    kind: EventType,
    json: ContentType,
    payload: Bytes,
}

impl EventFactory {
    pub(crate) fn new() -> Result<Self> {
        let mut payload = b"{\"text\":\"".to_vec();
        payload.resize(PAYLOAD_BYTES - 2, b'x');
        payload.extend_from_slice(b"\"}");
        Ok(Self {
            topic: Topic::new("orders")?,
            kind: EventType::new("OrderPlaced")?,
            json: ContentType::new("application/json")?,
            payload: payload.into(),
        })
    }

    pub(crate) fn event(&self, key: &str) -> Result<NewEvent> {
        Ok(self.start_event(key)?.build()?)
    }

    pub(crate) fn start_event(&self, key: &str) -> Result<NewEventBuilder> {
        let new = NewEvent::builder(Key::new(key)?, self.topic.clone(), self.kind.clone());
        Ok(new.payload(self.json.clone(), self.payload.clone()))
    }

    /// Events `from..to`, dealt out to `keys` keys.
    pub(crate) fn build_events(&self, from: u64, to: u64, keys: u64) -> Result<Vec<NewEvent>> {
        (from..to).map(|n| self.event(&format!("key-{}", n % keys))).collect()
    }

    /// Appends so many events, in transactions that the store accepts.
    pub(crate) fn fill(&self, store: &MemoryStore, events: u64, keys: u64) -> Result<()> {
        for from in (0..events).step_by(10_000) {
            store.append(&self.build_events(from, (from + 10_000).min(events), keys)?)?;
        }
        Ok(())
    }
}

/// Creates a database with a backlog of `events`.
pub(crate) fn create_sqlite_backlog(path: &Path, events: u64, keys: u64) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let store = SqliteStore::open(SqliteConfig::new(path).partitions(4)).await?;
        drop(store);
        anyhow::Ok(())
    })?;
    let factory = EventFactory::new()?;
    let mut connection = rusqlite::Connection::open(path)?;
    connection.pragma_update(None, "synchronous", "OFF")?;
    let mut at = 0;
    while at < events {
        let to = (at + 10_000).min(events);
        let tx = connection.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)?;
        Outbox::new().append_blocking(&tx, &factory.build_events(at, to, keys)?)?;
        tx.commit()?;
        at = to;
    }
    connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
    Ok(())
}

pub(crate) fn clock() -> Arc<dyn Clock> {
    Arc::new(SystemClock)
}

pub(crate) fn build_runtime() -> Result<tokio::runtime::Runtime> {
    let builder = &mut tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().context("start a runtime")
}

/// Builds a relay from `store` to `sink`, without starting it.
pub(crate) fn build_relay<S>(store: Arc<S>, sink: Arc<dyn Sink>) -> Result<Relay>
where
    S: Feed + 'static,
    Arc<S>: Into<RelayStore>,
{
    build_named_relay("bench", store, sink)
}

/// Builds a relay with its own group and consumer, which starts at the oldest event.
pub(crate) fn build_named_relay<S>(name: &str, store: Arc<S>, sink: Arc<dyn Sink>) -> Result<Relay>
where
    S: Feed + 'static,
    Arc<S>: Into<RelayStore>,
{
    let source = Arc::new(FeedSource::new(Arc::clone(&store), clock(), PollInterval::default()));
    build_relay_from(name, source, store, sink)
}

/// Builds a relay from any source.
pub(crate) fn build_relay_from(
    name: &str,
    source: Arc<dyn Source>,
    store: impl Into<RelayStore>,
    sink: Arc<dyn Sink>,
) -> Result<Relay> {
    let options = RelayOptions::new(GroupName::new(name)?, RelayId::new(name)?);
    let builder = Relay::builder(source, store, options);
    Ok(builder.sink(SinkOptions::new(ConsumerName::new(name)?), sink).build()?)
}

/// Returns this process's peak memory in KiB, as Linux counts it.
pub(crate) fn read_peak_kib() -> Result<u64> {
    Ok(read_proc_kib("self", "status", "VmHWM:")?)
}

/// Runs the relay until `events` are published, stops it, and returns how long it took up to the
/// last one.
pub(crate) async fn drain(relay: Relay, events: u64) -> Result<Duration> {
    let stop = CancellationToken::new();
    let status = relay.status();
    let mut tasks = tokio::task::JoinSet::new();
    let began = Instant::now();
    tasks.spawn(relay.run(stop.clone()));
    wait_published(&status, events).await?;
    let took = began.elapsed();
    stop.cancel();
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(took)
}

pub(crate) async fn wait_published(status: &RelayStatus, events: u64) -> Result<()> {
    let wait = Wait::new("the backlog is drained", Duration::from_secs(600))
        .every(Duration::from_millis(1));
    while status.snapshot().sinks.iter().map(|sink| sink.published).sum::<u64>() < events {
        wait.pause_async().await?;
    }
    Ok(())
}

pub(crate) fn per_second(events: u64, took: Duration) -> f64 {
    as_f64(events) / took.as_secs_f64()
}

#[expect(clippy::cast_precision_loss, reason = "counts here are far below 2^53")]
pub(crate) fn as_f64(count: u64) -> f64 {
    count as f64
}

/// Returns the CPU time of all threads of this process.
pub(crate) fn read_cpu_time() -> Duration {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::try_from(used).unwrap_or_default()
}
