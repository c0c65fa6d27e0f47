//! Keeps the producer with `enable.gapless.guarantee`, and connects it in the background. It sends
//! many events of one key that are in flight together.
//!
//! Invariant: no event waits for this producer. Until it is ready, the sink's main producer sends a
//! key's events one at a time.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::connect::Producer;
use crate::inspect::{TopicStatus, fetch_topic_status};
use crate::login::{BatchMode, Login};

/// The least time between the starts of two producers, because brokers remember each for a day.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// How long batches stay small after a topic refused one for its size. After that time, the topic's
/// limit may have been raised.
const SMALL_BATCH_TIME: Duration = Duration::from_secs(300);
/// When a topic refuses a batch as too large, the batch size is divided by this. The sink guesses,
/// because few logins are permitted to read the topic's `max.message.bytes`.
const SHRINK_BY: usize = 4;

pub(crate) struct Gapless {
    login: Arc<Login>,
    /// `None` if the settings rule out pipelining (`Login::allows_runs`), or after `close`.
    state: Mutex<Option<State>>,
}

#[derive(Default)]
struct State {
    slot: Slot,
    /// The task, at most one, that starts the producer or checks a topic for it.
    preparing: JoinSet<Slot>,
    /// The reduced batch size in bytes after a refusal, and when the reduction ends.
    small_batches: Option<(usize, Instant)>,
}

/// The producer, when it was last started, and when its last check of a topic failed.
#[derive(Default, Clone)]
struct Slot {
    producer: Option<Arc<Producer>>,
    opened_at: Option<Instant>,
    failed_at: Option<Instant>,
}

impl Gapless {
    pub(crate) fn new(login: &Arc<Login>) -> Self {
        let state = Mutex::new(login.allows_runs().then(State::default));
        Self { login: Arc::clone(login), state }
    }

    /// Returns the producer if it is ready for this topic. Otherwise starts to prepare it.
    pub(crate) fn find_producer(&self, topic: &Arc<str>, now: Instant) -> Option<Arc<Producer>> {
        let mut state = self.lock_state();
        let State { slot, preparing, small_batches } = state.as_mut()?;
        if let Some(Ok(prepared)) = preparing.try_join_next() {
            *slot = prepared;
        }
        small_batches.take_if(|(_, until)| now >= *until);
        let bytes = small_batches.map_or_else(|| self.login.batch_bytes(), |(bytes, _)| bytes);
        let mode = BatchMode::Gapless { bytes };
        // Events in flight hold their own reference to the old producer, so it can be replaced
        // here.
        let login = &self.login;
        slot.producer
            .take_if(|it| it.mode != mode || !it.is_up() || it.needs_new_credentials(login));
        let paused_at = match &slot.producer {
            Some(producer) if producer.is_known_topic(topic) => return Some(Arc::clone(producer)),
            Some(_) => slot.failed_at,
            None => slot.opened_at,
        };
        if preparing.is_empty() && paused_at.is_none_or(|at| now >= at + RESTART_PAUSE) {
            preparing.spawn(slot.clone().prepare(Arc::clone(login), mode, Arc::clone(topic)));
        }
        None
    }

    /// Makes the next producer's batches smaller than `refused_bytes`, a size that a topic refused.
    pub(crate) fn shrink_batches(&self, refused_bytes: usize, now: Instant) {
        if let Some(state) = self.lock_state().as_mut() {
            state.small_batches = Some((refused_bytes.div_ceil(SHRINK_BY), now + SMALL_BATCH_TIME));
        }
    }

    /// Stops handing out producers, and returns the current one.
    pub(crate) fn close(&self) -> Option<Arc<Producer>> {
        self.lock_state().take()?.slot.producer
    }

    fn lock_state(&self) -> MutexGuard<'_, Option<State>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Slot {
    /// Starts the producer if there is none, and checks the topic with it. Errors are dropped,
    /// because the main producer reports the same ones: it has the same brokers and login.
    async fn prepare(mut self, login: Arc<Login>, mode: BatchMode, topic: Arc<str>) -> Self {
        if self.producer.is_none() {
            self.opened_at = Some(Instant::now());
            self.producer = Producer::start(&login, mode).await.ok().map(Arc::new);
        }
        if let Some(producer) = &self.producer {
            let status = fetch_topic_status(producer, &login, Some(&topic)).await;
            self.failed_at = (!matches!(status, Ok(TopicStatus::Exists))).then(Instant::now);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::KafkaConfig;

    #[tokio::test]
    async fn a_producer_with_small_batches_is_replaced_after_a_while() {
        let login = Arc::new(Login::new(&KafkaConfig::new("127.0.0.1:1")).expect("valid"));
        let producer =
            Producer::start(&login, BatchMode::Gapless { bytes: 1_000 }).await.expect("valid");
        producer.remember_topic("orders", true);
        let gapless = Gapless::new(&login);
        gapless.lock_state().as_mut().expect("allowed").slot.producer = Some(Arc::new(producer));
        let now = Instant::now();
        gapless.shrink_batches(4_000, now);
        assert!(gapless.find_producer(&"orders".into(), now + SMALL_BATCH_TIME / 2).is_some());
        assert!(gapless.find_producer(&"orders".into(), now + SMALL_BATCH_TIME).is_none());
    }
}
