//! Wraps one librdkafka producer: its callbacks, its thread, and its retirement.
//!
//! Invariant: a producer that the sink has given up (*retired*) takes no new event, and sends none
//! of its queued records later, because another producer may have sent newer events by then.
//! Requests that are already in flight get `PURGE_DELAY` for their responses, which is less than
//! the client's retry backoff.

use std::error::Error as StdError;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use postrider_core::{Error, Result};
use rdkafka::client::{ClientContext, OAuthToken};
use rdkafka::config::{FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{DeliveryResult, Message, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _, ProducerContext, PurgeConfig};
use tokio::sync::{OnceCell, RwLock, SemaphorePermit};

use crate::bearer::{Bearer, TokenKeeper};
use crate::error::{correct_advice, create_error};
use crate::login::{Credentials, Login};
use crate::overrides::RETRY_BACKOFF_MS;
use crate::reports::{SendResult, Ticket};
use crate::steps::ABORT_TIME;
use crate::topics::KnownTopics;

/// How long a producer's requests may still wait for their responses after `Producer::retire` has
/// stopped it. Then they are purged. The client retries none of them in this time: see
/// `RETRY_BACKOFF_MS`, less a fifth for jitter.
const PURGE_DELAY: Duration = Duration::from_millis(100);
const _: () = assert!(
    PURGE_DELAY.as_millis() * 5 < RETRY_BACKOFF_MS as u128 * 4,
    "nothing is sent again by then"
);
/// How long one poll for the client's callbacks lasts. The library waits for whole milliseconds and
/// spins for the rest, so this is just above a whole number of them.
const POLL_TIME: Duration = Duration::from_micros(200_020);
/// The offset in a delivery report if no broker has named one (`RD_KAFKA_OFFSET_INVALID`).
const NO_OFFSET: i64 = -1001;

/// Runs work that blocks, off the runtime's threads.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let ended = tokio::task::spawn_blocking(work).await;
    ended.map_err(|error| Error::transient("call the Kafka client").with_source(error))?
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

    fn hide_tokens(&self, text: &str) -> String {
        self.bearer.as_ref().map_or_else(|| text.to_owned(), |bearer| bearer.hide_tokens(text))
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
        let message = self.hide_tokens(message);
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
        health.text = Some(correct_advice(self.hide_tokens(reason)));
    }
}

impl ProducerContext for ClientListener {
    type DeliveryOpaque = Box<Ticket>;

    fn delivery(&self, result: &DeliveryResult<'_>, mut ticket: Self::DeliveryOpaque) {
        ticket.result = match result {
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
    }
}

/// One librdkafka producer, with what the sink has learned through it.
pub(crate) struct Producer {
    inner: Arc<BaseProducer<ClientListener>>,
    is_transactional: bool,
    is_retired: AtomicBool,
    /// Whether a broker has answered.
    was_reachable: AtomicBool,
    /// Held for writing while a record must have its request to itself, and for reading while
    /// other records are in flight.
    pub(crate) turns: RwLock<()>,
    pub(crate) topics: KnownTopics,
    /// Set once a check has shown that the brokers and the login allow transactions.
    pub(crate) has_transactions: OnceCell<()>,
    /// The credentials that the producer was created with.
    credentials: Arc<Credentials>,
}

impl Producer {
    /// Creates a producer, which connects by itself. Blocks while it reads certificate files. A
    /// transactional producer has an id, and a permit that it keeps until its threads have ended.
    ///
    /// # Errors
    /// `Transient`, because a certificate file may be being replaced.
    pub(crate) fn open(
        login: &Login,
        transactional: Option<(&str, SemaphorePermit<'static>)>,
    ) -> Result<Self> {
        login.read_files()?;
        let credentials = login.load_credentials();
        let (id, permit) = transactional.unzip();
        let config = id.map_or_else(|| login.main_config(), |id| login.transactional_config(id));
        let made = BaseProducer::from_config_and_context(&config, ClientListener::new(login));
        let inner = Arc::new(made.map_err(|error| create_error(&error))?);
        let polled = Arc::clone(&inner);
        let thread = thread::Builder::new().name("kafka poll".to_owned());
        let started = thread.spawn(move || poll_until_dropped(polled, permit));
        started.map_err(|error| Error::transient("start a thread for Kafka").with_source(error))?;
        Ok(Self {
            inner,
            is_transactional: id.is_some(),
            is_retired: AtomicBool::new(false),
            was_reachable: AtomicBool::new(false),
            turns: RwLock::default(),
            topics: KnownTopics::default(),
            has_transactions: OnceCell::new(),
            credentials,
        })
    }

    /// Returns whether the producer reports connection errors and newer credentials exist. A
    /// producer reconnects by itself, but always with the password and certificates of its start.
    pub(crate) fn needs_new_credentials(&self, login: &Login) -> bool {
        let (_, last_error) = self.health();
        last_error.is_some() && !Arc::ptr_eq(&self.credentials, &login.load_credentials())
    }

    /// Returns librdkafka's producer, for metadata requests and transactions.
    pub(crate) fn inner(&self) -> &BaseProducer<ClientListener> {
        &self.inner
    }

    pub(crate) fn is_transactional(&self) -> bool {
        self.is_transactional
    }

    /// Returns whether events can be sent. This also detects a producer with a fatal error.
    pub(crate) fn is_up(&self) -> bool {
        if self.fatal_code().is_some() {
            self.retire();
        }
        !self.is_retired.load(Ordering::Acquire)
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
        if self.is_retired.swap(true, Ordering::AcqRel) {
            return;
        }
        self.purge_queue();
        // A transactional producer will be fenced. It must see its answers before it aborts.
        if self.is_transactional {
            return;
        }
        let all = || PurgeConfig::default().queue().inflight().non_blocking();
        let inner = Arc::clone(&self.inner);
        let later = thread::Builder::new().name("kafka end".to_owned()).spawn(move || {
            thread::sleep(PURGE_DELAY);
            inner.purge(all());
        });
        if later.is_err() {
            self.inner.purge(all());
        }
    }

    /// Fails the records that wait to be sent.
    pub(crate) fn purge_queue(&self) {
        self.inner.purge(PurgeConfig::default().queue().non_blocking());
    }

    /// Like [`Self::retire`], but returns only when nothing more is sent. Blocks briefly.
    pub(crate) fn end(&self) {
        self.is_retired.store(true, Ordering::Release);
        self.inner.purge(PurgeConfig::default().queue().inflight());
    }

    /// Enqueues a record, whose delivery report goes to the ticket.
    ///
    /// # Errors
    /// The code with which the client refused to enqueue the record. No report follows then.
    pub(crate) fn send(&self, outgoing: OutgoingRecord<'_>, ticket: Ticket) -> SendResult {
        // Another call may have retired the main producer, and purged its queue already.
        if self.is_retired.load(Ordering::Acquire) {
            return Err(ticket.cancel(Code::PurgeQueue));
        }
        let mut record = BaseRecord::with_opaque_to(outgoing.topic, Box::new(ticket))
            .key(outgoing.key)
            .headers(outgoing.headers);
        record.payload = outgoing.value;
        record.timestamp = outgoing.time_ms;
        record.partition = outgoing.partition;
        self.inner.send(record).map_err(|(error, back)| {
            back.delivery_opaque.cancel(error.rdkafka_error_code().unwrap_or(Code::Unknown))
        })
    }

    /// Returns whether all brokers are down, and the client's last error.
    pub(crate) fn health(&self) -> (bool, Option<String>) {
        self.inner().client().context().read_health()
    }

    /// Records that a broker has answered. Returns whether this is the producer's first answer.
    pub(crate) fn mark_reachable(&self) -> bool {
        self.inner.client().context().lock_health().all_down = false;
        !self.was_reachable.swap(true, Ordering::AcqRel)
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.retire();
    }
}

/// Runs the client's callbacks until nobody else has the client, and then ends it, which blocks.
fn poll_until_dropped(
    client: Arc<BaseProducer<ClientListener>>,
    permit: Option<SemaphorePermit<'static>>,
) {
    while Arc::strong_count(&client) > 1 {
        client.poll(POLL_TIME);
    }
    // `read_committed` consumers wait for the end of a transaction that a dropped call left open.
    if permit.is_some() && client.flush(ABORT_TIME).is_ok() {
        let _ = client.abort_transaction(ABORT_TIME);
    }
    drop(client);
    drop(permit);
}

#[cfg(test)]
mod tests {
    use postrider_core::Secret;

    use super::*;
    use crate::config::KafkaConfig;
    use crate::reports::Reports;
    use crate::wait::wait_for;

    #[test]
    fn a_record_that_the_client_refuses_is_not_answered_and_one_that_it_drops_is() {
        let mut config = KafkaConfig::new("127.0.0.1:1").transactions(false);
        config.librdkafka.insert("queue.buffering.max.messages".into(), Secret::new("1"));
        let producer = Producer::open(&Login::new(&config).expect("valid"), None).expect("valid");
        let (reports, failures) = Reports::new();
        let outgoing = || OutgoingRecord {
            topic: "orders",
            partition: None,
            key: b"k",
            value: Some(b"{}"),
            headers: OwnedHeaders::new(),
            time_ms: None,
        };
        producer.send(outgoing(), reports.issue_ticket(0)).expect("there is a place");
        assert_eq!(producer.send(outgoing(), reports.issue_ticket(1)), Err(Code::QueueFull));
        drop((producer, reports));
        let failures = wait_for(Duration::from_secs(60), failures).expect("in time");
        assert!(matches!(failures.expect("reported")[..], [(0, _)]));
    }

    #[test]
    fn a_process_may_exit_while_clients_start_and_end() {
        const IS_CHILD: &str = "POSTRIDER_TEST_EXIT_EARLY";
        if std::env::var_os(IS_CHILD).is_some() {
            let login = Arc::new(Login::new(&KafkaConfig::new("127.0.0.1:1")).expect("valid"));
            let (opened, was_opened) = std::sync::mpsc::channel();
            for _ in 0..4 {
                let (login, opened) = (Arc::clone(&login), opened.clone());
                thread::spawn(move || {
                    loop {
                        let _ = opened.send(Producer::open(&login, None).is_ok());
                    }
                });
            }
            assert!(was_opened.iter().take(8).all(|is_open| is_open));
            return;
        }
        let program = std::env::current_exe().expect("a path");
        for round in 0..40 {
            let mut child = std::process::Command::new(&program);
            child.arg("a_process_may_exit_while_clients_start_and_end").env(IS_CHILD, "1");
            let ended = child.output().expect("started");
            assert!(ended.status.success(), "round {round}: {ended:?}");
            assert!(String::from_utf8_lossy(&ended.stdout).contains("1 passed"), "{ended:?}");
        }
    }
}
