//! The namespace: all entities, and the moves of messages between them.
//!
//! Invariant: under one lock, an entity first runs its due timers, then is changed, and then passes
//! messages on to its dead-letter queue or subscriptions. With a data file, the change is saved
//! before any client is notified.

mod durable;
pub(crate) mod message;
pub(crate) mod queue;
mod recent_ids;
mod retrieval;
pub(crate) mod sessions;
mod states;
mod store;
mod timers;

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

use crate::clock::Clock;
use crate::config::{Config, Entity};
use crate::error;
use crate::refusal::{Refusal, condition};
pub(crate) use message::DeadLetterInfo;
use message::Message;
use queue::{EntityKind, ForwardedMessage, Queue};
pub(crate) use states::LinkId;
use store::Store;

/// The last part of a dead-letter queue's address.
const DEAD_LETTERS: &str = "$deadletterqueue";

/// The result of storing the messages of one transfer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SubmitResult {
    /// The sequence numbers of the messages that were stored.
    pub sequence_numbers: Vec<i64>,
    /// The number of messages that duplicate detection dropped.
    pub duplicates: u64,
}

/// All entities, by their lower-case path.
#[derive(Debug)]
pub(crate) struct Broker {
    entities: Mutex<Entities>,
    changed: watch::Sender<u64>,
    pub clock: Clock,
}

#[derive(Debug)]
struct Entities {
    queues: HashMap<String, Queue>,
    /// The lower-case paths of each topic's subscriptions, by the topic's lower-case path.
    subscriptions: HashMap<String, Vec<String>>,
    store: Option<Store>,
}

impl Broker {
    pub(crate) fn new(config: &Config) -> Self {
        let mut entities =
            Entities { queues: HashMap::new(), subscriptions: HashMap::new(), store: None };
        for (name, settings) in &config.queues {
            entities.add(name.clone(), EntityKind::Queue, settings.clone());
        }
        for (name, topic) in &config.topics {
            let key = entities.add(name.clone(), EntityKind::Topic, topic.to_entity());
            let mut keys = Vec::new();
            for (subscription, settings) in &topic.subscriptions {
                let path = format!("{name}/Subscriptions/{subscription}");
                let settings = Entity { duplicate_detection_window: None, ..settings.clone() };
                keys.push(entities.add(path, EntityKind::Subscription, settings));
            }
            entities.subscriptions.insert(key, keys);
        }
        let (changed, _) = watch::channel(0);
        Self { entities: Mutex::new(entities), changed, clock: Clock::start() }
    }

    /// Loads the entities from the file, and saves all later changes there.
    pub(crate) fn open(config: &Config, path: &Path) -> error::Result<Self> {
        let broker = Self::new(config);
        let store = Store::open(path)?;
        let mut entities = broker.lock();
        let keys: Vec<String> = entities.queues.keys().cloned().collect();
        entities.queues.values_mut().for_each(Queue::make_durable);
        store.load(&mut entities.queues, path)?;
        entities.store = Some(store);
        // A restored message without a session id is dead-lettered if its entity now requires
        // sessions. Move such messages at once.
        let now_ms = broker.clock.now_ms();
        for key in &keys {
            entities.forward_outgoing(key, now_ms);
        }
        drop(entities);
        Ok(broker)
    }

    /// Subscribes to changes that may give a waiting receiver a message.
    pub(crate) fn watch_changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Wakes all subscribers of [`Self::watch_changes`].
    pub(crate) fn wake(&self) {
        self.changed.send_modify(|version| *version = version.wrapping_add(1));
    }

    /// Returns the kind and the settings of the entity at `path`, if it exists.
    pub(crate) fn find(&self, path: &str) -> Option<(EntityKind, Entity)> {
        let entities = self.lock();
        let queue = entities.queues.get(&key(path))?;
        Some((queue.kind, queue.settings.clone()))
    }

    /// Stores the messages of one transfer: all of them or none.
    pub(crate) fn submit(
        &self,
        path: &str,
        messages: Vec<Message>,
    ) -> Result<SubmitResult, Refusal> {
        let now_ms = self.clock.now_ms();
        let key = key(path);
        let mut entities = self.lock();
        entities.check_submission(&key, &messages)?;
        let mut submitted = SubmitResult::default();
        if let Some(queue) = entities.queues.get_mut(&key) {
            queue.advance(now_ms);
            for mut message in messages {
                message.ensure_id();
                if queue.is_new(&message, now_ms) {
                    submitted.sequence_numbers.push(queue.put(Arc::new(message), now_ms));
                } else {
                    submitted.duplicates += 1;
                }
            }
        }
        entities.forward_outgoing(&key, now_ms);
        let saved = entities.save(now_ms);
        drop(entities);
        self.wake();
        saved.map(|()| submitted)
    }

    /// Runs the entity's due timers, calls `act` with the entity and the current time, and saves
    /// the changes.
    pub(crate) fn with<T>(
        &self,
        path: &str,
        act: impl FnOnce(&mut Queue, i64) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        let now_ms = self.clock.now_ms();
        let key = key(path);
        let mut entities = self.lock();
        let queue = entities.queues.get_mut(&key).ok_or_else(|| not_found(path))?;
        let mut moved = queue.advance(now_ms);
        let result = act(queue, now_ms);
        moved |= !queue.outgoing.is_empty();
        entities.forward_outgoing(&key, now_ms);
        let saved = entities.save(now_ms);
        drop(entities);
        if moved {
            self.wake();
        }
        result.and_then(|done| saved.map(|()| done))
    }

    /// Calls `see` with one entity, without running its timers or changing it.
    pub(crate) fn inspect<T>(&self, path: &str, see: impl FnOnce(&Queue) -> T) -> Option<T> {
        self.lock().queues.get(&key(path)).map(see)
    }

    /// Runs the due timers of all entities, and returns when the next timer is due.
    pub(crate) fn advance(&self) -> Option<i64> {
        let now_ms = self.clock.now_ms();
        let mut entities = self.lock();
        let due = |queue: &Queue| queue.next_timer_ms().is_some_and(|at| at <= now_ms);
        let keys: Vec<String> = entities
            .queues
            .iter()
            .filter(|(_, queue)| due(queue))
            .map(|(key, _)| key.clone())
            .collect();
        for key in &keys {
            if let Some(queue) = entities.queues.get_mut(key) {
                queue.advance(now_ms);
            }
            entities.forward_outgoing(key, now_ms);
        }
        let next = entities.queues.values().filter_map(Queue::next_timer_ms).min();
        // If saving fails, the next change retries it.
        let _ = entities.save(now_ms);
        drop(entities);
        if !keys.is_empty() {
            self.wake();
        }
        next
    }

    fn lock(&self) -> MutexGuard<'_, Entities> {
        self.entities.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entities {
    fn add(&mut self, path: String, kind: EntityKind, settings: Entity) -> String {
        let key = key(&path);
        if kind != EntityKind::Topic {
            let letters = Entity {
                lock_duration: settings.lock_duration,
                max_message_bytes: settings.max_message_bytes,
                ..Entity::default()
            };
            let path = format!("{path}/$DeadLetterQueue");
            let queue = Queue::new(path, EntityKind::DeadLetters, letters);
            self.queues.insert(format!("{key}/{DEAD_LETTERS}"), queue);
        }
        self.queues.insert(key.clone(), Queue::new(path, kind, settings));
        key
    }

    /// Saves the changes, if there is a data file. What could not be saved is retried with the next
    /// change; until that succeeds, clients' requests get an error.
    fn save(&mut self, now_ms: i64) -> Result<(), Refusal> {
        let Some(store) = &mut self.store else { return Ok(()) };
        let changed = |(_, queue): &(&String, &Queue)| queue.unsaved().is_some();
        if !self.queues.iter().any(|entry| changed(&entry)) {
            return Ok(());
        }
        store.save(self.queues.iter().filter(changed), now_ms).map_err(|error| {
            tracing::error!(%error, "the file of the entities can't be written");
            let text = "The emulator can't write its file.";
            Refusal::new(condition::INTERNAL_ERROR, text)
        })?;
        self.queues.values_mut().for_each(Queue::mark_saved);
        Ok(())
    }

    fn check_submission(&self, key: &str, messages: &[Message]) -> Result<(), Refusal> {
        let queue = self.queues.get(key).ok_or_else(|| not_found(key))?;
        if !matches!(queue.kind, EntityKind::Queue | EntityKind::Topic) {
            let text = format!("Messages can't be sent to {}.", queue.path);
            return Err(Refusal::new(condition::NOT_ALLOWED, text));
        }
        for message in messages {
            message.check(queue.settings.requires_session)?;
        }
        let Entity { enable_partitioning, requires_session, .. } = queue.settings;
        let is_pinned = requires_session || queue.settings.duplicate_detection_window.is_some();
        let is_mixed =
            || messages.windows(2).any(|two| two[0].routing_key() != two[1].routing_key());
        if enable_partitioning && is_pinned && is_mixed() {
            let text = "A batch for this partitioned entity must have one partition key.";
            return Err(Refusal::new(condition::NOT_ALLOWED, text));
        }
        let bytes = messages.iter().map(|message| message.size as u64).sum();
        let subscriptions = self.subscriptions.get(key).into_iter().flatten();
        for key in subscriptions.map(String::as_str).chain([key]) {
            if let Some(queue) = self.queues.get(key) {
                queue.has_room_for(bytes, messages.len())?;
            }
        }
        Ok(())
    }

    /// Moves the messages in an entity's `outgoing` list: dead letters to its dead-letter queue,
    /// and a topic's messages to its subscriptions.
    fn forward_outgoing(&mut self, key: &str, now_ms: i64) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        for outgoing in std::mem::take(&mut queue.outgoing) {
            match outgoing {
                ForwardedMessage::DeadLetter(stored) => {
                    if let Some(letters) = self.queues.get_mut(&format!("{key}/{DEAD_LETTERS}")) {
                        letters.put_dead_letter(*stored);
                    }
                }
                ForwardedMessage::Publish(message) => self.publish(key, &message, now_ms),
            }
        }
    }

    fn publish(&mut self, topic: &str, message: &Arc<Message>, now_ms: i64) {
        for key in self.subscriptions.get(topic).cloned().unwrap_or_default() {
            if let Some(subscription) = self.queues.get_mut(&key) {
                subscription.put(Arc::clone(message), now_ms);
            }
            // A subscription that requires sessions dead-letters a message without a session id at
            // once.
            self.forward_outgoing(&key, now_ms);
        }
    }
}

/// Returns the key by which an entity is found: its path in lower case.
pub(crate) fn key(path: &str) -> String {
    path.trim_matches('/').to_lowercase()
}

pub(crate) fn not_found(path: &str) -> Refusal {
    let text = format!("The messaging entity '{path}' could not be found.");
    Refusal::new(condition::NOT_FOUND, text)
}
