//! Transactions, in which events and documents become visible together.
//!
//! Invariant: positions are assigned at commit, under the outbox lock, so a long transaction never
//! commits behind a reader.

use std::collections::HashSet;

use postrider_core::limits::MAX_APPEND_EVENTS;
use postrider_core::{
    DocumentError, DocumentOperation, Error, Event, EventId, NewEvent, OnDuplicate, Result,
    SavedDocument, key_hash,
};

use crate::MemoryStore;

struct StagedEvent {
    event: Event,
    key_hash: u32,
    on_duplicate: OnDuplicate,
}

/// An open transaction. Dropping it rolls it back.
#[must_use = "a transaction that is not committed is rolled back"]
pub struct MemoryTransaction {
    store: MemoryStore,
    events: Vec<StagedEvent>,
    /// The ids that the caller chose. Only these can be duplicates, because generated ids never
    /// repeat.
    given: HashSet<EventId>,
    operations: Vec<(String, DocumentOperation)>,
    /// The events for later that this transaction deletes when it commits.
    cancelled: HashSet<EventId>,
}

impl Drop for MemoryTransaction {
    fn drop(&mut self) {
        for id in &self.cancelled {
            self.store.inner.outbox_mut().later.locked.remove(id);
        }
    }
}

impl MemoryStore {
    /// Opens a transaction. Any number may be open; none waits for another.
    pub fn begin(&self) -> MemoryTransaction {
        MemoryTransaction {
            store: self.clone(),
            events: Vec::new(),
            given: HashSet::new(),
            operations: Vec::new(),
            cancelled: HashSet::new(),
        }
    }

    /// Appends events in a transaction of their own.
    ///
    /// # Errors
    /// As [`MemoryTransaction::append`].
    pub fn append(&self, events: &[NewEvent]) -> Result<Vec<EventId>> {
        let mut transaction = self.begin();
        let ids = transaction.append(events)?;
        transaction.commit()?;
        Ok(ids)
    }

    /// Cancels an event for later in a transaction of its own; see [`MemoryTransaction::cancel`].
    pub fn cancel(&self, id: EventId) -> bool {
        let mut transaction = self.begin();
        transaction.cancel(id) && transaction.commit().is_ok()
    }
}

impl MemoryTransaction {
    /// Stages events, in order; an id that is already there is an error. Returns their ids.
    ///
    /// # Errors
    /// `Permanent` for an id that was appended before or too many events; nothing was staged.
    pub fn append(&mut self, events: &[NewEvent]) -> Result<Vec<EventId>> {
        self.append_with(events, OnDuplicate::Fail)
    }

    /// Stages events, in order, with a choice for repeated ids. Returns their ids.
    ///
    /// # Errors
    /// As [`append`](Self::append). With [`OnDuplicate::Ignore`], a repeated id is not an error.
    pub fn append_with(
        &mut self,
        events: &[NewEvent],
        on_duplicate: OnDuplicate,
    ) -> Result<Vec<EventId>> {
        if self.events.len() + events.len() > MAX_APPEND_EVENTS {
            return Err(Error::permanent(format!(
                "a transaction takes at most {MAX_APPEND_EVENTS} events"
            ))
            .with_remedy("split it"));
        }
        let inner = &self.store.inner;
        let given = || events.iter().filter_map(NewEvent::id);
        if on_duplicate == OnDuplicate::Fail {
            let mut fresh = HashSet::new();
            let outbox = inner.outbox();
            let mut taken = |id: &EventId| {
                let is_kept = outbox.ids.contains(id) && !self.cancelled.contains(id);
                self.given.contains(id) || is_kept || !fresh.insert(*id)
            };
            if let Some(id) = given().find(|id| taken(id)) {
                let error = Error::permanent(format!("event {id} was appended before"));
                return Err(error.with_remedy("ignore repetitions or drop the id"));
            }
        }
        let mut ids = Vec::with_capacity(events.len());
        for new in events {
            let staged = new.id().is_none_or(|id| self.given.insert(id));
            let event = new.clone().identified(|| inner.fresh_id());
            ids.push(event.id());
            if staged {
                let key_hash = key_hash(event.key());
                self.events.push(StagedEvent { event, key_hash, on_duplicate });
            }
        }
        Ok(ids)
    }

    /// Cancels an event for later. Returns `false` if it does not wait, or if another open
    /// transaction has cancelled it.
    pub fn cancel(&mut self, id: EventId) -> bool {
        let mut outbox = self.store.inner.outbox_mut();
        let is_cancelled = if outbox.ids.contains(&id) && !self.cancelled.contains(&id) {
            outbox.later.find(id).is_some()
                && outbox.later.locked.insert(id)
                && self.cancelled.insert(id)
        } else {
            let mut staged = self.events.iter().map(|staged| &staged.event);
            staged.any(|event| event.id() == id && event.not_before().is_some())
        };
        if is_cancelled {
            self.events.retain(|staged| staged.event.id() != id);
            self.given.remove(&id);
        }
        is_cancelled
    }

    /// Stages a write to a document; it is checked at commit.
    pub fn write_document(
        &mut self,
        partition_key: impl Into<String>,
        operation: DocumentOperation,
    ) {
        self.operations.push((partition_key.into(), operation));
    }

    /// Makes everything visible at once.
    ///
    /// # Errors
    /// `Permanent` when another transaction committed one of the ids meanwhile, or a document
    /// was not as expected; then nothing was saved.
    pub fn commit(self) -> Result<()> {
        match self.save() {
            Ok(_) => Ok(()),
            Err(DocumentError::Store(error)) => Err(error),
            Err(other) => Err(Error::permanent("commit a transaction").with_source(other)),
        }
    }

    /// Forgets everything that was staged; the same as dropping it.
    pub fn rollback(self) {}

    /// Writes all staged documents and events under their locks. After an error, nothing is
    /// written.
    pub(crate) fn save(mut self) -> Result<Vec<SavedDocument>, DocumentError> {
        let inner = &self.store.inner;
        let now = inner.clock.now();
        let random = inner.ten_random_bytes();
        let mut documents = (!self.operations.is_empty()).then(|| inner.documents());
        let plan = match &documents {
            Some(documents) => documents.plan(&self.operations, now)?,
            None => Default::default(),
        };
        let mut outbox = inner.outbox_mut();
        let mut events = Vec::with_capacity(self.events.len());
        for staged in self.events.drain(..) {
            let id = staged.event.id();
            if !outbox.ids.contains(&id) || self.cancelled.contains(&id) {
                events.push(staged);
            } else if staged.on_duplicate == OnDuplicate::Fail {
                return Err(DocumentError::Conflict { id: id.to_string() });
            }
        }
        for id in self.cancelled.drain() {
            outbox.later.remove(id);
            outbox.ids.remove(&id);
        }
        let has_events = !events.is_empty();
        for staged in events {
            outbox.push(staged.event, staged.key_hash, now, random);
        }
        drop(outbox);
        let saved = documents.as_mut().map(|documents| documents.apply(plan)).unwrap_or_default();
        drop(documents);
        if has_events {
            inner.wakeup.notify_waiters();
        }
        Ok(saved)
    }
}
