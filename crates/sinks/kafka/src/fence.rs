//! Gives each partition of the outbox a transactional id, and keeps the producer that has it.
//!
//! Invariant: a producer sends events only if its relay held the partition's lease after the
//! producer had got the id. The next holder of the lease therefore gets the id later, and from then
//! on the brokers refuse this producer (`docs/design/kafka-order.md`).

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::{Error, ErrorKind, Publish, Result, Sender, lock};
use sha2::{Digest, Sha256};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::config::{KafkaConfig, Transactions};
use crate::connect::run_blocking;
use crate::error::throttle_error;
use crate::login::Login;
use crate::notes::Notes;
use crate::rivals::Rivals;
use crate::session::Session;
use crate::steps::is_fenced_error;
use crate::waves::{RefusedSizes, USUAL_LIMIT_BYTES};

/// The start of all transactional ids that the sink chooses. Users grant rights on it.
pub(crate) const ID_PREFIX: &str = "postrider-";
/// A producer is closed when it has been idle for between this time and twice this time.
const IDLE_TIME: Duration = Duration::from_secs(180);
/// How long a check waits for the coordinator at least. A cluster's first transactional id makes it
/// create a topic of 50 partitions. A relay gives the whole check ten seconds.
const CHECK_PATIENCE: Duration = Duration::from_secs(8);
/// How long a refused size counts. After that time, the topic's limit may have been raised.
const REFUSAL_TIME: Duration = Duration::from_secs(600);

/// A transactional id's session, while no call uses it.
type Slot = Arc<tokio::sync::Mutex<Option<Session>>>;

/// What the transactions of all partitions have in common.
pub(crate) struct Fence {
    login: Arc<Login>,
    /// The route and the setting `topic`. Copies of one database, such as a fleet's members, give
    /// their senders the same name.
    scope: String,
    /// Stands for the sender's name in calls without a lease, so that they fence no relay.
    own_name: String,
    /// The ids of the committed events, if the setting `transactions` is a name.
    pub(crate) notes: Option<Arc<Notes>>,
    slots: Arc<Mutex<HashMap<String, Slot>>>,
    /// The task that closes idle producers.
    sweeper: Mutex<JoinSet<()>>,
    refused_sizes: Mutex<HashMap<Arc<str>, (usize, Instant)>>,
    rivals: Mutex<Rivals>,
}

impl Fence {
    /// Returns `None` with `transactions = false`.
    pub(crate) fn new(
        login: &Arc<Login>,
        config: &KafkaConfig,
        route: Option<&str>,
    ) -> Option<Self> {
        let create_notes = |name| Arc::new(Notes::new(login, config, name, route));
        (config.transactions != Transactions::Off).then(|| Self {
            login: Arc::clone(login),
            scope: format!("{}\n{}", route.unwrap_or_default(), config.topic),
            own_name: RandomState::new().hash_one(()).to_string(),
            notes: config.transactions.name().map(create_notes),
            slots: Arc::default(),
            sweeper: Mutex::default(),
            refused_sizes: Mutex::default(),
            rivals: Mutex::default(),
        })
    }

    /// Returns the transactional id of a call. Its form must never change, because each release has
    /// to fence the one before.
    pub(crate) fn format_id(&self, call: Publish<'_>) -> String {
        let partition = call.partition();
        if let Some(notes) = &self.notes {
            return format!("{} {partition}", notes.name);
        }
        let sender = call.sender().map_or(self.own_name.as_str(), Sender::name);
        let digest = Sha256::digest(format!("{}\n{sender}", self.scope));
        let hash = digest.iter().take(8).fold(0, |hash, byte| (hash << 8) | u64::from(*byte));
        format!("{ID_PREFIX}{hash:016x}-{partition}")
    }

    /// Checks that the brokers and the login allow transactions, with an id that sends no events.
    ///
    /// # Errors
    /// `Unsupported` if they do not.
    pub(crate) async fn check(&self, topic: Option<&str>) -> Result<()> {
        let name = self.notes.as_ref().map(|notes| format!("{} ", notes.name));
        let id = format!("{}check", name.as_deref().unwrap_or(ID_PREFIX));
        let patience = self.login.connect_timeout().max(CHECK_PATIENCE);
        Session::open(&self.login, &id, topic, patience).await.map(drop)
    }

    /// Opens the producer that sends a partition's events from now on.
    ///
    /// # Errors
    /// `Fenced` if the sender has lost its lease.
    pub(crate) async fn take_over(
        &self,
        id: &str,
        topic: &str,
        sender: Option<&dyn Sender>,
        until: Instant,
    ) -> Result<Session> {
        // Only the second look is needed for safety. The first spares the next holder an abort.
        check_lease(sender)?;
        let opened = Session::open(&self.login, id, Some(topic), self.login.connect_timeout());
        let session = opened.await.map_err(|error| match error.kind() {
            // Events wait for the remedy.
            ErrorKind::Unsupported => throttle_error(&error),
            _ => error,
        })?;
        check_lease(sender)?;
        if let Some(notes) = self.notes.clone() {
            let producer = Arc::clone(&session.producer);
            let (caller, _waiting) = oneshot::channel::<()>();
            let is_over = move || caller.is_closed() || Instant::now() >= until;
            run_blocking(move || notes.catch_up(&producer, is_over)).await?;
        }
        Ok(session)
    }

    /// Records the failure of a transaction, and warns if the sender is fenced again and again. A
    /// new producer usually gets the events through, so the relay sees no error.
    pub(crate) fn record_failure(&self, id: &str, sender: Option<&dyn Sender>, error: &Error) {
        if is_fenced_error(error)
            && check_lease(sender).is_ok()
            && lock(&self.rivals).record_fencing(id)
        {
            tracing::warn!(event = "kafka_fenced_repeatedly", id, "{error}");
        }
    }

    pub(crate) fn find_slot(&self, id: &str) -> Slot {
        let mut sweeper = lock(&self.sweeper);
        if sweeper.is_empty() {
            let slots = Arc::clone(&self.slots);
            sweeper.spawn(async move {
                loop {
                    sleep(IDLE_TIME).await;
                    lock(&slots).retain(|_, slot| is_in_use(slot));
                }
            });
        }
        Arc::clone(lock(&self.slots).entry(id.to_owned()).or_default())
    }

    /// Records that a topic refused `count` events of `bytes` in all for their size. Returns
    /// whether that makes its next waves smaller.
    pub(crate) fn shrink(&self, topic: &str, count: usize, bytes: usize) -> bool {
        // One event above the usual limit says nothing about the others.
        let is_news = count > 1 || bytes < USUAL_LIMIT_BYTES;
        if is_news {
            let mut sizes = lock(&self.refused_sizes);
            let least = sizes.get(topic).map_or(USUAL_LIMIT_BYTES, |(least, _)| *least);
            sizes.insert(topic.into(), (bytes.min(least), Instant::now()));
        }
        is_news
    }

    pub(crate) fn list_refused_sizes(&self) -> RefusedSizes {
        let mut sizes = lock(&self.refused_sizes);
        sizes.retain(|_, (_, at)| at.elapsed() < REFUSAL_TIME);
        sizes.iter().map(|(topic, (bytes, _))| (Arc::clone(topic), *bytes)).collect()
    }

    /// Closes the idle producers. A running transaction may or may not be committed.
    pub(crate) fn close(&self) {
        *lock(&self.sweeper) = JoinSet::new();
        lock(&self.slots).clear();
    }
}

fn check_lease(sender: Option<&dyn Sender>) -> Result<()> {
    if sender.is_none_or(Sender::has_lease) {
        return Ok(());
    }
    Err(Error::fenced("the lease has expired, so another relay may have the partition"))
}

fn is_in_use(slot: &Slot) -> bool {
    let is_recent = |session: &Session| session.ready_at.elapsed() < IDLE_TIME;
    Arc::strong_count(slot) > 1
        || slot.try_lock().is_ok_and(|it| it.as_ref().is_some_and(is_recent))
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_core::PartitionId;

    struct Relay(&'static str);

    impl Sender for Relay {
        fn name(&self) -> &str {
            self.0
        }

        fn has_lease(&self) -> bool {
            true
        }
    }

    fn format_id(config: &KafkaConfig, route: Option<&str>, sender: Option<Relay>) -> String {
        let login = Arc::new(Login::new(config).expect("valid"));
        let partition = PartitionId::numbered(3, 8);
        let call = Publish::new(&partition, &[]);
        let call = sender.as_ref().map_or(call, |sender| call.with_sender(sender));
        Fence::new(&login, config, route).expect("on").format_id(call)
    }

    #[test]
    fn only_the_same_source_sink_route_and_topic_share_an_id() {
        let config = KafkaConfig::new("127.0.0.1:1");
        let id = format_id(&config, None, Some(Relay("shop")));
        assert_eq!(id, "postrider-7e51a6e134efcaaf-3/8");
        assert_eq!(id, format_id(&KafkaConfig::new("localhost:2"), None, Some(Relay("shop"))));
        assert_ne!(id, format_id(&config, None, Some(Relay("bank"))));
        assert_ne!(id, format_id(&config, Some("eu"), Some(Relay("shop"))));
        assert_ne!(id, format_id(&config.clone().topic("test.{topic}"), None, Some(Relay("shop"))));
        assert_ne!(format_id(&config, None, None), format_id(&config, None, None));
    }

    #[test]
    fn a_name_and_its_route_are_the_whole_id() {
        let config = KafkaConfig::new("127.0.0.1:1").transactions("shop");
        assert_eq!(format_id(&config, None, Some(Relay("any"))), "shop 3/8");
        assert_eq!(format_id(&config, Some("eu"), None), "shop/eu 3/8");
    }
}
