//! The shared suites, on this store.
//!
//! The application's transaction lives on a thread with a connection of its own, because
//! `rusqlite`'s borrows its connection: each step is sent there and answered.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use postrider_app::{Inbox, Outbox};
use postrider_conformance::store::inbox::{Delivery, HandlerError};
use postrider_conformance::store::{
    PositionTime, PruneUnit, StoreFeatures, StoreHarness, Support, WriterConcurrency,
};
use postrider_core::{EventId, Handled, NewEvent, OnDuplicate, Received, Result};
use postrider_store_sqlite::{SqliteStore, sqlite_error};
use rusqlite::{OptionalExtension, Transaction, TransactionBehavior};

use crate::support::Fixture;

pub(crate) struct SqliteHarness(Fixture);

type Step = Box<dyn FnOnce(&Transaction<'_>) + Send>;

/// An open transaction; dropping it ends the channel, upon which its thread rolls back.
pub(crate) struct OpenTransaction {
    steps: Option<Sender<Step>>,
    end: Option<Sender<TransactionEnd>>,
    done: Receiver<rusqlite::Result<()>>,
}

enum TransactionEnd {
    Commit,
    Rollback,
}

impl OpenTransaction {
    fn run<T: Send + 'static>(
        &self,
        step: impl FnOnce(&Transaction<'_>) -> T + Send + 'static,
    ) -> T {
        let (answer, answered) = channel();
        let step: Step = Box::new(move |tx| {
            // Nobody listens any more when the asking test has failed.
            let _ = answer.send(step(tx));
        });
        let steps = self.steps.as_ref().expect("open");
        steps.send(step).expect("its thread runs");
        answered.recv().expect("its thread runs")
    }

    fn end(mut self, how: TransactionEnd) -> rusqlite::Result<()> {
        self.end.take().expect("open").send(how).expect("its thread runs");
        self.steps = None;
        self.done.recv().expect("its thread runs")
    }
}

impl Drop for OpenTransaction {
    fn drop(&mut self) {
        self.steps = None;
        if self.end.take().is_some() {
            // Waits for the rollback, so that the next transaction need not.
            let _ = self.done.recv();
        }
    }
}

#[async_trait]
impl StoreHarness for SqliteHarness {
    type Store = SqliteStore;
    type Transaction = OpenTransaction;

    async fn fresh(partitions: u32) -> Self {
        let fixture = Fixture::new(partitions).await;
        let table = "CREATE TABLE application (id TEXT PRIMARY KEY, value TEXT NOT NULL)";
        fixture.connect().execute_batch(table).expect("table");
        Self(fixture)
    }

    fn store(&self) -> Arc<SqliteStore> {
        Arc::new(self.0.store.clone())
    }

    fn features(&self) -> StoreFeatures {
        StoreFeatures {
            writers: WriterConcurrency::OneAtATime,
            documents: Support::Yes,
            raising: Support::Yes,
            pruning: PruneUnit::Events,
            times: PositionTime::OfTheAppend,
        }
    }

    async fn begin(&self) -> OpenTransaction {
        let mut connection = self.0.connect();
        let (steps, to_do) = channel::<Step>();
        let (end, ended) = channel();
        let (finished, done) = channel();
        std::thread::spawn(move || {
            let tx = connection
                .transaction_with_behavior(TransactionBehavior::Immediate)
                .expect("the write lock comes free");
            to_do.iter().for_each(|step| step(&tx));
            let result = match ended.try_recv() {
                Ok(TransactionEnd::Commit) => tx.commit(),
                Ok(TransactionEnd::Rollback) | Err(_) => tx.rollback(),
            };
            // A dropped transaction's owner may be gone.
            let _ = finished.send(result);
        });
        OpenTransaction { steps: Some(steps), end: Some(end), done }
    }

    async fn append(
        &self,
        open: &mut OpenTransaction,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        let events = events.to_vec();
        open.run(move |tx| Outbox::new().append_blocking(tx, &events))
    }

    async fn append_ignoring_repeats(
        &self,
        open: &mut OpenTransaction,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        let events = events.to_vec();
        open.run(move |tx| {
            Outbox::new().on_duplicate(OnDuplicate::Ignore).append_blocking(tx, &events)
        })
    }

    async fn cancel(&self, open: &mut OpenTransaction, id: EventId) -> Result<bool> {
        open.run(move |tx| Outbox::new().cancel_blocking(tx, id))
    }

    async fn handle_delivery(&self, delivery: Delivery) -> Result<Handled<u64>, HandlerError> {
        let Delivery { consumer, id, effect, outcome, .. } = delivery;
        let inbox = Inbox::new(Mutex::new(self.0.connect()), consumer.as_str());
        let handling = tokio::task::spawn_blocking(move || {
            let handled = inbox.handle_once_blocking(&Received::new(id), |tx, _| {
                Outbox::new().append_blocking(tx, std::slice::from_ref(&effect))?;
                outcome.as_ref().map(drop).map_err(|error| HandlerError::from(error.to_string()))
            });
            match handled {
                Ok(true) => outcome.map(Handled::Now),
                Ok(false) => Ok(Handled::Before),
                Err(error) => outcome.and(Err(error.into())),
            }
        });
        handling.await?
    }

    async fn note_delivery(&self, open: &mut OpenTransaction, delivery: Delivery) -> Result<bool> {
        open.run(move |tx| {
            Outbox::new().first_time_blocking(tx, delivery.consumer.as_str(), delivery.id)
        })
    }

    async fn write_row(&self, open: &mut OpenTransaction, id: &str, value: &str) {
        let values = (id.to_owned(), value.to_owned());
        open.run(move |tx| tx.execute("INSERT INTO application VALUES (?1, ?2)", values))
            .expect("insert");
    }

    async fn read_row(&self, id: &str) -> Option<String> {
        let select = "SELECT value FROM application WHERE id = ?1";
        self.0.connect().query_row(select, [id], |row| row.get(0)).optional().expect("read")
    }

    async fn commit(&self, open: OpenTransaction) -> Result<()> {
        open.end(TransactionEnd::Commit).map_err(|error| sqlite_error("commit", error))
    }

    async fn rollback(&self, open: OpenTransaction) {
        open.end(TransactionEnd::Rollback).expect("rollback");
    }

    async fn advance_time(&self, duration: Duration) {
        // An application's events get their times from SQLite, whose clock cannot be moved.
        tokio::time::sleep(duration).await;
    }

    async fn raise_partitions(&self, count: u32) -> Result<()> {
        self.0.store.raise_partitions(count).await
    }
}

#[tokio::test]
async fn a_heartbeat_brings_the_news() {
    postrider_conformance::store::check_news::<SqliteHarness>().await;
}

postrider_conformance::store_suite!(
    SqliteHarness,
    an_id_outlives_every_redelivery = "postrider-app forgets ids by their age alone"
);
postrider_conformance::source_suite!(postrider_conformance::source::FeedHarness<SqliteHarness>);
