//! Wraps one librdkafka producer: its callbacks, the topics that it knows, and its retirement.
//!
//! Invariant: a producer that the sink has given up (*retired*) takes no new event, and sends none
//! of its queued records later, because another producer may have sent newer events by then.
//! Requests that are already in flight get `PURGE_DELAY` for their responses, which is less than
//! the client's retry backoff.

use std::collections::HashMap;
use std::error::Error as StdError;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use postrider_core::{Error, Result};
use rdkafka::ClientConfig;
use rdkafka::client::{ClientContext, OAuthToken};
use rdkafka::config::{FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{DeliveryResult, Message, OwnedHeaders};
use rdkafka::producer::{
    BaseRecord, Producer as _, ProducerContext, PurgeConfig, ThreadedProducer,
};
use tokio::sync::oneshot;

use crate::bearer::{Bearer, TokenKeeper};
use crate::error::{correct_advice, create_error};
use crate::login::{BatchMode, Credentials, Login};
use crate::overrides::RETRY_BACKOFF_MS;
use crate::reports::{DeliveryReport, SendResult, Ticket};
use crate::results::ResultReceiver;

/// How long a producer's requests may still wait for their responses after `Producer::retire` has
/// stopped it. Then they are purged. The client retries none of them in this time: see
/// `RETRY_BACKOFF_MS`, less a fifth for jitter.
const PURGE_DELAY: Duration = Duration::from_millis(100);
const _: () = assert!(
    PURGE_DELAY.as_millis() * 5 < RETRY_BACKOFF_MS as u128 * 4,
    "nothing is sent again by then"
);
/// A word in a log text is hidden if it contains this many first characters of the OAuth token.
/// That also hides a token that was cut short, and the same issuer's earlier tokens.
const TOKEN_START_CHARS: usize = 10;
/// The most topics that a producer remembers as existing.
const MAX_KNOWN_TOPICS: usize = 4_096;
/// The offset in a delivery report if no broker has named one (`RD_KAFKA_OFFSET_INVALID`).
const NO_OFFSET: i64 = -1001;

/// Where a record's delivery report goes: to one waiting caller, or to a `ReportQueue` that
/// collects the reports of many records.
pub(crate) enum ReportTarget {
    Oneshot(oneshot::Sender<SendResult>),
    Queue(Ticket),
}

impl ReportTarget {
    fn reply(self, result: SendResult, partition: Option<i32>) {
        match self {
            // The caller may have stopped waiting.
            Self::Oneshot(target) => drop(target.send(result)),
            Self::Queue(mut ticket) => {
                ticket.report =
                    ticket.report.map(|own| DeliveryReport { result, partition, ..own });
            }
        }
    }
}

/// A record to hand to the client.
pub(crate) struct OutgoingRecord<'a> {
    pub(crate) topic: &'a str,
    /// `None` lets the client's partitioner choose by the key.
    pub(crate) partition: Option<i32>,
    pub(crate) key: &'a [u8],
    /// The record's value. `None` makes the record a tombstone.
    pub(crate) value: Option<&'a [u8]>,
    pub(crate) headers: OwnedHeaders,
    /// The record's timestamp in Unix milliseconds. `None` means the time of sending.
    pub(crate) time_ms: Option<i64>,
}

/// Receives the client's callbacks about connections and records.
#[derive(Default)]
pub(crate) struct ClientListener {
    health: Mutex<ClientHealth>,
    /// Whether `health` may hold an error. It saves each successful delivery report the lock.
    has_error: AtomicBool,
    bearer: Option<Bearer>,
}

#[derive(Default)]
struct ClientHealth {
    /// Whether no broker can be reached now.
    all_down: bool,
    /// The client's last error since a record was confirmed.
    text: Option<String>,
}

impl ClientListener {
    pub(crate) fn new(login: &Login) -> Self {
        Self { bearer: login.tokens.as_ref().map(TokenKeeper::create_bearer), ..Self::default() }
    }

    /// Returns whether the client cannot connect because it has not asked for its token yet.
    pub(crate) fn is_waiting_for_token(&self) -> bool {
        self.bearer.as_ref().is_some_and(|bearer| bearer.current().is_none())
    }

    /// Removes the token from a text of the client. A broker's refusal may repeat the token, and
    /// the library may have cut it short.
    fn hide_token(&self, text: &str) -> String {
        let Some(token) = self.bearer.as_ref().and_then(Bearer::current) else {
            return text.to_owned();
        };
        let start = String::from_iter(token.secret().expose().chars().take(TOKEN_START_CHARS));
        let hide = |word| if str::contains(word, &start) { "<secret>" } else { word };
        Vec::from_iter(text.split(' ').map(hide)).join(" ")
    }

    fn lock_health(&self) -> MutexGuard<'_, ClientHealth> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether all brokers are down, and the client's last error.
    pub(crate) fn read_health(&self) -> (bool, Option<String>) {
        let health = self.lock_health();
        (health.all_down, health.text.clone())
    }

    /// Forgets the client's errors, because a broker has answered.
    pub(crate) fn clear_errors(&self) {
        if self.has_error.load(Ordering::Acquire) {
            let mut health = self.lock_health();
            self.has_error.store(false, Ordering::Release);
            *health = ClientHealth::default();
        }
    }
}

impl ClientContext for ClientListener {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn StdError>> {
        Ok(self.bearer.as_ref().and_then(Bearer::hand_over).ok_or("there is no token yet")?)
    }

    /// Logs the client's message. It names brokers and their problems, never a record or a secret.
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        let message = self.hide_token(message);
        tracing::debug!(event = "kafka_client_log", "librdkafka {facility}: {message}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        let code = error.rdkafka_error_code();
        if let (Some(Code::Authentication), Some(bearer)) = (code, &self.bearer) {
            bearer.reject();
        }
        let mut health = self.lock_health();
        self.has_error.store(true, Ordering::Release);
        if code == Some(Code::AllBrokersDown) {
            health.all_down = true;
            // Keep the earlier error, because it says why the brokers are down.
            if health.text.is_some() {
                return;
            }
        }
        health.text = Some(correct_advice(self.hide_token(reason)));
    }
}

impl ProducerContext for ClientListener {
    type DeliveryOpaque = Box<ReportTarget>;

    fn delivery(&self, result: &DeliveryResult<'_>, target: Self::DeliveryOpaque) {
        let answer = match result {
            // The client confirms a failed request, without an offset, if the next one succeeds.
            // That is wrong if the broker had no state for this producer, and so accepted any
            // sequence number.
            Ok(record) if record.offset() == NO_OFFSET => Err(Code::Inconsistent),
            Ok(_) => {
                self.clear_errors();
                Ok(())
            }
            Err((error, _)) => Err(error.rdkafka_error_code().unwrap_or(Code::Unknown)),
        };
        let (Ok(record) | Err((_, record))) = result;
        target.reply(answer, Some(record.partition()).filter(|partition| *partition >= 0));
    }
}

/// What the last check of a topic found.
struct KnownTopic {
    /// Whether no event for the topic has failed since that check.
    is_current: bool,
    /// Whether each partition had a leader, and all its replicas in sync.
    is_healthy: bool,
}

/// One librdkafka producer, with what the sink has learned through it.
pub(crate) struct Producer {
    /// `None` only during `drop`.
    inner: Option<Arc<ThreadedProducer<ClientListener>>>,
    is_retired: AtomicBool,
    /// Held while several events of one key are enqueued together, so that a purge cannot remove
    /// the first of them and leave the later ones.
    enqueuing: Mutex<()>,
    pub(crate) mode: BatchMode,
    /// Whether the brokers are Apache Kafka, once one has answered.
    is_apache_kafka: OnceLock<bool>,
    topics: Mutex<HashMap<String, KnownTopic>>,
    /// The credentials that the producer was created with. `None` for a transactional producer,
    /// which is replaced after every failure anyway.
    credentials: Option<Arc<Credentials>>,
}

impl Producer {
    /// Creates a producer, which connects by itself. Blocks while it reads certificate files.
    ///
    /// # Errors
    /// `Transient`, because a certificate file may be being replaced.
    pub(crate) fn open(config: &ClientConfig, login: &Login) -> Result<Self> {
        let made = ThreadedProducer::from_config_and_context(config, ClientListener::new(login));
        let inner = Some(Arc::new(made.map_err(|error| create_error(&error))?));
        Ok(Self {
            inner,
            is_retired: AtomicBool::new(false),
            enqueuing: Mutex::default(),
            mode: BatchMode::Full,
            is_apache_kafka: OnceLock::new(),
            topics: Mutex::default(),
            credentials: None,
        })
    }

    /// Opens a producer without transactions, off the runtime's threads.
    pub(crate) async fn start(login: &Arc<Login>, mode: BatchMode) -> Result<Self> {
        let login = Arc::clone(login);
        let opened = tokio::task::spawn_blocking(move || {
            login.read_files()?;
            let credentials = login.load_credentials();
            let mut producer = Self::open(&login.producer_config(mode), &login)?;
            producer.mode = mode;
            producer.credentials = Some(credentials);
            Ok(producer)
        });
        opened.await.map_err(|error| Error::transient("connect to Kafka").with_source(error))?
    }

    /// Returns whether the producer reports connection errors and newer credentials exist. A
    /// producer reconnects by itself, but always with the password and certificates of its start.
    pub(crate) fn needs_new_credentials(&self, login: &Login) -> bool {
        let Some(own) = &self.credentials else { return false };
        let (_, last_error) = self.health();
        last_error.is_some() && !Arc::ptr_eq(own, &login.load_credentials())
    }

    /// Returns librdkafka's producer, for metadata requests and transactions.
    pub(crate) fn inner(&self) -> &ThreadedProducer<ClientListener> {
        self.inner.as_ref().expect("only its end takes it")
    }

    /// Returns whether events can be sent. This also detects a producer with a fatal error.
    pub(crate) fn is_up(&self) -> bool {
        self.retire_if_fatal();
        !self.is_retired()
    }

    /// Retires the producer if it had a fatal error.
    pub(crate) fn retire_if_fatal(&self) {
        if !self.is_retired() && self.fatal_code().is_some() {
            self.retire();
        }
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }

    /// Returns the description of the producer's fatal error, if it had one.
    pub(crate) fn fatal_reason(&self) -> Option<String> {
        let (code, text) = self.inner().client().fatal_error()?;
        Some(format!("{code:?}: {text}"))
    }

    /// Returns the code of the producer's fatal error, if it had one.
    pub(crate) fn fatal_code(&self) -> Option<Code> {
        self.inner().client().fatal_error().map(|(code, _)| code)
    }

    /// Stops accepting events, and purges those not yet sent. Events in flight get `PURGE_DELAY`
    /// for their delivery reports, and are then purged with an unknown outcome. So other calls that
    /// use this producer still get nearly all confirmations.
    pub(crate) fn retire(&self) {
        if self.mark_retired() {
            return;
        }
        self.purge_queue();
        // With `enable.gapless.guarantee`, a record that the broker refuses is a fatal error, and
        // the client retries nothing after it. So the requests in flight need no purge. Other keys'
        // events in them still get their delivery reports, and are not sent twice.
        if self.fatal_code() == Some(Code::GaplessGuarantee) {
            return;
        }
        let all = || PurgeConfig::default().queue().inflight().non_blocking();
        let Some(inner) = self.inner.clone() else { return };
        let later = thread::Builder::new().name("kafka end".to_owned()).spawn(move || {
            thread::sleep(PURGE_DELAY);
            inner.purge(all());
        });
        if later.is_err() {
            self.inner().purge(all());
        }
    }

    /// Marks the producer as retired, and returns whether it was retired already.
    fn mark_retired(&self) -> bool {
        let _no_run = self.delay_retirement();
        self.is_retired.swap(true, Ordering::AcqRel)
    }

    /// Keeps the producer from being retired while the guard lives. Returns `None` if it is retired
    /// already.
    pub(crate) fn delay_retirement(&self) -> Option<MutexGuard<'_, ()>> {
        let guard = self.enqueuing.lock().unwrap_or_else(PoisonError::into_inner);
        (!self.is_retired()).then_some(guard)
    }

    /// Fails the records that wait to be sent.
    pub(crate) fn purge_queue(&self) {
        self.inner().purge(PurgeConfig::default().queue().non_blocking());
    }

    /// Like [`Self::retire`], but returns only when nothing more is sent. Blocks briefly.
    pub(crate) fn end(&self) {
        self.mark_retired();
        self.inner().purge(PurgeConfig::default().queue().inflight());
    }

    /// Enqueues a record, and returns the receiver of its delivery report.
    ///
    /// # Errors
    /// The code with which the client refused to enqueue the record.
    pub(crate) fn send(&self, outgoing: OutgoingRecord<'_>) -> Result<ResultReceiver, Code> {
        let (sender, receiver) = oneshot::channel();
        self.enqueue(outgoing, ReportTarget::Oneshot(sender)).map(|()| receiver)
    }

    /// Enqueues a record whose delivery report goes to the ticket's queue.
    ///
    /// # Errors
    /// The code with which the client refused to enqueue the record. No report follows then.
    pub(crate) fn send_for(&self, outgoing: OutgoingRecord<'_>, ticket: Ticket) -> SendResult {
        self.enqueue(outgoing, ReportTarget::Queue(ticket))
    }

    fn enqueue(&self, outgoing: OutgoingRecord<'_>, target: ReportTarget) -> SendResult {
        let mut record = BaseRecord::with_opaque_to(outgoing.topic, Box::new(target))
            .key(outgoing.key)
            .headers(outgoing.headers);
        record.payload = outgoing.value;
        record.timestamp = outgoing.time_ms;
        record.partition = outgoing.partition;
        self.inner().send(record).map_err(|(error, mut back)| {
            // The client did not enqueue the record, so it must get no delivery report.
            if let ReportTarget::Queue(ticket) = &mut *back.delivery_opaque {
                ticket.report = None;
            }
            error.rdkafka_error_code().unwrap_or(Code::Unknown)
        })
    }

    /// Returns whether all brokers are down, and the client's last error.
    pub(crate) fn health(&self) -> (bool, Option<String>) {
        self.inner().client().context().read_health()
    }

    /// Records that a broker has answered. Returns whether this is the producer's first answer.
    pub(crate) fn mark_reachable(&self) -> bool {
        let client = self.inner().client();
        client.context().lock_health().all_down = false;
        let id = client.fetch_cluster_id(Duration::ZERO).unwrap_or_default();
        self.is_apache_kafka.set(is_apache_kafkas_id(&id)).is_ok()
    }

    /// Returns whether the brokers are known to be Apache Kafka. Several events of a key may be in
    /// flight together only then, because their order relies on how Apache Kafka checks sequence
    /// numbers.
    pub(crate) fn is_apache_kafka(&self) -> bool {
        self.is_apache_kafka.get() == Some(&true)
    }

    /// Returns whether the topic existed at the last check, and no event has failed since.
    pub(crate) fn is_known_topic(&self, topic: &str) -> bool {
        self.lock_topics().get(topic).is_some_and(|known| known.is_current)
    }

    pub(crate) fn is_healthy_topic(&self, topic: &str) -> bool {
        self.lock_topics().get(topic).is_some_and(|known| known.is_healthy)
    }

    /// Remembers that the topic exists.
    pub(crate) fn remember_topic(&self, topic: &str, is_healthy: bool) {
        let mut topics = self.lock_topics();
        if topics.len() >= MAX_KNOWN_TOPICS {
            topics.clear();
        }
        topics.insert(topic.to_owned(), KnownTopic { is_current: true, is_healthy });
    }

    /// Makes the next call check the topic again.
    pub(crate) fn forget_topic(&self, topic: &str) {
        if let Some(known) = self.lock_topics().get_mut(topic) {
            known.is_current = false;
        }
    }

    fn lock_topics(&self) -> MutexGuard<'_, HashMap<String, KnownTopic>> {
        self.topics.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether a cluster id has Apache Kafka's form: 16 bytes in base64. Other products have
/// ids of their own form.
fn is_apache_kafkas_id(id: &str) -> bool {
    id.len() == 22 && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

impl Drop for Producer {
    /// Drops librdkafka's producer on another thread, because dropping it waits for its threads.
    fn drop(&mut self) {
        self.retire();
        let inner = self.inner.take();
        // If no thread can be started, the producer is dropped on this thread.
        let _ = thread::Builder::new().name("kafka end".to_owned()).spawn(move || drop(inner));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reports::ReportQueue;
    use crate::wait::wait_for;

    #[test]
    fn a_record_that_the_client_refuses_is_not_answered_and_one_that_it_drops_is() {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", "127.0.0.1:1").set("queue.buffering.max.messages", "1");
        let login = Login::new(&crate::config::KafkaConfig::new("127.0.0.1:1")).expect("valid");
        let producer = Producer::open(&config, &login).expect("it connects later");
        let reports = Arc::new(ReportQueue::default());
        let outgoing = || OutgoingRecord {
            topic: "orders",
            partition: None,
            key: b"k",
            value: Some(b"{}"),
            headers: OwnedHeaders::new(),
            time_ms: None,
        };
        producer.send_for(outgoing(), reports.issue_ticket(0)).expect("there is a place");
        let refused = producer.send_for(outgoing(), reports.issue_ticket(1));
        assert_eq!(refused, Err(Code::QueueFull));
        assert!(reports.take_all().is_empty(), "who was refused may try again");
        drop(producer);
        wait_for(Duration::from_secs(60), reports.wait()).expect("a result");
        assert!(matches!(reports.take_all()[..], [DeliveryReport { result: Err(_), .. }]));
    }
}
