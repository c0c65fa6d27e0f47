//! One transactional producer, from its first request to its first failure: a *session*.
//!
//! Invariant: between two calls a session has begun a transaction that no broker knows of, so it
//! holds up no consumer. A process has at most `MAX_PRODUCERS` sessions.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Error, EventId, Result};
use rdkafka::error::RDKafkaErrorCode as Code;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::connect::{Producer, run_blocking};
use crate::error::throttle_error;
use crate::inspect::{fetch_topic_status_blocking, fetch_topic_statuses};
use crate::login::Login;
use crate::notes::Notes;
use crate::steps;

/// Each producer has about six threads and two connections, and more for each further broker.
const MAX_PRODUCERS: usize = 256;
/// When fewer producers than this can still be opened, each call closes its own at its end, so
/// that all partitions get their turns.
const SPARE_PRODUCERS: usize = 64;
static PRODUCERS: Semaphore = Semaphore::const_new(MAX_PRODUCERS);

/// The bytes of a session's first transaction. A transaction that times out delivers nothing, so
/// the size grows only while the network and the brokers' quotas keep up.
const FIRST_ROOM_BYTES: usize = 64 << 10;
const GROW_BY: usize = 4;
/// The shortest and the longest pause after a transaction. Brokers answer a commit before they have
/// written its markers, and refuse the next transaction until then. After such a refusal the client
/// waits for 20 ms.
const PAUSE: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(20));

pub(crate) struct Session {
    pub(crate) producer: Arc<Producer>,
    login: Arc<Login>,
    /// The most bytes in the next transaction.
    pub(crate) room: usize,
    /// When the brokers have probably finished the last transaction.
    pub(crate) ready_at: Instant,
}

impl Session {
    /// Opens a producer, which fences all earlier ones with this id and aborts their transaction.
    /// It connects by asking for `topic`, and waits for the brokers' coordinator for `patience`.
    ///
    /// # Errors
    /// `Unsupported` if the brokers or the login allow no transactions.
    pub(crate) async fn open(
        login: &Arc<Login>,
        id: &str,
        topic: Option<&str>,
        patience: Duration,
    ) -> Result<Self> {
        let Ok(Ok(permit)) = timeout(patience, PRODUCERS.acquire()).await else {
            let text = format!("all {MAX_PRODUCERS} Kafka producers of this process are busy");
            return Err(Error::throttled(text));
        };
        let (own, id, topic) = (Arc::clone(login), id.to_owned(), topic.map(str::to_owned));
        let producer = run_blocking(move || {
            let producer = Producer::open(&own, Some((&id, permit)))?;
            // A client that is not connected asks for its coordinator only after half a second.
            let connect = || fetch_topic_status_blocking(&producer, &own, topic.as_deref());
            connect().map_err(|error| excuse_events(error, &producer))?;
            if let Err(code) = steps::init(&producer, patience) {
                connect().map_err(|error| excuse_events(error, &producer))?;
                return Err(steps::init_error(code, &id, patience));
            }
            steps::begin(&producer).map(|()| Arc::new(producer))
        });
        let login = Arc::clone(login);
        Ok(Self {
            producer: producer.await?,
            login,
            room: FIRST_ROOM_BYTES,
            ready_at: Instant::now(),
        })
    }

    /// Returns whether other partitions may soon have to wait for a producer.
    pub(crate) fn is_scarce() -> bool {
        PRODUCERS.available_permits() < SPARE_PRODUCERS
    }

    pub(crate) fn is_usable(&self) -> bool {
        self.producer.is_up() && !self.producer.needs_new_credentials(&self.login)
    }

    /// Waits for the end of the pause after the last transaction, and returns the time.
    pub(crate) async fn wait_until_ready(&self) -> Instant {
        if Instant::now() < self.ready_at {
            sleep_until(self.ready_at).await;
        }
        Instant::now()
    }

    /// Fetches the partitions of the topics that are new to the producer. By itself the client may
    /// ask for them only after a second.
    pub(crate) async fn learn_topics(&self, mut topics: Vec<&str>) -> Result<()> {
        topics.dedup();
        topics.sort_unstable();
        topics.dedup();
        topics.retain(|topic| self.producer.topics.find(topic).is_none());
        let fetched = fetch_topic_statuses(&self.producer, &self.login, &topics).await;
        fetched.map_err(|error| excuse_events(error, &self.producer))?;
        topics.iter().for_each(|topic| self.producer.topics.record(topic, Ok(()), true));
        Ok(())
    }

    /// Commits the transaction, with a note of these ids if there are `notes`.
    pub(crate) async fn commit(
        &mut self,
        notes: Option<Arc<Notes>>,
        ids: Vec<EventId>,
    ) -> Result<()> {
        let (producer, limit) = (Arc::clone(&self.producer), self.login.timeout());
        let began = Instant::now();
        run_blocking(move || match notes {
            Some(notes) => notes.commit(&producer, &ids),
            None => steps::commit(&producer, limit),
        })
        .await?;
        // The brokers still have two writes to replicate, and each takes about as long as the
        // commit.
        self.ready_at = Instant::now() + (2 * began.elapsed()).clamp(PAUSE.0, PAUSE.1);
        Ok(())
    }

    /// Sets the size of the next transaction from the size and the time of the last.
    pub(crate) fn adapt_room(&mut self, bytes: usize, took: Duration) {
        self.room = choose_room(self.room, bytes, took, self.login.timeout());
    }

    /// Aborts the transaction if the brokers answer soon, and returns why it had failed.
    pub(crate) async fn abort(&self) -> Result<Option<Code>> {
        let producer = Arc::clone(&self.producer);
        let cause = run_blocking(move || Ok(steps::abort(&producer))).await;
        // A producer that starts before the markers are written waits for half a second.
        sleep(PAUSE.1).await;
        cause
    }
}

/// Returns a size that should take at most a quarter of the `limit`.
fn choose_room(room: usize, bytes: usize, took: Duration, limit: Duration) -> usize {
    if took > limit / 4 {
        bytes.div_ceil(GROW_BY).max(1)
    } else if took < limit / 16 {
        room.max(bytes.saturating_mul(GROW_BY))
    } else {
        room
    }
}

/// Makes a failure of one producer `Throttled`. Other partitions may get their events through, and
/// the relay would then count a transient failure against this partition's events.
fn excuse_events(error: Error, producer: &Producer) -> Error {
    let (all_down, _) = producer.health();
    if all_down { error } else { throttle_error(&error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_grow_while_they_are_quick_and_shrink_when_they_are_slow() {
        let limit = Duration::from_secs(16);
        let choose = |bytes, ms| choose_room(1_000, bytes, Duration::from_millis(ms), limit);
        assert_eq!([choose(1_000, 10), choose(10, 10)], [4_000, 1_000]);
        assert_eq!([choose(1_000, 2_000), choose(1_000, 5_000)], [1_000, 250]);
    }
}
