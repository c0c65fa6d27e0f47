//! Implements `Sink` for Kafka.
//!
//! Invariant: a call returns one outcome for each record, in the records' order.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::{Capabilities, Chain, Error, Notice, Outcome, Publish, Result, Sink};
use postrider_transport::outcomes::fail_call;
use tokio::time::Instant;

use crate::call::Call;
use crate::connect::{Producer, run_blocking};
use crate::encode::{RenderedTopic, TopicErrors, check_topic, list_topics, render_topics};
use crate::error::{start_error, throttle_error};
use crate::inspect;
use crate::sink::{Kafka, estimate_bytes};
use crate::waves::Waves;

/// The most events in one `publish` call without transactions: enough to hide a round trip at full
/// rate.
const BATCH_RECORDS: usize = 1_024;
/// The most bytes in such a call: a few batches of the client's default size.
const BATCH_BYTES: usize = 4 << 20;
/// The most events in a call with transactions. A partition has only one call at a time, and each
/// call also waits for its commit, so small calls leave the brokers idle.
const TRANSACTION_RECORDS: usize = 4_096;
/// The most bytes in such a call. The relay counts `Event::OVERHEAD_BYTES` for each event, so this
/// also limits a call of small events. Twice as much is hardly faster, and takes 10 MiB more.
const TRANSACTION_BYTES: usize = 8 << 20;
/// How many `publish` calls one partition may have in flight without transactions.
const IN_FLIGHT: usize = 4;

impl Kafka {
    /// Returns the transactions topic, if this sink writes to it.
    fn find_notes_topic(&self) -> Option<&str> {
        Some(&self.fence.as_ref()?.notes.as_ref()?.topic)
    }

    /// Returns the errors of those topics of a call that take no events now.
    ///
    /// # Errors
    /// If no broker answers, or the transactions topic takes no records.
    async fn check_call(
        &self,
        producer: &Arc<Producer>,
        topics: &[RenderedTopic],
    ) -> Result<TopicErrors> {
        let notes = self.find_notes_topic();
        let names = list_topics(topics).into_iter().map(|name| &**name).chain(notes);
        let errors = self.check_topics(producer, names.collect()).await?;
        match notes.and_then(|notes| errors.get(notes)) {
            Some(error) if error.is_unsafe_destination() => Err(error.clone()),
            Some(error) => Err(throttle_error(error)),
            None => Ok(errors),
        }
    }
}

#[async_trait]
impl Sink for Kafka {
    fn capabilities(&self) -> Capabilities {
        let has_transactions = self.fence.is_some();
        Capabilities {
            // Each topic has its own size limit.
            max_event_bytes: None,
            max_batch_records: if has_transactions { TRANSACTION_RECORDS } else { BATCH_RECORDS },
            max_batch_bytes: if has_transactions { TRANSACTION_BYTES } else { BATCH_BYTES },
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
        let main = match self.ensure_producer().await {
            Ok(producer) => producer,
            Err(error) => return fail_call(records, &error),
        };
        let mut topics = render_topics(&self.topic, records, &self.notes_topic);
        let topic_errors = match self.check_call(&main, &topics).await {
            Ok(topic_errors) => topic_errors,
            Err(error) => return fail_call(records, &error),
        };
        // A slow schema registry gets half of the time, so that the other events are still sent.
        let encoding_until = Instant::now() + batch.sending_time() / 2;
        let encoded = self.encode_all(records, &mut topics, &topic_errors, encoding_until).await;
        let events = records.iter().zip(&topics).zip(&encoded);
        let waves = Waves::new(events.map(|((record, topic), encoded)| {
            let bytes = encoded.as_ref().map_or(0, |encoded| estimate_bytes(record, encoded));
            (record.event.key(), check_topic(topic, &topic_errors).map(|topic| (&**topic, bytes)))
        }));
        let mut call = Call { sink: self, main, records, encoded: &encoded, waves, until };
        let sent = match &self.fence {
            Some(fence) => call.send_in_transactions(fence, batch).await,
            None => call.send_in_turn().await,
        };
        if let (Err(_), Some(notes)) = (&sent, self.find_notes_topic()) {
            call.main.topics.expire(notes);
        }
        let is_late = || Error::throttled("the call ran out of time before the event was stored");
        call.waves.finish(&sent.err().unwrap_or_else(is_late))
    }

    /// Checks the brokers, and the topic if it is the same for all events. Publishes nothing.
    async fn check(&self) -> Result<()> {
        self.judge(self.examine().await?)
    }

    async fn examine(&self) -> Result<Vec<Notice>> {
        let producer = self.ensure_producer().await?;
        let notes = self.find_notes_topic();
        let names = Vec::from_iter(notes.into_iter().chain(self.topic.constant()));
        if names.is_empty() {
            inspect::fetch_topic_status(&producer, &self.login, None).await?;
        }
        let topics = self.examine_topics(&producer, &names).await?;
        // Even with a missing topic, `init` must learn that the brokers have no transactions.
        if let Some(fence) = &self.fence {
            let check = || fence.check(names.first().copied());
            producer.has_transactions.get_or_try_init(check).await?;
        }
        let mut risks = Vec::new();
        for topic in topics {
            risks.extend(topic.map_err(|error| start_error(&error))?.risk);
        }
        if let Some(notes) = notes {
            inspect::check_not_compacted(&self.login, notes).await?;
        }
        #[cfg(feature = "schema-registry")]
        if let Some(registry) = &self.registry {
            registry.check().await.map_err(|error| start_error(&error))?;
        }
        Ok(risks)
    }

    /// Stops all producers. There is nothing to flush: each event was confirmed on its own.
    async fn close(&self) -> Result<()> {
        if let Some(fence) = &self.fence {
            fence.close();
        }
        if let Some(tokens) = &self.login.tokens {
            tokens.close();
        }
        let Some(producer) = self.main.close().await else { return Ok(()) };
        run_blocking(move || {
            producer.end();
            Ok(())
        })
        .await
    }
}
