//! The sink's state: its producers, its checks of topics, and the records that it builds.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use postrider_core::{Error, Record, Result, Unroutable};
use postrider_encoding::{Composer, Template};
use postrider_transport::SharedConnection;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::config::{KafkaConfig, RecordTime};
use crate::connect::{OutgoingRecord, Producer};
use crate::encode::{
    Encoded, RenderedTopic, TopicErrors, build_composer, build_headers, check_topic,
    find_topic_problem, is_tombstone, list_topics,
};
use crate::error::{delivery_error, throttle_error, unroutable_error};
use crate::gapless::Gapless;
use crate::inspect::{TopicStatus, fetch_topic_status};
use crate::login::{BatchMode, Login};
use crate::missing::MissingTopics;
use crate::transact::{PreparedEvent, Transactions};

/// How many topics are checked at the same time.
const CONCURRENT_CHECKS: usize = 16;
/// How long to wait before enqueuing again when the client's queue is full.
pub(crate) const QUEUE_POLL: Duration = Duration::from_millis(5);
/// How much longer than its `timeout` the sink waits for a delivery report. The client checks only
/// once a second for expired records.
pub(crate) const REPORT_GRACE: Duration = Duration::from_secs(5);

/// Publishes each event to a Kafka topic and waits until every in-sync replica has it.
///
/// # Ordering
/// The sink takes any number of a key's events in a call (`Chain::InTurn`). It sends them one after
/// the other, or many together where the broker's sequence numbers keep their order. With
/// transactions it sends all together (`Chain::Many`).
/// # Cancellation
/// After a dropped `publish` or a timeout, it is unknown whether the topic has the event. The event
/// is sent again with the same `postrider-id`. Records that the client has not sent are purged.
pub struct Kafka {
    pub(crate) login: Arc<Login>,
    pub(crate) topic: Template,
    /// The transactions topic. No event may go there, even if this sink has no transactions,
    /// because another sink may record its committed event ids there.
    pub(crate) notes_topic: String,
    composer: Composer,
    #[cfg(feature = "schema-registry")]
    pub(crate) registry: Option<Arc<crate::registry::Registry>>,
    record_time: RecordTime,
    unroutable: Unroutable,
    missing: MissingTopics,
    pub(crate) timeout: Duration,
    pub(crate) main: Arc<SharedConnection<Producer>>,
    /// The single-record producer, which resends events that were refused in a batch with others.
    pub(crate) single: SharedConnection<Producer>,
    /// The producer that sends many events of one key together, without a round trip for each.
    pub(crate) gapless: Gapless,
    /// Held while a topic's size limit is fetched, so that one such request runs at a time.
    pub(crate) size_limit_lock: Mutex<()>,
    pub(crate) transactions: Option<Arc<Transactions>>,
}

impl Kafka {
    /// Creates the sink without connecting.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) for impossible or unsafe
    /// settings, naming the key.
    pub fn new(config: &KafkaConfig) -> Result<Self> {
        Self::with_login(config, |_| ())
    }

    /// Like [`Self::new`], but `replace` may put another sink's login in place of its own.
    pub(crate) fn with_login(
        config: &KafkaConfig,
        replace: impl FnOnce(&mut Arc<Login>),
    ) -> Result<Self> {
        let refused = |why: &str| Error::for_setting("topic", why);
        let template_error =
            |error: Error| refused(error.problem()).with_remedy(error.remedy().unwrap_or_default());
        let topic = Template::parse(&config.topic).map_err(template_error)?;
        let notes_topic = config.transactions_topic.clone();
        if let Some(why) = topic.constant().and_then(|it| find_topic_problem(it, &notes_topic)) {
            return Err(refused(&why));
        }
        let mut login = Arc::new(Login::new(config)?);
        replace(&mut login);
        Ok(Self {
            transactions: Transactions::new(&login, config).map(Arc::new),
            gapless: Gapless::new(&login),
            login,
            topic,
            notes_topic,
            composer: build_composer(config)?,
            #[cfg(feature = "schema-registry")]
            registry: crate::registry::Registry::new(config)?,
            record_time: config.record_time,
            unroutable: config.unroutable,
            missing: MissingTopics::default(),
            timeout: config.timeout,
            main: Arc::new(SharedConnection::new("Kafka", Producer::is_up)),
            single: SharedConnection::new("Kafka", Producer::is_up),
            size_limit_lock: Mutex::new(()),
        })
    }

    /// Returns the producer, and creates a new one if none is up.
    pub(crate) async fn ensure_producer(&self, batches: BatchMode) -> Result<Arc<Producer>> {
        if let Some(tokens) = &self.login.tokens {
            tokens.ensure_token(self.login.connect_timeout()).await?;
        }
        let shared = if batches == BatchMode::Single { &self.single } else { &self.main };
        let open = || Producer::start(&self.login, batches);
        let producer = shared.get(open).await?;
        if !producer.needs_new_credentials(&self.login) {
            return Ok(producer);
        }
        producer.retire();
        shared.get(open).await
    }

    /// Checks the topics that are not yet known to accept events, and returns their errors.
    ///
    /// # Errors
    /// `Transient` if no broker answers.
    pub(crate) async fn check_topics(
        &self,
        producer: &Arc<Producer>,
        topics: &[RenderedTopic],
    ) -> Result<TopicErrors> {
        let mut names = list_topics(topics);
        names.retain(|name| !producer.is_known_topic(name));
        let mut topic_errors = HashMap::new();
        for names in names.chunks(CONCURRENT_CHECKS) {
            let checks =
                names.iter().map(|name| fetch_topic_status(producer, &self.login, Some(name)));
            for (name, found) in names.iter().zip(join_all(checks).await) {
                if let Some(error) = self.topic_error(producer, name, &found?) {
                    topic_errors.insert((*name).clone(), error);
                }
            }
        }
        Ok(topic_errors)
    }

    /// Like [`Self::check_topics`], but includes the transactions topic.
    pub(crate) async fn check_all_topics(
        &self,
        producer: &Arc<Producer>,
        topics: &[RenderedTopic],
    ) -> Result<TopicErrors> {
        if let Some(transactions) = &self.transactions {
            let own = [Ok(transactions.topic.as_str().into())];
            if let Some(error) = self.check_topics(producer, &own).await?.into_values().next() {
                return Err(throttle_error(&error));
            }
        }
        self.check_topics(producer, topics).await
    }

    /// Returns the error that a topic's status means for its events, if any.
    pub(crate) fn topic_error(
        &self,
        producer: &Producer,
        topic: &str,
        found: &TopicStatus,
    ) -> Option<Error> {
        match found {
            TopicStatus::Exists => {
                self.missing.record_exists(topic);
                None
            }
            TopicStatus::Missing => {
                let is_settled = self.missing.record_missing(topic, Instant::now().into_std());
                let how = if is_settled { self.unroutable } else { Unroutable::Retry };
                Some(unroutable_error(how, topic))
            }
            TopicStatus::Refused(code) => Some(delivery_error(*code, topic, producer.health())),
        }
    }

    /// Encodes the events of a call. An event that cannot be sent gets `None`, and its entry in
    /// `topics` or `errors` says why.
    #[cfg_attr(
        not(feature = "schema-registry"),
        expect(unused_variables, reason = "only a registry needs the topic and time")
    )]
    pub(crate) async fn encode_all<'a>(
        &'a self,
        records: &'a [Record],
        topics: &mut [RenderedTopic],
        errors: &TopicErrors,
        until: Instant,
    ) -> Vec<Option<Encoded<'a>>> {
        #[cfg(feature = "schema-registry")]
        let mut framer = self.registry.as_ref().map(|registry| registry.begin(until));
        let mut all = Vec::with_capacity(records.len());
        for (record, topic) in records.iter().zip(topics) {
            let Ok(name) = check_topic(topic, errors) else {
                all.push(None);
                continue;
            };
            let encoded = self.composer.compose(record);
            let encoded = encoded.map(|composed| Encoded { key: None, composed });
            #[cfg(feature = "schema-registry")]
            let encoded = match (&mut framer, encoded) {
                (Some(framer), Ok(mut encoded)) => {
                    framer.frame(name, &record.event, &mut encoded).await.map(|()| encoded)
                }
                (_, encoded) => encoded,
            };
            all.push(encoded.map_err(|error| *topic = Err(error)).ok());
        }
        all
    }

    /// Builds the record for an event.
    pub(crate) fn build_record<'l>(
        &self,
        record: &'l Record,
        topic: &'l str,
        Encoded { key, composed }: &'l Encoded<'_>,
    ) -> OutgoingRecord<'l> {
        let message = &composed.message;
        OutgoingRecord {
            topic,
            partition: None,
            key: key.as_deref().unwrap_or(record.event.key().as_str().as_bytes()),
            value: (!is_tombstone(message)).then_some(&message.body),
            headers: build_headers(record, composed),
            time_ms: self.time_ms(record),
        }
    }

    /// Returns the record's timestamp, or `None` to use the time of sending.
    fn time_ms(&self, record: &Record) -> Option<i64> {
        match self.record_time {
            RecordTime::Sent => None,
            RecordTime::Appended => i64::try_from(record.appended_at.as_millis()).ok(),
        }
    }

    pub(crate) fn prepare_event(
        &self,
        record: &Record,
        topic: &RenderedTopic,
        errors: &TopicErrors,
        encoded: Option<&Encoded<'_>>,
    ) -> PreparedEvent {
        let composed = encoded.map(|encoded| &encoded.composed);
        let message = composed.map(|composed| &composed.message);
        PreparedEvent {
            id: record.event.id(),
            key: record.event.key().as_str().to_owned(),
            topic: check_topic(topic, errors).cloned(),
            framed_key: encoded.and_then(|encoded| encoded.key.clone()),
            headers: composed.map(|composed| build_headers(record, composed)).unwrap_or_default(),
            time_ms: self.time_ms(record),
            bytes: encoded.map_or(0, |encoded| estimate_bytes(record, encoded)),
            body: message.filter(|it| !is_tombstone(it)).map(|message| message.body.clone()),
        }
    }
}

/// Guards an event that was handed to the client. If it is dropped before the delivery report, it
/// stops the producer and purges its queue, so that the event is not sent later.
pub(crate) struct InFlightGuard {
    pub(crate) producer: Arc<Producer>,
    pub(crate) is_reported: bool,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        if !self.is_reported {
            self.producer.retire();
        }
    }
}

/// Estimates the size of an event's record in bytes.
pub(crate) fn estimate_bytes(record: &Record, encoded: &Encoded<'_>) -> usize {
    let message = &encoded.composed.message;
    let own = encoded.composed.headers.iter().map(|(name, value)| name.len() + value.len());
    let attributes = message.attributes.iter().map(|(name, value)| name.len() + value.len());
    record.event.key().as_str().len()
        + message.body.len()
        + own.chain(attributes).sum::<usize>()
        + record.event.topic().as_str().len()
        + record.event.event_type().as_str().len()
}

impl fmt::Debug for Kafka {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kafka({:?})", self.topic)
    }
}
