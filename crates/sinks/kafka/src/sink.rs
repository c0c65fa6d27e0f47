//! The sink's state, and the records that it builds.

use std::collections::HashSet;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::{Error, Record, Result, Unroutable};
use postrider_encoding::{Composer, Template};
use postrider_transport::SharedConnection;
use tokio::time::Instant;

use crate::config::{KafkaConfig, RecordTime};
use crate::connect::{OutgoingRecord, Producer, run_blocking};
use crate::encode::{
    Encoded, RenderedTopic, TopicErrors, build_composer, build_headers, check_topic,
    find_topic_problem, is_tombstone,
};
use crate::fence::Fence;
use crate::login::Login;
use crate::missing::MissingTopics;

/// How much longer than its `timeout` the sink waits for a delivery report. The client checks only
/// once a second for expired records.
pub(crate) const REPORT_GRACE: Duration = Duration::from_secs(5);

/// Publishes each event to a Kafka topic and waits until every in-sync replica has it.
///
/// # Ordering
/// The sink takes any number of a key's events in a call. Each partition of the outbox has a
/// transactional producer, which fences those of earlier relays. Without transactions, a key's
/// events go one after the other, and a request that is delayed across a restart can arrive late.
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
    pub(crate) unroutable: Unroutable,
    pub(crate) missing: MissingTopics,
    pub(crate) accept: Vec<String>,
    /// The accepted risks that the log has named.
    pub(crate) logged_risks: Mutex<HashSet<String>>,
    pub(crate) timeout: Duration,
    /// The producer that checks the topics. Without transactions, it also sends all events.
    pub(crate) main: Arc<SharedConnection<Producer>>,
    /// Held while a topic's size limit is fetched, so that one such request runs at a time.
    pub(crate) size_limit_lock: tokio::sync::Mutex<()>,
    /// `None` without transactions.
    pub(crate) fence: Option<Fence>,
}

impl Kafka {
    /// Creates the sink without connecting.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) for impossible or unsafe
    /// settings, naming the key.
    pub fn new(config: &KafkaConfig) -> Result<Self> {
        Self::for_route(config, None, |_| ())
    }

    /// Like [`Self::new`], for one of several routes. `replace` may put another sink's login in
    /// place of its own.
    pub(crate) fn for_route(
        config: &KafkaConfig,
        route: Option<&str>,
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
            fence: Fence::new(&login, config, route),
            login,
            topic,
            notes_topic,
            composer: build_composer(config)?,
            #[cfg(feature = "schema-registry")]
            registry: crate::registry::Registry::new(config)?,
            record_time: config.record_time,
            unroutable: config.unroutable,
            missing: MissingTopics::default(),
            accept: config.accept.clone(),
            logged_risks: Mutex::default(),
            timeout: config.timeout,
            main: Arc::new(SharedConnection::new("Kafka", Producer::is_up)),
            size_limit_lock: tokio::sync::Mutex::new(()),
        })
    }

    /// Returns the main producer, and creates a new one if none is up.
    pub(crate) async fn ensure_producer(&self) -> Result<Arc<Producer>> {
        if let Some(tokens) = &self.login.tokens {
            tokens.ensure_token(self.login.connect_timeout()).await?;
        }
        let open = || {
            let login = Arc::clone(&self.login);
            run_blocking(move || Producer::open(&login, None))
        };
        let producer = self.main.get(open).await?;
        if !producer.needs_new_credentials(&self.login) {
            return Ok(producer);
        }
        producer.retire();
        self.main.get(open).await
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
