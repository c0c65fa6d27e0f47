//! One busy key into every sink, against the same sink with one event in each call.
//!
//! Invariant: both sides run the real relay with default settings, through the same line. Their
//! time starts with the first confirmation, so that connecting counts for neither.

mod targets;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use postrider_core::{Capabilities, Outcome, Publish, Sink};
use postrider_servers::delay_line::DelayLine;
use postrider_store_memory::MemoryStore;
use tokio::runtime::Runtime;

use super::broker::StorageMode::Memory;
use super::{kafka, nats, rabbitmq, redis, sqs};
use crate::figure::{Goal, Report};
use crate::fixtures::{EventFactory, build_relay, build_runtime, clock, drain, per_second};
use crate::receiver::{Protocol, Receiver};
use targets::{RabbitMqStreams, Target, start_emulator};

const ADDED: Duration = Duration::from_millis(5);
/// Events of a run that waits for each: half a second with latency.
const IN_TURN: u64 = 100;
/// Events of a run that sends them together.
const TOGETHER: u64 = 20_000;
/// The least gain of sending together, with latency.
const MIN_GAIN: f64 = 20.0;
const JSONL: &str = "jsonl";
const SQS: &str = "sqs";

type StartFn = fn(&Runtime) -> Result<Box<dyn Target>>;

const CASES: [(&str, StartFn, u64); 9] = [
    ("nats", |_| Ok(Box::new(nats::start(Memory)?)), TOGETHER),
    ("kafka", |_| Ok(Box::new(kafka::start(Memory)?)), TOGETHER),
    ("redis", |_| Ok(Box::new(redis::start(Memory)?)), TOGETHER),
    ("rabbitmq", |_| Ok(Box::new(rabbitmq::start(Memory)?)), IN_TURN),
    ("rabbitmq-stream", |_| Ok(Box::new(RabbitMqStreams::start()?)), TOGETHER),
    ("servicebus", |runtime| Ok(Box::new(runtime.block_on(start_emulator())?)), TOGETHER),
    (SQS, |_| Ok(Box::new(sqs::start()?)), IN_TURN),
    ("webhook", |_| Ok(Box::new(Receiver::start(Protocol::Http1)?)), IN_TURN),
    (JSONL, |_| Ok(Box::new(tempfile::tempdir()?)), TOGETHER),
];

pub(super) fn run(report: &mut Report, runs: usize, smoke: bool) -> Result<()> {
    let runtime = build_runtime()?;
    let (runs, divisor) = if smoke { (1, 10) } else { (runs, 1) };
    for (name, start, events) in CASES {
        let mut figures = vec![(format!("{name}, one key"), Duration::ZERO)];
        figures.extend((name != JSONL).then(|| (format!("{name}, one key, 5 ms added"), ADDED)));
        figures.retain(|(figure, _)| report.is_selected(figure));
        if figures.is_empty() || name == SQS && smoke {
            continue;
        }
        let target = start(&runtime)?;
        for (figure, added) in figures {
            report.begin_if_selected(&figure);
            let upstream = target.upstream().filter(|_| !added.is_zero());
            let line = upstream.map(|to| DelayLine::start(to, added, None)).transpose()?;
            let port = line.as_ref().map(|line| line.address().port());
            let mut pairs = Vec::new();
            // The pair number 0 finds everything cold.
            for run in usize::from(smoke)..=runs {
                let sides = [(events / divisor, usize::MAX), (IN_TURN / divisor, 1)];
                let mut rates = [0.0; 2];
                for side in [run % 2, 1 - run % 2] {
                    let name = format!("key-{}-{run}-{side}", added.as_millis());
                    rates[side] = runtime.block_on(measure(&*target, &name, port, sides[side]))?;
                }
                pairs.extend((run > 0).then_some((rates[0], rates[1])));
            }
            let goal = (events == TOGETHER && added == ADDED).then_some(Goal::AtLeast(MIN_GAIN));
            report.add_pairs(&figure, &pairs, "events/s", goal);
        }
    }
    Ok(())
}

/// Returns the events per second of a relay whose calls have at most `call_events`.
async fn measure(
    target: &dyn Target,
    name: &str,
    port: Option<u16>,
    (events, call_events): (u64, usize),
) -> Result<f64> {
    let store = Arc::new(MemoryStore::new(1, clock()));
    EventFactory::new()?.fill(&store, events, 1)?;
    let inner = target.open_sink(name, port).await?;
    inner.check().await?;
    let sink = Arc::new(LimitedSink { inner, call_events, warm_at: OnceLock::new() });
    let relay = build_relay(store, Arc::<LimitedSink>::clone(&sink))?;
    let ended = Instant::now() + drain(relay, events).await?;
    if let Some(held) = target.count_and_clear(name).await? {
        ensure!(held == events, "{held} of {events} events are in {name}");
    }
    Ok(per_second(events - 1, ended - *sink.warm_at.get().context("nothing was confirmed")?))
}

/// Takes one event first, and then up to `call_events` in a call.
struct LimitedSink {
    inner: Arc<dyn Sink>,
    call_events: usize,
    warm_at: OnceLock<Instant>,
}

#[async_trait]
impl Sink for LimitedSink {
    fn capabilities(&self) -> Capabilities {
        let limits = self.inner.capabilities();
        let most = self.warm_at.get().map_or(1, |_| self.call_events);
        Capabilities { max_batch_records: limits.max_batch_records.min(most), ..limits }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let outcomes = self.inner.publish(batch).await;
        if matches!(outcomes.first(), Some(Outcome::Confirmed)) {
            self.warm_at.get_or_init(Instant::now);
        }
        outcomes
    }

    async fn check(&self) -> postrider_core::Result<()> {
        self.inner.check().await
    }

    async fn close(&self) -> postrider_core::Result<()> {
        self.inner.close().await
    }
}
