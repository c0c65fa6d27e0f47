//! Apache Kafka as the end of a route.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use postrider_core::Sink;
use postrider_servers::kafka::{Kafka, Options};
use postrider_sink_kafka::KafkaConfig;
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;
use rdkafka::message::{BorrowedMessage, Headers, Message};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use tokio::task::JoinSet;

use super::destination::{Arrivals, Destination, PATIENCE, extract_id};

const PARTITIONS: i32 = 4;
/// How long one poll of Kafka waits.
const POLL: Duration = Duration::from_millis(100);

/// Apache Kafka, as a single node.
pub(crate) struct KafkaDestination {
    server: Kafka,
    counter: Arc<BaseConsumer>,
}

impl KafkaDestination {
    pub(crate) fn start() -> Result<Self> {
        let server = Kafka::launch(&Options { benchmark: true, ..Options::default() })?;
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", server.address().to_string()).set("group.id", "count");
        Ok(Self { counter: Arc::new(config.create()?), server })
    }

    fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// Returns a consumer at the beginning of all partitions.
    fn open_reader(&self, topic: &str, reports_ends: bool) -> Result<BaseConsumer> {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.address().to_string()).set("group.id", "read");
        // By default a consumer with a full queue pauses for a second.
        config.set("enable.auto.commit", "false").set("fetch.queue.backoff.ms", "10");
        config.set("enable.partition.eof", reports_ends.to_string());
        let reader: BaseConsumer = config.create()?;
        let mut all = TopicPartitionList::new();
        for partition in 0..PARTITIONS {
            all.add_partition_offset(topic, partition, Offset::Beginning)?;
        }
        reader.assign(&all)?;
        Ok(reader)
    }
}

#[async_trait]
impl Destination for KafkaDestination {
    fn url(&self, name: &str) -> String {
        format!("kafka://{}/{name}", self.address())
    }

    async fn make(&self, name: &str) -> Result<()> {
        Ok(self.server.admin().create_topic(name, PARTITIONS, &[])?)
    }

    async fn count_messages(&self, name: &str) -> Result<u64> {
        let reader = self.open_reader(name, true)?;
        let counted = tokio::task::spawn_blocking(move || {
            let (mut messages, mut ended) = (0, HashSet::new());
            while (0..PARTITIONS).any(|partition| !ended.contains(&partition)) {
                match reader.poll(PATIENCE).context("the topic's end did not come")? {
                    Err(KafkaError::PartitionEOF(partition)) => ended.extend([partition]),
                    record => messages += record.map(|_| 1)?,
                }
            }
            anyhow::Ok(messages)
        });
        counted.await.context("count")?
    }

    /// The end of each transaction takes an offset too.
    fn settling_time(&self) -> Duration {
        Duration::from_millis(500)
    }

    /// Counts the committed offsets.
    async fn measure_progress(&self, name: &str) -> Result<u64> {
        let reader = Arc::clone(&self.counter);
        let topic = name.to_owned();
        let counted = tokio::task::spawn_blocking(move || {
            (0..PARTITIONS).try_fold(0, |sum, partition| {
                let (first, end) = reader.fetch_watermarks(&topic, partition, PATIENCE)?;
                anyhow::Ok(sum + u64::try_from(end - first)?)
            })
        });
        counted.await.context("count")?
    }

    async fn read_ids(&self, name: &str, messages: u64) -> Result<Vec<String>> {
        let reader = self.open_reader(name, false)?;
        let read = tokio::task::spawn_blocking(move || {
            let mut ids = Vec::new();
            let give_up = Instant::now() + PATIENCE;
            while (ids.len() as u64) < messages {
                ensure!(Instant::now() < give_up, "{} of {messages} messages came", ids.len());
                let Some(record) = reader.poll(POLL) else { continue };
                ids.push(find_kafka_id(&record?)?);
            }
            anyhow::Ok(ids)
        });
        read.await.context("read")?
    }

    async fn listen(&self, name: &str, arrivals: Arrivals) -> Result<JoinSet<Result<()>>> {
        let reader = self.open_reader(name, false)?;
        let mut task = JoinSet::new();
        task.spawn_blocking(move || {
            while !arrivals.is_closed() {
                // The client recovers from its errors. An event that never comes fails the run.
                let Some(Ok(record)) = reader.poll(POLL) else { continue };
                arrivals.send((find_kafka_id(&record)?, Instant::now()))?;
            }
            Ok(())
        });
        Ok(task)
    }

    async fn remove(&self, name: &str) -> Result<()> {
        Ok(self.server.admin().delete_topic(name)?)
    }
}

pub(super) fn build_sink(address: &str, name: &str) -> Result<Arc<dyn Sink>> {
    Ok(Arc::new(postrider_sink_kafka::Kafka::new(&KafkaConfig::new(address).topic(name))?))
}

fn find_kafka_id(record: &BorrowedMessage<'_>) -> Result<String> {
    let mut headers = record.headers().into_iter().flat_map(Headers::iter);
    let header = headers.find(|header| ["postrider-id", "id"].contains(&header.key));
    let header = header.and_then(|header| header.value).map(str::from_utf8).transpose()?;
    extract_id(header, record.payload().unwrap_or_default())
}
