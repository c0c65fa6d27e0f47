//! The benchmark's Apache Kafka, with one node or three, and `rdkafka` as the baseline.
//!
//! Invariant: the baseline is an idempotent producer as the sink's is, its records have the headers
//! that the sink gives them, and each one's confirmation by all replicas is counted. Like the
//! sink, it builds its headers inside its time, and connects and ends outside it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use postrider_core::{Event, Sink, Timestamp};
use postrider_encoding::format_rfc3339;
use postrider_servers::fixtures::kafka::{Isolation, Reader};
use postrider_servers::kafka::{Kafka, KafkaProxy, Options};
use postrider_servers::wait::Wait;
use postrider_sink_kafka::KafkaConfig;
use rdkafka::ClientConfig;
use rdkafka::client::ClientContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{DeliveryResult, Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, Producer, ProducerContext, ThreadedProducer};

use super::broker::{Broker, Cost, StorageMode, measure_cost};

const PARTITIONS: i32 = 4;
const PATIENCE: Duration = Duration::from_secs(60);
const APPENDED_AT: Timestamp = Timestamp::from_millis(1_795_816_800_000);
/// How soon a full queue is tried again, and how often the confirmations are counted at the end.
const QUEUE_POLL: Duration = Duration::from_millis(1);

struct KafkaBroker {
    server: Kafka,
    /// Clients of a proxy before it stay behind the proxy.
    way: KafkaProxy,
}

/// Kafka relies on replicas, not on syncs. So durable means three replicas, two of them in sync.
pub(super) fn start(setting: StorageMode) -> Result<Box<dyn Broker>> {
    let nodes = if setting == StorageMode::Durable { 3 } else { 1 };
    let server = Kafka::launch(&Options { nodes, benchmark: true, ..Options::default() })?;
    let way = KafkaProxy::start(&server.addresses())?;
    Ok(Box::new(KafkaBroker { server, way }))
}

/// Counts confirmations.
#[derive(Default)]
struct Counter {
    confirmed: AtomicU64,
}

impl ClientContext for Counter {}

impl ProducerContext for Counter {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        if result.is_ok() {
            self.confirmed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[async_trait]
impl Broker for KafkaBroker {
    /// One proxy cannot count the round trips to three nodes.
    fn address(&self) -> Option<SocketAddr> {
        (self.server.addresses().len() == 1).then(|| self.way.address())
    }

    async fn make(&self, name: &str) -> Result<()> {
        Ok(self.server.admin().create_topic(name, PARTITIONS, &[])?)
    }

    fn build_sink(&self, name: &str, proxy: Option<u16>) -> Result<Arc<dyn Sink>> {
        // What measures goes to the broker itself; what counts goes by a proxy before the way.
        let port = proxy.inspect(|port| self.way.advertise_port(*port));
        let port = port.unwrap_or(self.server.address().port());
        let brokers = format!("127.0.0.1:{port}");
        let config = KafkaConfig::new(brokers).topic(name);
        Ok(Arc::new(postrider_sink_kafka::Kafka::new(&config)?))
    }

    async fn send(&self, name: &str, events: &[Event]) -> Result<Cost> {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.server.address().to_string());
        config.set("enable.idempotence", "true").set("partitioner", "murmur2_random");
        let producer: ThreadedProducer<Counter> = config.create_with_context(Counter::default())?;
        // Connected before the time begins. Only the second answer gets it a producer id at once.
        for _ in 0..2 {
            producer.client().fetch_metadata(Some(name), PATIENCE)?;
        }
        let shared = Arc::new((producer, events.to_vec()));
        let own = Arc::clone(&shared);
        let name = name.to_owned();
        let work = move || {
            let (producer, events) = &*own;
            for event in events {
                let record = BaseRecord::to(&name).headers(build_headers(event));
                let mut record =
                    record.key(event.key().as_str().as_bytes()).payload(event.payload().as_ref());
                while let Err((error, back)) = producer.send(record) {
                    let full = KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull);
                    ensure!(error == full, "a record was not taken: {error}");
                    std::thread::sleep(QUEUE_POLL);
                    record = back;
                }
            }
            // `flush` would notice the last confirmation up to 100 ms late.
            let confirmed = || producer.context().confirmed.load(Ordering::Relaxed);
            let wait = Wait::new("all records are confirmed", PATIENCE).every(QUEUE_POLL);
            wait.until(|| anyhow::Ok(confirmed() >= events.len() as u64))
        };
        measure_cost(async { tokio::task::spawn_blocking(work).await.context("send")? }).await
    }

    async fn end(&self, name: &str) -> Result<u64> {
        let brokers = self.server.address().to_string();
        let topic = name.to_owned();
        let counted = tokio::task::spawn_blocking(move || {
            let records = Reader::new(&brokers, Isolation::Committed, PATIENCE)?.read_topic(&topic);
            records.map(|records| records.len() as u64)
        });
        let held = counted.await.context("count")??;
        self.server.admin().delete_topic(name)?;
        Ok(held)
    }
}

fn build_headers(event: &Event) -> OwnedHeaders {
    let id = event.id().to_string();
    let mut headers = OwnedHeaders::new();
    for (key, value) in [
        ("postrider-id", id.as_str()),
        ("postrider-topic", event.topic().as_str()),
        ("postrider-type", event.event_type().as_str()),
        ("postrider-time", &format_rfc3339(APPENDED_AT)),
        ("content-type", event.content_type().as_str()),
    ] {
        headers = headers.insert(Header { key, value: Some(value) });
    }
    headers
}
