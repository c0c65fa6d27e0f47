//! The `LaterEvents` trait over the table of waiting events.
//!
//! Invariant: an event leaves that table and enters its partition under one outbox lock.

use async_trait::async_trait;
use postrider_core::{
    EventId, Key, LaterCounts, LaterEvent, LaterEvents, Moved, Result, Timestamp, key_hash,
};

use crate::MemoryStore;

/// How many events [`LaterEvents::list_later`] promises.
const MAX_LISTED: usize = 50;

#[async_trait]
impl LaterEvents for MemoryStore {
    async fn move_due(&self, limit: u32) -> Result<Moved> {
        let now = self.inner.clock.now();
        let mut outbox = self.inner.outbox_mut();
        let due = outbox.later.take_due(now, limit as usize);
        for event in &due {
            outbox.push(event.to_due(), key_hash(event.key()), now, self.inner.ten_random_bytes());
        }
        let next_due_in = outbox.later.next_due_at().map(|next| next.since(now));
        drop(outbox);
        if !due.is_empty() {
            self.inner.wakeup.notify_waiters();
        }
        Ok(Moved { events: due.len() as u64, next_due_in })
    }

    async fn count_later(&self) -> Result<LaterCounts> {
        let now = self.inner.clock.now();
        let outbox = self.inner.outbox();
        let next_due_at = outbox.later.next_due_at();
        let overdue = now.since(next_due_at.unwrap_or(now));
        Ok(LaterCounts { waiting: outbox.later.count(), next_due_at, overdue })
    }

    async fn find_later(&self, id: EventId) -> Result<Option<LaterEvent>> {
        Ok(self.inner.outbox().later.find(id).map(|(not_before, event)| LaterEvent {
            not_before,
            key: event.key().clone(),
            topic: event.topic().clone(),
            event_type: event.event_type().clone(),
        }))
    }

    async fn list_later(&self, key: &Key) -> Result<Vec<(EventId, Timestamp)>> {
        Ok(self.inner.outbox().later.list_by_key(key).take(MAX_LISTED).collect())
    }
}
