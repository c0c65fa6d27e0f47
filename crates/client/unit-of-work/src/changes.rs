//! Collects the entities and events of a unit of work, and builds the batch that saves them.
//!
//! Invariant: building the batch changes nothing, so it can be repeated after a failure.

use std::any::Any;
use std::collections::{BTreeSet, HashSet};
use std::time::SystemTime;

use bytes::Bytes;
use postrider_core::limits::{MAX_COMMIT_BYTES, MAX_COMMIT_OPERATIONS};
use postrider_core::{
    Document, DocumentBatch, DocumentOperation, ETag, Error, Event, EventId, Key, NewEvent, Result,
    Timestamp, TraceContext,
};

use crate::entity::RaisedEvent;
use crate::envelope::{Envelope, encode_event_data};
use crate::{CommitError, DomainEvent, Entity, PendingEvents};

/// What happens to a deleted entity's document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// The document stays, marked as deleted. Reads and pages leave it out.
    Soft,
    /// The document is removed.
    Hard,
}

/// The entities and events of one unit of work. Event handlers add to it.
#[derive(Default)]
pub struct Changes {
    tracked: Vec<TrackedEntity>,
    raised: Vec<RaisedEvent>,
    handled: HashSet<EventId>,
    /// The lengths of `tracked` and `raised` before the current event's handlers started. If a
    /// handler fails, both lists are cut back to these lengths.
    unfinished: Option<(usize, usize)>,
}

pub(crate) struct TrackedEntity {
    pub(crate) entity: Box<dyn AnyEntity>,
    change: Change,
}

#[derive(Debug, Clone)]
enum Change {
    Nothing { etag: Option<ETag> },
    Create,
    Update { if_match: Option<ETag> },
    Delete { if_match: Option<ETag>, removal: Removal },
}

/// What a commit will save.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) batch: DocumentBatch,
    pub(crate) events: Vec<EventId>,
}

impl Changes {
    /// Saves `entity` as a document that must not exist yet.
    pub fn create<T: Entity>(&mut self, entity: T) {
        self.track(entity, Change::Create);
    }

    /// Replaces the document of `entity`. The document must exist, and must have the version
    /// `if_match` if that is given.
    pub fn update<T: Entity>(&mut self, entity: T, if_match: impl Into<Option<ETag>>) {
        self.track(entity, Change::Update { if_match: if_match.into() });
    }

    /// Deletes the document of `entity`. The document must exist, and must have the version
    /// `if_match` if that is given. The entity's events are saved with either kind of `removal`.
    pub fn delete<T: Entity>(
        &mut self,
        entity: T,
        if_match: impl Into<Option<ETag>>,
        removal: Removal,
    ) {
        self.track(entity, Change::Delete { if_match: if_match.into(), removal });
    }

    /// Tracks an entity that was read from the store. It is saved, as an update of the version
    /// `etag`, only if it raises an event or is accessed through [`Changes::entity_mut`].
    pub fn attach<T: Entity>(&mut self, entity: T, etag: impl Into<Option<ETag>>) {
        self.track(entity, Change::Nothing { etag: etag.into() });
    }

    /// Adds an event that belongs to no entity. Its key must be the partition key that all entities
    /// and events of this commit share.
    pub fn raise<E: DomainEvent + Send + Sync + 'static>(&mut self, event: E) {
        self.raised.push(RaisedEvent::new(event));
    }

    /// Like [`raise`](Self::raise), for an event that is not published before a time. Returns the
    /// id by which the store's outbox can cancel it. Its handlers run in this commit.
    pub fn raise_at<E: DomainEvent + Send + Sync + 'static>(
        &mut self,
        event: E,
        not_before: impl Into<SystemTime>,
    ) -> EventId {
        let mut raised = RaisedEvent::new(event);
        raised.tag.not_before = Some(not_before.into());
        let id = raised.tag.id;
        self.raised.push(raised);
        id
    }

    /// Returns an entity of this unit of work.
    pub fn entity<T: Entity>(&self, id: &str) -> Option<&T> {
        (&*self.tracked[self.find::<T>(id)?].entity as &dyn Any).downcast_ref()
    }

    /// Returns a mutable entity of this unit of work. The commit will save it, even if it was only
    /// added with `attach`.
    pub fn entity_mut<T: Entity>(&mut self, id: &str) -> Option<&mut T> {
        let at = self.find::<T>(id)?;
        let tracked = &mut self.tracked[at];
        if let Change::Nothing { etag } = &mut tracked.change {
            tracked.change = Change::Update { if_match: etag.take() };
        }
        (&mut *tracked.entity as &mut dyn Any).downcast_mut::<T>()
    }

    pub(crate) fn take<T: Entity>(&mut self, id: &str) -> Option<T> {
        let at = self.find::<T>(id)?;
        take_entity(self.tracked.remove(at))
    }

    /// Returns the entities after a commit, without their pending events.
    pub(crate) fn into_saved(mut self) -> Vec<TrackedEntity> {
        self.tracked.iter_mut().for_each(|tracked| tracked.entity.mark_saved());
        self.tracked
    }

    fn find<T: Entity>(&self, id: &str) -> Option<usize> {
        self.tracked.iter().position(|tracked| tracked.is::<T>(id))
    }

    fn track<T: Entity>(&mut self, entity: T, change: Change) {
        self.tracked.push(TrackedEntity { entity: Box::new(entity), change });
    }

    /// Returns the first event whose handlers have not run.
    pub(crate) fn next_unhandled(&self) -> Option<RaisedEvent> {
        let mut events = self.tracked.iter().flat_map(|tracked| tracked.entity.collect());
        let of_entities = events.find(|raised| !self.handled.contains(&raised.tag.id));
        let own = || self.raised.iter().find(|raised| !self.handled.contains(&raised.tag.id));
        of_entities.or_else(|| own().cloned())
    }

    pub(crate) fn begin_handlers(&mut self) {
        self.unfinished = Some((self.tracked.len(), self.raised.len()));
    }

    pub(crate) fn end_handlers(&mut self, id: EventId) {
        self.unfinished = None;
        self.handled.insert(id);
    }

    /// Removes what failed or cancelled handlers added, because they will run again.
    pub(crate) fn forget_unfinished(&mut self) {
        if let Some((tracked, raised)) = self.unfinished.take() {
            self.tracked.truncate(tracked);
            self.raised.truncate(raised);
        }
    }

    /// Sets the creation time of every event that has none yet.
    pub(crate) fn stamp(&mut self, now: Timestamp) {
        for tracked in &mut self.tracked {
            tracked.entity.stamp(now);
        }
        for raised in &mut self.raised {
            raised.tag.at.get_or_insert(now);
        }
    }

    /// Builds the batch and checks every rule that needs no store. Returns `None` if nothing
    /// changed.
    pub(crate) fn plan(
        &self,
        now: Timestamp,
        trace: Option<&TraceContext>,
    ) -> Result<Option<Plan>, CommitError> {
        let written: Vec<&TrackedEntity> = self.tracked.iter().filter(|t| t.is_written()).collect();
        let of_entities = written.iter().flat_map(|tracked| tracked.entity.collect());
        let raised: Vec<RaisedEvent> = of_entities.chain(self.raised.iter().cloned()).collect();
        if written.is_empty() && raised.is_empty() {
            return Ok(None);
        }
        let partition_key = find_partition_key(&written, &raised).map_err(CommitError::Invalid)?;
        let operations = written.len() + raised.len();
        if operations > MAX_COMMIT_OPERATIONS {
            return Err(CommitError::TooLarge(format!(
                "the commit has {operations} documents and events, but only \
                 {MAX_COMMIT_OPERATIONS} are allowed; split it"
            )));
        }

        let mut bytes = 0;
        let mut operations = Vec::with_capacity(written.len());
        for tracked in written {
            let (operation, size) = tracked.operation().map_err(CommitError::Invalid)?;
            operations.push(operation);
            bytes += size;
        }
        let mut events = Vec::with_capacity(raised.len());
        for raised in &raised {
            let event = to_event(raised, now, trace).map_err(CommitError::Invalid)?;
            bytes += event_bytes(&event).map_err(CommitError::Invalid)?;
            events.push(event);
        }
        if bytes > MAX_COMMIT_BYTES {
            return Err(CommitError::TooLarge(format!(
                "the commit has {bytes} bytes of documents and events, but only \
                 {MAX_COMMIT_BYTES} are allowed; split it or store large content elsewhere"
            )));
        }
        let ids = raised.iter().map(|raised| raised.tag.id).collect();
        Ok(Some(Plan { batch: DocumentBatch { partition_key, operations, events }, events: ids }))
    }
}

/// Returns the partition key that all documents and events share. Fails if the keys differ, or if
/// an entity was added twice.
fn find_partition_key(written: &[&TrackedEntity], raised: &[RaisedEvent]) -> Result<String> {
    let documents = written.iter().map(|tracked| {
        let entity = &tracked.entity;
        (format!("{} {}", entity.document_type(), entity.id()), entity.partition_key())
    });
    let events = raised.iter().map(|raised| {
        (format!("event {} {}", raised.event.event_type(), raised.tag.id), raised.event.key())
    });
    let mut all = documents.chain(events);
    let (first, partition_key) = all.next().expect("there is something to save");
    if let Some((other, its_key)) = all.find(|(_, key)| *key != partition_key) {
        return Err(Error::permanent(format!(
            "{first} has the partition key {partition_key:?}, but {other} has {its_key:?}"
        ))
        .with_remedy("use one unit of work for each partition key"));
    }
    Key::new(partition_key.as_str())?;
    let mut ids = BTreeSet::new();
    if let Some(twice) = written.iter().find(|tracked| !ids.insert(tracked.entity.id())) {
        return Err(Error::permanent(format!(
            "{} {} is in this unit of work twice",
            twice.entity.document_type(),
            twice.entity.id()
        ))
        .with_remedy("add it only once, and use `entity_mut` to change it afterwards"));
    }
    Ok(partition_key)
}

fn to_event(
    raised: &RaisedEvent,
    now: Timestamp,
    trace: Option<&TraceContext>,
) -> Result<NewEvent> {
    let data = encode_event_data(raised, raised.tag.at.unwrap_or(now))?;
    let mut builder = raised.event.to_builder(data)?;
    if let Some(time) = raised.tag.not_before {
        builder = builder.not_before(time);
    }
    let builder = builder.id(raised.tag.id);
    match trace {
        Some(trace) => builder.trace(trace)?.build(),
        None => builder.build(),
    }
}

fn event_bytes(event: &NewEvent) -> Result<usize> {
    let id = event.id().expect("a pending event has an id");
    let event: Event = event.clone().identified(|| id).to_due();
    Envelope::of_event(&event, i64::MAX)?.json_bytes()
}

impl TrackedEntity {
    pub(crate) fn is<T: Entity>(&self, id: &str) -> bool {
        (&*self.entity as &dyn Any).downcast_ref::<T>().is_some_and(|entity| entity.id() == id)
    }

    fn is_written(&self) -> bool {
        match self.change {
            Change::Nothing { .. } => !self.entity.collect().is_empty(),
            Change::Create | Change::Update { .. } | Change::Delete { .. } => true,
        }
    }

    /// Returns the operation that saves this entity, and the operation's size in bytes.
    fn operation(&self) -> Result<(DocumentOperation, usize)> {
        if let Change::Delete { if_match, removal: Removal::Hard } = &self.change {
            let id = self.entity.id();
            let bytes = id.len();
            return Ok((DocumentOperation::Delete { id, if_match: if_match.clone() }, bytes));
        }
        let document = self.document()?;
        let bytes = Envelope::of_document(&document)?.json_bytes()?;
        let operation = match &self.change {
            Change::Create => DocumentOperation::Create(document),
            Change::Nothing { etag: if_match }
            | Change::Update { if_match }
            | Change::Delete { if_match, .. } => {
                DocumentOperation::Replace { document, if_match: if_match.clone() }
            }
        };
        Ok((operation, bytes))
    }

    fn document(&self) -> Result<Document> {
        Ok(Document {
            id: self.entity.id(),
            partition_key: self.entity.partition_key(),
            document_type: self.entity.document_type().to_owned(),
            data: self.entity.data()?,
            ttl_seconds: -1,
            deleted: matches!(self.change, Change::Delete { .. }),
            etag: ETag::new(""),
            written_at: Timestamp::default(),
        })
    }
}

pub(crate) fn take_entity<T: Entity>(tracked: TrackedEntity) -> Option<T> {
    (tracked.entity as Box<dyn Any>).downcast::<T>().ok().map(|entity| *entity)
}

/// A type-erased entity.
pub(crate) trait AnyEntity: Any + Send + Sync {
    fn id(&self) -> String;
    fn partition_key(&self) -> String;
    fn document_type(&self) -> &'static str;
    fn data(&self) -> Result<Bytes>;
    fn collect(&self) -> Vec<RaisedEvent>;
    fn stamp(&mut self, now: Timestamp);
    /// Records that the entity is saved: it has no pending events and is no longer new.
    fn mark_saved(&mut self);
}

impl<T: Entity> AnyEntity for T {
    fn id(&self) -> String {
        Entity::id(self)
    }

    fn partition_key(&self) -> String {
        Entity::partition_key(self)
    }

    fn document_type(&self) -> &'static str {
        T::TYPE
    }

    fn data(&self) -> Result<Bytes> {
        let json = serde_json::to_vec(self).map_err(|e| {
            let id = Entity::id(self);
            Error::permanent(format!("{} {id} cannot be serialised as JSON", T::TYPE))
                .with_source(e)
        })?;
        Ok(Bytes::from(json))
    }

    fn collect(&self) -> Vec<RaisedEvent> {
        self.pending().collect(self)
    }

    fn stamp(&mut self, now: Timestamp) {
        self.pending_mut().stamp(now);
    }

    fn mark_saved(&mut self) {
        *self.pending_mut() = PendingEvents::new();
    }
}
