//! The unit of work: one commit saves entities and their events together.
//!
//! Invariant: every rule that needs no store is checked before the store is called.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::SystemTime;

use postrider_core::{
    Clock, DocumentBatch, DocumentStore, ETag, Error, EventId, SavedDocument, TraceContext,
};

use crate::changes::{TrackedEntity, take_entity};
use crate::domain_event::AnyEvent;
use crate::{BoxError, Changes, CommitError, DomainEvent, Entity, Removal};

/// The most events whose handlers run in one commit. This ends handlers that keep raising each
/// other's events. `MAX_COMMIT_OPERATIONS` would not end such a loop, because the events of an
/// entity with `coalesce` replace each other.
pub(crate) const MAX_HANDLED_EVENTS: usize = 1_000;

/// What an event handler returns: `Box::pin(async move { … })`.
pub type HandlerFuture<'a> = Pin<Box<dyn Future<Output = Result<(), BoxError>> + Send + 'a>>;

type Handler =
    Box<dyn for<'a> Fn(&'a dyn AnyEvent, &'a mut Changes) -> HandlerFuture<'a> + Send + Sync>;

/// Collects entities and events, and saves all of them in one transaction, or none.
///
/// It is used through `&mut self`, so that two tasks cannot share it by accident. All entities and
/// events of one commit must have the same partition key. After a failed commit, the unit of work
/// still holds everything under the same event ids: commit again, or [take](UnitOfWork::take) the
/// entities back.
pub struct UnitOfWork<S: DocumentStore + ?Sized> {
    store: Arc<S>,
    clock: Arc<dyn Clock>,
    handlers: HashMap<TypeId, Vec<Handler>>,
    trace: Option<TraceContext>,
    changes: Changes,
}

impl<S: DocumentStore + ?Sized> UnitOfWork<S> {
    /// Creates an empty unit of work over `store`. `clock` gives events their `createdAt`.
    pub fn new(store: Arc<S>, clock: Arc<dyn Clock>) -> Self {
        Self { store, clock, handlers: HashMap::new(), trace: None, changes: Changes::default() }
    }

    /// Runs `handler` for each event of type `E`, inside the commit and before anything is saved.
    /// Its error aborts the commit. It may add documents and events, whose handlers run as well.
    ///
    /// A handler that succeeded does not run again for its event, even if the commit fails and is
    /// repeated. A handler that failed runs again, and what it added is removed first. Its changes
    /// through `entity_mut` are not undone.
    pub fn on<E: DomainEvent + Send + Sync + 'static>(
        &mut self,
        run: impl for<'a> Fn(&'a E, &'a mut Changes) -> HandlerFuture<'a> + Send + Sync + 'static,
    ) -> &mut Self {
        let handler: Handler = Box::new(move |event, changes| {
            let event = (event as &dyn Any).downcast_ref::<E>();
            run(event.expect("handlers are kept by the type of their event"), changes)
        });
        self.handlers.entry(TypeId::of::<E>()).or_default().push(handler);
        self
    }

    /// Adds the caller's trace context to every event that is saved from now on.
    pub fn trace(&mut self, trace: TraceContext) -> &mut Self {
        self.trace = Some(trace);
        self
    }

    /// See [`Changes::create`].
    pub fn create<T: Entity>(&mut self, entity: T) {
        self.changes.create(entity);
    }

    /// See [`Changes::update`].
    pub fn update<T: Entity>(&mut self, entity: T, if_match: impl Into<Option<ETag>>) {
        self.changes.update(entity, if_match);
    }

    /// See [`Changes::delete`].
    pub fn delete<T: Entity>(
        &mut self,
        entity: T,
        if_match: impl Into<Option<ETag>>,
        removal: Removal,
    ) {
        self.changes.delete(entity, if_match, removal);
    }

    /// See [`Changes::attach`].
    pub fn attach<T: Entity>(&mut self, entity: T, etag: impl Into<Option<ETag>>) {
        self.changes.attach(entity, etag);
    }

    /// See [`Changes::raise`].
    pub fn raise<E: DomainEvent + Send + Sync + 'static>(&mut self, event: E) {
        self.changes.raise(event);
    }

    /// See [`Changes::raise_at`].
    pub fn raise_at<E: DomainEvent + Send + Sync + 'static>(
        &mut self,
        event: E,
        not_before: impl Into<SystemTime>,
    ) -> EventId {
        self.changes.raise_at(event, not_before)
    }

    /// See [`Changes::entity`].
    pub fn entity<T: Entity>(&self, id: &str) -> Option<&T> {
        self.changes.entity(id)
    }

    /// See [`Changes::entity_mut`].
    pub fn entity_mut<T: Entity>(&mut self, id: &str) -> Option<&mut T> {
        self.changes.entity_mut(id)
    }

    /// Takes an entity back, with its pending events; it will not be saved.
    pub fn take<T: Entity>(&mut self, id: &str) -> Option<T> {
        self.changes.take(id)
    }

    /// Saves everything in one transaction and empties the unit of work. Does nothing if there is
    /// nothing to save.
    ///
    /// # Errors
    /// [`CommitError`] says why nothing was saved.
    ///
    /// # Cancellation
    /// After a dropped call the outcome is unknown. The unit of work still holds everything;
    /// committing it again repeats the same ids, so that the store refuses what it has saved.
    pub async fn commit(&mut self) -> Result<Committed, CommitError> {
        self.run_handlers().await?;
        let now = self.clock.now();
        self.changes.stamp(now);
        let plan = self.changes.plan(now, self.trace.as_ref())?;
        let has_time =
            |batch: &DocumentBatch| batch.events.iter().any(|e| e.not_before().is_some());
        if !self.store.can_delay_events() && plan.as_ref().is_some_and(|plan| has_time(&plan.batch))
        {
            return Err(CommitError::Invalid(Error::unsupported(
                "an event was raised for later, but this store has no events for later",
            ).with_remedy(
                "save the time in a document and raise the event when it is due, see docs/later.md",
            )));
        }
        let (documents, events) = match plan {
            None => (Vec::new(), Vec::new()),
            Some(plan) => (self.store.commit(plan.batch).await?, plan.events),
        };
        let entities = std::mem::take(&mut self.changes).into_saved();
        Ok(Committed { documents, events, entities })
    }

    async fn run_handlers(&mut self) -> Result<(), CommitError> {
        self.changes.forget_unfinished();
        if self.handlers.is_empty() {
            return Ok(());
        }
        for _ in 0..MAX_HANDLED_EVENTS {
            let Some(raised) = self.changes.next_unhandled() else { return Ok(()) };
            self.changes.begin_handlers();
            let of_its_type = (&*raised.event as &dyn Any).type_id();
            for handler in self.handlers.get(&of_its_type).into_iter().flatten() {
                if let Err(error) = handler(&*raised.event, &mut self.changes).await {
                    self.changes.forget_unfinished();
                    return Err(CommitError::Handler(error));
                }
            }
            self.changes.end_handlers(raised.tag.id);
        }
        Err(CommitError::Invalid(Error::permanent(format!(
            "event handlers have processed {MAX_HANDLED_EVENTS} events and keep raising new ones"
        )).with_remedy("check them for a loop")))
    }
}

/// What a commit saved.
#[derive(Default)]
pub struct Committed {
    documents: Vec<SavedDocument>,
    events: Vec<EventId>,
    entities: Vec<TrackedEntity>,
}

impl Committed {
    /// Returns the documents that were written, with their new versions.
    pub fn documents(&self) -> &[SavedDocument] {
        &self.documents
    }

    /// Returns the ids of the events that were appended, in order.
    pub fn events(&self) -> &[EventId] {
        &self.events
    }

    /// Returns the new version of a document, or `None` if it was not written.
    pub fn etag(&self, id: &str) -> Option<&ETag> {
        self.documents.iter().find(|saved| saved.id == id).map(|saved| &saved.etag)
    }

    /// Takes a saved entity out for further use. It has no pending events.
    pub fn take<T: Entity>(&mut self, id: &str) -> Option<T> {
        let at = self.entities.iter().position(|tracked| tracked.is::<T>(id))?;
        take_entity(self.entities.remove(at))
    }
}

impl std::fmt::Debug for Committed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Committed")
            .field("documents", &self.documents)
            .field("events", &self.events)
            .finish_non_exhaustive()
    }
}
