//! A producer that only a backlog needs, and that connects in the background.
//!
//! What lives here: opening and replacing it. What does not: what it sends (`call.rs`, `run.rs`).
//! Invariant: no event waits for it. Until it is ready, events take the usual producer.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::connect::Link;
use crate::inspect::{TopicStatus, fetch_size_limit, fetch_topic_status};
use crate::login::{BatchMode, Login};

/// The least time between two producers, because brokers remember each one for a day.
const PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct Standby {
    login: Arc<Login>,
    mode: BatchMode,
    /// `None` if the settings rule it out, or once it is closed.
    state: Mutex<Option<State>>,
}

#[derive(Default)]
struct State {
    producer: Producer,
    /// At most one task.
    preparing: JoinSet<Producer>,
    /// A topic that refused a batch for its size.
    too_large_for: Option<Arc<str>>,
}

#[derive(Default, Clone)]
struct Producer {
    link: Option<Arc<Link>>,
    /// The least `max.message.bytes` of the topics that refused a batch.
    batch_bytes: Option<usize>,
    opened_at: Option<Instant>,
    failed_at: Option<Instant>,
}

impl Standby {
    pub(crate) fn new(login: &Arc<Login>, mode: BatchMode) -> Self {
        let state = Mutex::new(login.can_use(mode).then(State::default));
        Self { login: Arc::clone(login), mode, state }
    }

    /// Returns the producer if it is ready for this topic. Otherwise starts to prepare it.
    pub(crate) fn find_link(&self, topic: &Arc<str>) -> Option<Arc<Link>> {
        let mut state = self.lock_state();
        let State { producer, preparing, too_large_for } = state.as_mut()?;
        if let Some(Ok(prepared)) = preparing.try_join_next() {
            *producer = prepared;
        }
        producer.link.take_if(|link| !link.is_up() || link.needs_new_credentials(&self.login));
        let paused_at = match &producer.link {
            Some(link) if link.is_known_topic(topic) => return Some(Arc::clone(link)),
            Some(_) => producer.failed_at,
            None => producer.opened_at,
        };
        if preparing.is_empty() && paused_at.is_none_or(|at| at.elapsed() >= PAUSE) {
            let login = Arc::clone(&self.login);
            let topic = Arc::clone(topic);
            let next = producer.clone();
            preparing.spawn(next.prepare(login, self.mode, topic, too_large_for.take()));
        }
        None
    }

    /// Makes the next producer keep its batches within this topic's limit.
    pub(crate) fn fit_batches_to(&self, topic: &Arc<str>) {
        if let Some(state) = self.lock_state().as_mut() {
            state.too_large_for = Some(Arc::clone(topic));
        }
    }

    /// Hands out no producer any more, and returns the last one.
    pub(crate) fn close(&self) -> Option<Arc<Link>> {
        self.lock_state().take()?.producer.link
    }

    fn lock_state(&self) -> MutexGuard<'_, Option<State>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Producer {
    /// Reports no error: the usual producer meets the same brokers with the same login.
    async fn prepare(
        mut self,
        login: Arc<Login>,
        mode: BatchMode,
        topic: Arc<str>,
        too_large_for: Option<Arc<str>>,
    ) -> Self {
        if let Some(topic) = too_large_for {
            let limit = fetch_size_limit(&login, &topic).await.and_then(|it| it.parse().ok());
            self.batch_bytes = self.batch_bytes.into_iter().chain(limit).min();
        }
        if self.link.is_none() {
            self.opened_at = Some(Instant::now());
            self.link = Link::start(&login, mode, self.batch_bytes).await.ok().map(Arc::new);
        }
        if let Some(link) = &self.link {
            let status = fetch_topic_status(link, &login, Some(&topic)).await;
            self.failed_at = (!matches!(status, Ok(TopicStatus::There))).then(Instant::now);
        }
        self
    }
}
