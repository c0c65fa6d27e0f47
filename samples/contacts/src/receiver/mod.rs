//! The receiver: a consumer of the contacts' events, such as any other service would have.
//!
//! Invariant: only signed data is trusted. A 2xx response means that the event is in the journal,
//! once, however often it is delivered.

mod journal;
#[cfg(feature = "postgres")]
mod postgres;
mod sqlite;
mod stream;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use postrider::sinks::webhook::verify::Verifier;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

#[cfg(test)]
pub(crate) use journal::NoJournal;
pub use journal::ReceivedEvent;
pub(crate) use journal::{Arrival, Journal, Receipt};
#[cfg(feature = "postgres")]
pub(crate) use postgres::PostgresJournal;
pub(crate) use sqlite::SqliteJournal;
pub use stream::EventStream;

use crate::problem::Problem;

/// Most event streams at a time.
const MAX_STREAMS: usize = 64;

/// Receives events, keeps them in a journal, and tells those who follow it.
pub(crate) struct Receiver {
    pub(crate) verifier: Option<Verifier>,
    /// Set in a demonstration, to show what a refusal does.
    pub(crate) is_failing: Arc<AtomicBool>,
    journal: Arc<dyn Journal>,
    arrivals: watch::Sender<u64>,
    streams: Arc<Semaphore>,
}

impl Receiver {
    /// Without a verifier nothing is received.
    pub(crate) fn new(verifier: Option<Verifier>, journal: Arc<dyn Journal>) -> Self {
        let streams = Arc::new(Semaphore::new(MAX_STREAMS));
        let is_failing = Arc::default();
        Self { verifier, is_failing, journal, arrivals: watch::Sender::new(0), streams }
    }

    pub(crate) fn follow(&self, last: u64, draining: CancellationToken) -> EventStream {
        EventStream::new(Arc::clone(&self.journal), self.arrivals.subscribe(), draining, last)
    }

    /// What arrives from the opening of the journal on.
    pub(crate) fn follow_new(&self, draining: CancellationToken) -> EventStream {
        self.follow(self.journal.opened_at(), draining)
    }

    pub(crate) fn journal_identity(&self) -> Uuid {
        self.journal.identity()
    }

    pub(crate) fn stream_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.streams).try_acquire_owned().ok()
    }

    pub(crate) async fn receive(&self, arrival: Arrival) -> Result<Receipt, Problem> {
        let receipt = self.journal.receive(arrival).await?;
        if receipt == Receipt::First {
            self.arrivals.send_modify(|count| *count += 1);
        }
        Ok(receipt)
    }
}
