//! Implements `Sink` for Kafka.
//!
//! Invariant: a call returns one outcome for each record, in the records' order.

use async_trait::async_trait;
use futures_util::future::join_all;
use postrider_core::{Capabilities, Chain, Error, Level, Notice, Outcome, Publish, Result, Sink};
use postrider_transport::outcomes::fail_call;
use tokio::time::Instant;

use crate::call::Call;
use crate::codes;
use crate::connect::Producer;
use crate::encode::{RenderedTopic, render_topics};
use crate::error::start_error;
use crate::inspect;
use crate::login::BatchMode;
use crate::run::OpenRuns;
use crate::sink::Kafka;

/// The most events in one `publish` call: enough to hide a round trip and the linger at full rate.
const BATCH_RECORDS: usize = 1_024;
/// The most events in one transaction. One refused event aborts them all.
const TRANSACTION_RECORDS: usize = 512;
/// The most bytes in one `publish` call: a few batches of the client's default size.
const BATCH_BYTES: usize = 4 << 20;
/// How many `publish` calls one partition may have in flight without transactions.
const IN_FLIGHT: usize = 4;

impl Kafka {
    async fn examine_brokers(&self) -> Result<Vec<Notice>> {
        let producer = self.ensure_producer(BatchMode::Full).await?;
        if let Some(transactions) = &self.transactions {
            let name = &transactions.topic;
            let found =
                inspect::fetch_topic_status(&producer, &self.login, Some(name.as_str())).await?;
            if let Some(error) = self.topic_error(&producer, name, &found) {
                return Err(start_error(&error));
            }
            inspect::check_not_compacted(&self.login, name).await?;
        }
        let topic = self.topic.constant();
        let found = inspect::fetch_topic_status(&producer, &self.login, topic).await?;
        if let Some(error) = self.topic_error(&producer, topic.unwrap_or_default(), &found) {
            return Err(start_error(&error));
        }
        #[cfg(feature = "schema-registry")]
        if let Some(registry) = &self.registry {
            registry.check().await.map_err(|error| start_error(&error))?;
        }
        let mut notices = Vec::new();
        if self.transactions.is_none() && self.login.allows_runs() && !producer.is_apache_kafka() {
            notices.push(codes::KAFKA_PIPELINING.notice(
                "Kafka: by their cluster id the brokers are not Apache Kafka, so a busy key sends \
                 one event at a time",
            ));
        }
        if let Some(topic) = topic {
            notices.extend(inspect::examine_replicas(&producer, &self.login, topic).await);
        }
        Ok(notices)
    }
}

#[async_trait]
impl Sink for Kafka {
    fn capabilities(&self) -> Capabilities {
        let has_transactions = self.transactions.is_some();
        Capabilities {
            // Each topic has its own size limit.
            max_event_bytes: None,
            max_batch_records: if has_transactions { TRANSACTION_RECORDS } else { BATCH_RECORDS },
            max_batch_bytes: BATCH_BYTES,
            // A partition has at most one open transaction.
            max_in_flight: if has_transactions { 1 } else { IN_FLIGHT },
            chain: if has_transactions { Chain::Many } else { Chain::InTurn },
            dedup_window: None,
        }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let records = batch.records();
        if records.is_empty() {
            return Vec::new();
        }
        let until = Instant::now() + batch.sending_time();
        let producer = match self.ensure_producer(BatchMode::Full).await {
            Ok(producer) => producer,
            Err(error) => return fail_call(records, &error),
        };
        let mut topics = render_topics(&self.topic, records, &self.notes_topic);
        let topic_errors = match self.check_all_topics(&producer, &topics).await {
            Ok(topic_errors) => topic_errors,
            Err(error) => return fail_call(records, &error),
        };
        // A slow schema registry gets half of the time, so that the other events are still sent.
        let encoding_until = Instant::now() + batch.sending_time() / 2;
        let encoded = self.encode_all(records, &mut topics, &topic_errors, encoding_until).await;
        if let Some(transactions) = &self.transactions {
            let events = records.iter().zip(&topics).zip(&encoded);
            let events = events.map(|((record, topic), encoded)| {
                self.prepare_event(record, topic, &topic_errors, encoded.as_ref())
            });
            let sent = transactions.publish(batch.partition(), events.collect(), until).await;
            forget_failed(&producer, &transactions.topic, &topics, &sent);
            return sent;
        }
        // Pipelined events that are still in flight when the call returns (`OpenRuns`) are kept in
        // the partition's state. A caller without such state could not stop them later, so `own`
        // stops them when the call ends.
        let own = OpenRuns::default();
        let open_runs = batch.state().unwrap_or(&own);
        Call { sink: self, producer, records, topics, encoded, topic_errors, until, open_runs }
            .send()
            .await
    }

    /// Checks the brokers, and the topic if it is the same for all events. Publishes nothing.
    async fn check(&self) -> Result<()> {
        for notice in self.examine_brokers().await? {
            if notice.code.is_some_and(|code| code.level != Level::Note) {
                tracing::warn!(event = "kafka_weak_setting", code = notice.code_id(), "{notice}");
            }
        }
        Ok(())
    }

    /// Also looks for compacted topics, which can take too long for each start of a relay.
    async fn examine(&self) -> Result<Vec<Notice>> {
        let mut notices = self.examine_brokers().await?;
        if self.transactions.is_none() && self.login.allows_runs() {
            let producer = self.ensure_producer(BatchMode::Full).await?;
            notices.extend(inspect::examine_compaction(producer, &self.login, &self.topic).await);
        }
        Ok(notices)
    }

    /// Stops all producers. There is nothing to flush: each event was confirmed on its own.
    async fn close(&self) -> Result<()> {
        if let Some(transactions) = &self.transactions {
            transactions.close();
        }
        if let Some(tokens) = &self.login.tokens {
            tokens.close();
        }
        let producers = join_all([self.main.close(), self.single.close()]).await;
        for producer in producers.into_iter().chain([self.gapless.close()]).flatten() {
            let ended = tokio::task::spawn_blocking(move || producer.end()).await;
            ended.map_err(|error| Error::transient("close Kafka").with_source(error))?;
        }
        Ok(())
    }
}

/// Makes the next call check the topics of failed events, and the transactions topic, again.
fn forget_failed(producer: &Producer, notes: &str, topics: &[RenderedTopic], outcomes: &[Outcome]) {
    for (topic, outcome) in topics.iter().zip(outcomes) {
        if let (Ok(topic), Outcome::Failed(_)) = (topic, outcome) {
            producer.forget_topic(topic);
            producer.forget_topic(notes);
        }
    }
}
