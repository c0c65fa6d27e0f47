//! Brokers as sinks, against their own client libraries.
//!
//! Invariant: both sides of a pair send the same events in the same form through the same client
//! library to the same server, each to an empty stream or queue, and what is timed ends with the
//! last confirmation. The baseline's messages are made before its time begins, except Kafka's.

mod broker;
mod kafka;
mod nats;
mod one_key;
mod rabbitmq;
mod redis;
mod sqs;
mod webhook;

use std::sync::Arc;

use anyhow::{Result, ensure};
use postrider_core::{Event, EventId};
use postrider_servers::proxy::Proxy;
use postrider_store_memory::MemoryStore;
use uuid::Uuid;

use crate::figure::{Goal, Report, Samples};
use crate::fixtures::{
    EventFactory, as_f64, build_relay, build_runtime, clock, drain, read_cpu_time,
};
use crate::receiver::Protocol;
use broker::{Broker, Cost, StorageMode};

/// Keys that the events are dealt out to: more than a call of the relay has events, so that each
/// key comes once in it.
const KEYS: u64 = 10_000;
const PARTITIONS: u32 = 4;
/// Events of which the round trips are counted.
const COUNTED: u64 = 10_000;
/// A bare client that uses less of one processor than this mostly waits for the broker.
const MIN_CLIENT_LOAD: f64 = 0.5;
/// Its three Java processes would double the time of a smoke run.
const KAFKA_DURABLE: &str = "kafka, durable";
const SQS_FIFO: &str = "sqs, FIFO";

type StartFn = fn() -> Result<Box<dyn Broker>>;
/// The least rate and the most processor time, as ratios to the bare client.
type Goals = (Option<f64>, Option<f64>);

const NATS: Goals = (Some(0.95), Some(1.4));
const RABBITMQ: Goals = (Some(0.8), Some(1.5));
const KAFKA: Goals = (Some(0.85), None);
const REDIS: Goals = (Some(0.8), None);
/// `XADD` alone drops no repetitions, so it is not judged.
const XADD: Goals = (None, None);
const SQS: Goals = (Some(0.9), None);
const WEBHOOK: Goals = (Some(0.9), None);

/// Name, server, events and goals. The events take a second or more.
const CASES: [(&str, StartFn, u64, Goals); 13] = [
    ("nats, in memory", || nats::start(StorageMode::Memory), 100_000, NATS),
    ("nats, durable", || nats::start(StorageMode::Durable), 100_000, NATS),
    ("rabbitmq, in memory", || rabbitmq::start(StorageMode::Memory), 50_000, RABBITMQ),
    ("rabbitmq, durable", || rabbitmq::start(StorageMode::Durable), 25_000, RABBITMQ),
    ("kafka, in memory", || kafka::start(StorageMode::Memory), 300_000, KAFKA),
    (KAFKA_DURABLE, || kafka::start(StorageMode::Durable), 200_000, KAFKA),
    ("redis, in memory", || redis::start(StorageMode::Memory), 100_000, REDIS),
    ("redis, durable", || redis::start(StorageMode::Durable), 50_000, REDIS),
    (
        "redis beside XADD alone, in memory",
        || redis::start_bare(StorageMode::Memory),
        100_000,
        XADD,
    ),
    ("redis beside XADD alone, durable", || redis::start_bare(StorageMode::Durable), 50_000, XADD),
    (SQS_FIFO, sqs::start, 20_000, SQS),
    ("webhook, HTTP/1.1", || webhook::start(Protocol::Http1), 30_000, WEBHOOK),
    ("webhook, HTTP/2", || webhook::start(Protocol::Http2), 30_000, WEBHOOK),
];

/// Measures all figures.
///
/// # Errors
/// When a server can't be started, or an event is not confirmed.
pub(crate) fn run(report: &mut Report, runs: usize, smoke: bool) -> Result<()> {
    for (name, start, events, (rate_goal, cpu_goal)) in CASES {
        let (events, runs) = if smoke { (events.min(100_000) / 50, 1) } else { (events, runs) };
        let figure = format!("{name}, against its client");
        if !report.begin_if_selected(&figure) {
            continue;
        }
        if [KAFKA_DURABLE, SQS_FIFO].contains(&name) && smoke {
            eprintln!("skipping {name}: it needs a run without --smoke");
            continue;
        }
        // It outlives the report: what a killed server has used would count as foreign work.
        let broker = start()?;
        let pairs = measure(broker.as_ref(), events, runs, smoke)?;
        let compare = |value: fn(Cost, u64) -> f64| -> Vec<_> {
            pairs.iter().map(|pair| (value(pair.0, events), value(pair.1, events))).collect()
        };
        if let Some(line) = broker.find_alarm() {
            report.warn(format!("the broker logged: {line}"));
        }
        let loads = pairs.iter().map(|(_, alone)| alone.cpu.div_duration_f64(alone.took));
        let load = Samples(loads.collect()).median();
        if load < MIN_CLIENT_LOAD {
            report.warn(format!("the bare client mostly waited: it used {load:.2} processors"));
        }
        report.add_pairs(&figure, &compare(Cost::rate), "events/s", rate_goal.map(Goal::AtLeast));
        let figure = format!("{name}, processor time an event");
        report.add_pairs(&figure, &compare(Cost::cpu_per_event), "us", cpu_goal.map(Goal::AtMost));
        if let Some(address) = broker.address() {
            let proxy = Proxy::start(address)?;
            let counted = events.min(COUNTED);
            build_runtime()?.block_on(measure_relay(
                broker.as_ref(),
                counted,
                "counted",
                Some(proxy.port()),
            ))?;
            let trips = Samples(vec![as_f64(proxy.round_trips()) * 1_000.0 / as_f64(counted)]);
            report.add_absolute(&format!("{name}, round trips per 1,000 events"), &trips, "", None);
        }
    }
    one_key::run(report, runs, smoke)
}

/// Returns pairs of the relay's cost and the bare client's.
fn measure(
    broker: &dyn Broker,
    events: u64,
    runs: usize,
    smoke: bool,
) -> Result<Vec<(Cost, Cost)>> {
    let runtime = build_runtime()?;
    let ids = (1_u128..).map(|id| EventId::from_uuid(Uuid::from_u128(id)));
    let own = EventFactory::new()?.build_events(0, events, KEYS)?.into_iter().zip(ids);
    let own: Vec<Event> = own.map(|(new, id)| new.identified(|| id)).collect();
    let mut pairs = Vec::new();
    for run in usize::from(smoke)..=runs {
        let alone = || runtime.block_on(measure_client(broker, &own, &format!("alone-{run}")));
        let before = if run % 2 == 1 { Some(alone()?) } else { None };
        let relayed =
            runtime.block_on(measure_relay(broker, events, &format!("relayed-{run}"), None))?;
        let alone = before.map_or_else(alone, Ok)?;
        // The pair number 0 finds everything cold.
        if run > 0 {
            pairs.push((relayed, alone));
        }
    }
    Ok(pairs)
}

/// Measures the client library alone.
async fn measure_client(broker: &dyn Broker, events: &[Event], name: &str) -> Result<Cost> {
    fill(broker, name, events.len() as u64, broker.send(name, events)).await
}

/// Measures a relay that reads from memory.
async fn measure_relay(
    broker: &dyn Broker,
    events: u64,
    name: &str,
    proxy: Option<u16>,
) -> Result<Cost> {
    // It outlives the measurement, which is not to count how it is freed.
    let store = Arc::new(MemoryStore::new(PARTITIONS, clock()));
    EventFactory::new()?.fill(&store, events, KEYS)?;
    let send = async {
        let sink = broker.build_sink(name, proxy)?;
        // Connected before the time begins, as the baseline is.
        sink.check().await?;
        let relay = build_relay(Arc::clone(&store), sink)?;
        let before = read_cpu_time();
        let took = drain(relay, events).await?;
        Ok(Cost { took, cpu: read_cpu_time().saturating_sub(before) })
    };
    fill(broker, name, events, send).await
}

/// Makes a stream, sends, and checks that the stream holds every event once.
async fn fill(
    broker: &dyn Broker,
    name: &str,
    events: u64,
    send: impl Future<Output = Result<Cost>>,
) -> Result<Cost> {
    broker.make(name).await?;
    let before = broker.read_cpu_in_process()?;
    let mut cost = send.await?;
    cost.cpu = cost.cpu.saturating_sub(broker.read_cpu_in_process()? - before);
    let held = broker.end(name).await?;
    ensure!(held == events, "{held} of {events} events are in {name}");
    Ok(cost)
}
