//! The received events as a stream that goes on: for pages and for a terminal.
//!
//! Invariant: a reader sees the events in the journal's order without gaps, from where it was; a
//! slow one costs a page of them in memory, and loses only what the journal keeps no longer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use postrider::Result;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::journal::{Journal, ReceivedEvent};

/// Events read from the journal at a time.
const PAGE: u32 = 50;
/// Another process may write to the same journal and cannot wake this one.
const POLL: Duration = Duration::from_secs(1);

/// The received events, from some place on; ends when the service drains.
pub struct EventStream {
    journal: Arc<dyn Journal>,
    arrivals: watch::Receiver<u64>,
    draining: CancellationToken,
    last: u64,
    read: VecDeque<ReceivedEvent>,
}

impl EventStream {
    pub(super) fn new(
        journal: Arc<dyn Journal>,
        arrivals: watch::Receiver<u64>,
        draining: CancellationToken,
        last: u64,
    ) -> Self {
        Self { journal, arrivals, draining, last, read: VecDeque::new() }
    }

    /// Waits for the next event; nothing once the service drains.
    ///
    /// # Errors
    /// As the journal's database; a `Transient` one may be called again.
    ///
    /// # Cancellation
    /// Cancel-safe: a dropped call loses nothing.
    pub async fn next(&mut self) -> Result<Option<ReceivedEvent>> {
        loop {
            if let Some(event) = self.read.pop_front() {
                self.last = event.number;
                return Ok(Some(event));
            }
            // Marked as seen before the read: what arrives during it wakes the next turn.
            self.arrivals.borrow_and_update();
            self.read.extend(self.journal.list_after(self.last, PAGE).await?);
            if !self.read.is_empty() {
                continue;
            }
            tokio::select! {
                () = self.draining.cancelled() => return Ok(None),
                _ = timeout(POLL, self.arrivals.changed()) => {}
            }
        }
    }
}
