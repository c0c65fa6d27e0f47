//! Entities and their unsaved events.
//!
//! Invariant: an event gets its id when it is raised, and that id never names another event. An
//! event stays among its entity's pending events until it is saved or removed.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use postrider_core::{EventId, Timestamp};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::domain_event::AnyEvent;
use crate::{DomainEvent, EventOf};

/// A document of the application with an identity and a list of events it raised.
///
/// Derive it: `#[derive(Serialize, Deserialize, Entity)]` with `#[entity(type = "contact")]`; mark
/// the field of the id with `#[entity(id)]` and that of the events with `#[entity(pending)]` and
/// `#[serde(skip)]`. Keep all fields private: methods change state and raise events.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an entity",
    label = "not an entity",
    note = "derive it: `#[derive(Serialize, Deserialize, Entity)]` with `#[entity(type = \"…\")]`"
)]
pub trait Entity: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The document's type, for example `contact`.
    const TYPE: &'static str;
    /// Whether a new event replaces a pending event of the same type.
    const COALESCE: bool;

    /// Returns the id, which is unique within its partition key.
    fn id(&self) -> String;

    /// Returns the key that groups the entities which one commit can save together. It is also the
    /// key of the entity's events, and defaults to the id.
    fn partition_key(&self) -> String {
        self.id()
    }

    /// Returns the entity's events that are not saved yet.
    fn pending(&self) -> &PendingEvents<Self>;

    /// Returns a mutable reference to the entity's pending events. The unit of work calls this.
    fn pending_mut(&mut self) -> &mut PendingEvents<Self>;
}

type CreatedEventFactory<T> = Arc<dyn Fn(&T) -> Arc<dyn AnyEvent> + Send + Sync>;

/// The events that an entity raised since it was last saved, in the order in which they happened.
///
/// A new entity ([`PendingEvents::created`]) has one event, whose payload is the entity's state at
/// commit. Events that it raises before that commit are ignored, because that state includes them.
pub struct PendingEvents<T> {
    created: Option<CreatedEvent<T>>,
    raised: Vec<RaisedEvent>,
    is_new: bool,
}

struct CreatedEvent<T> {
    tag: Tag,
    event_type: &'static str,
    make: CreatedEventFactory<T>,
}

/// An event's id and times.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tag {
    pub(crate) id: EventId,
    /// The event's `createdAt`. The first commit attempt sets it, and later attempts keep it.
    pub(crate) at: Option<Timestamp>,
    pub(crate) not_before: Option<SystemTime>,
}

impl Tag {
    pub(crate) fn new() -> Self {
        Self { id: EventId::from_uuid(Uuid::now_v7()), at: None, not_before: None }
    }
}

/// An event with its id.
#[derive(Clone)]
pub(crate) struct RaisedEvent {
    pub(crate) tag: Tag,
    pub(crate) event: Arc<dyn AnyEvent>,
}

/// A description of one pending event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingEvent {
    /// The id under which the event will be delivered.
    pub id: EventId,
    /// The event's type, for example `OrderPlaced`.
    pub event_type: &'static str,
}

impl<T> PendingEvents<T> {
    /// Creates an empty list, for an entity that was read. `Default` does the same.
    pub const fn new() -> Self {
        Self { created: None, raised: Vec::new(), is_new: false }
    }

    /// Creates the list of a new entity: one event, which `make` builds from the state at commit.
    pub fn created<E: EventOf<T>>(make: impl Fn(&T) -> E + Send + Sync + 'static) -> Self {
        let make: CreatedEventFactory<T> = Arc::new(move |entity| Arc::new(make(entity)));
        let created = CreatedEvent { tag: Tag::new(), event_type: E::TYPE, make };
        Self { created: Some(created), raised: Vec::new(), is_new: true }
    }

    /// Removes the pending events of type `E`.
    pub fn remove<E: EventOf<T>>(&mut self) {
        self.created.take_if(|created| created.event_type == E::TYPE);
        self.raised.retain(|raised| !E::SENT_TYPES.contains(&raised.event.event_type()));
    }

    /// Removes all pending events, including the creation event of a new entity.
    pub fn clear(&mut self) {
        self.created = None;
        self.raised.clear();
    }

    /// Returns the number of pending events.
    pub fn len(&self) -> usize {
        usize::from(self.created.is_some()) + self.raised.len()
    }

    /// Returns whether there are no pending events.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the pending events, in order.
    pub fn iter(&self) -> impl Iterator<Item = PendingEvent> {
        let created = self.created.iter().map(|c| (c.tag.id, c.event_type));
        let raised = self.raised.iter().map(|r| (r.tag.id, r.event.event_type()));
        created.chain(raised).map(|(id, event_type)| PendingEvent { id, event_type })
    }

    /// Returns the pending events with their content. The creation event of a new entity is built
    /// from the current state of `entity`.
    pub(crate) fn collect(&self, entity: &T) -> Vec<RaisedEvent> {
        let created =
            self.created.iter().map(|c| RaisedEvent { tag: c.tag, event: (c.make)(entity) });
        created.chain(self.raised.iter().cloned()).collect()
    }

    /// Sets the creation time of every event that has none yet.
    pub(crate) fn stamp(&mut self, now: Timestamp) {
        let created = self.created.iter_mut().map(|c| &mut c.tag);
        for tag in created.chain(self.raised.iter_mut().map(|r| &mut r.tag)) {
            tag.at.get_or_insert(now);
        }
    }
}

impl<T: Entity> PendingEvents<T> {
    /// Adds an event under a fresh id (UUIDv7).
    ///
    /// Does nothing on a new entity, whose creation event carries its state at commit. With
    /// `#[entity(coalesce)]`, it replaces a pending event of the same type and keeps that event's
    /// order. The id is new, because a commit whose answer was lost may have saved the replaced
    /// event.
    pub fn raise<E: EventOf<T>>(&mut self, event: E) {
        if self.is_new {
            return;
        }
        let raised = RaisedEvent::new(event);
        let event_type = raised.event.event_type();
        let same = self.raised.iter_mut().find(|have| have.event.event_type() == event_type);
        match same {
            Some(slot) if T::COALESCE => *slot = raised,
            Some(_) | None => self.raised.push(raised),
        }
    }
}

impl RaisedEvent {
    pub(crate) fn new<E: DomainEvent + Send + Sync + 'static>(event: E) -> Self {
        Self { tag: Tag::new(), event: Arc::new(event) }
    }
}

impl<T> Default for PendingEvents<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// The clone holds the same events under the same ids; a store refuses to save an id twice.
impl<T> Clone for PendingEvents<T> {
    fn clone(&self) -> Self {
        let created = self.created.as_ref().map(|c| CreatedEvent {
            tag: c.tag,
            event_type: c.event_type,
            make: Arc::clone(&c.make),
        });
        Self { created, raised: self.raised.clone(), is_new: self.is_new }
    }
}

/// Shows only types and ids, so that payloads never reach a log.
impl<T> fmt::Debug for PendingEvents<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
