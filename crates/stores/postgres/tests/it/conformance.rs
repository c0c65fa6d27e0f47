//! The shared suites, on this store, against both server versions.
//!
//! The application's transaction lives on a task with a connection of its own, because
//! `tokio-postgres`'s borrows its connection: each step is sent there and answered.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use postrider_conformance::store::inbox::{Delivery, HandlerError};
use postrider_conformance::store::{
    PositionTime, PruneUnit, StoreFeatures, StoreHarness, Support, WriterConcurrency,
};
use postrider_core::{
    ConsumerName, EventId, Feed, Handled, InboxOptions, NewEvent, OnDuplicate, PartitionId, Result,
    Timestamp,
};
use postrider_servers::postgres::Version;
use postrider_store_postgres::{PostgresInbox, PostgresStore, postgres_error};
use tokio::sync::{mpsc, oneshot};
use tokio_postgres::{Client, Transaction};

use crate::support::Fixture;

type Step = Box<dyn for<'a> FnOnce(&'a Transaction<'_>) -> BoxFuture<'a, ()> + Send>;

/// An open transaction; dropping it ends the channels, upon which its task rolls back.
pub(crate) struct OpenTransaction {
    steps: mpsc::UnboundedSender<Step>,
    end: oneshot::Sender<End>,
    done: oneshot::Receiver<std::result::Result<(), tokio_postgres::Error>>,
}

enum End {
    Commit,
    Rollback,
}

impl OpenTransaction {
    fn from_client(mut client: Client) -> Self {
        let (steps, mut to_do) = mpsc::unbounded_channel::<Step>();
        let (end, ended) = oneshot::channel();
        let (finished, done) = oneshot::channel();
        tokio::spawn(async move {
            let tx = client.transaction().await.expect("begin");
            while let Some(step) = to_do.recv().await {
                step(&tx).await;
            }
            let result = match ended.await {
                Ok(End::Commit) => tx.commit().await,
                Ok(End::Rollback) | Err(_) => tx.rollback().await,
            };
            // A dropped transaction's owner may be gone.
            let _ = finished.send(result);
        });
        Self { steps, end, done }
    }

    async fn run<T: Send + 'static>(
        &self,
        step: impl for<'a> FnOnce(&'a Transaction<'_>) -> BoxFuture<'a, T> + Send + 'static,
    ) -> T {
        let (answer, answered) = oneshot::channel();
        let step: Step = Box::new(move |tx| {
            Box::pin(async move {
                // Nobody listens any more when the asking test has failed.
                let _ = answer.send(step(tx).await);
            })
        });
        assert!(self.steps.send(step).is_ok(), "its task runs");
        answered.await.expect("its task runs")
    }

    async fn end(self, how: End) -> std::result::Result<(), tokio_postgres::Error> {
        assert!(self.end.send(how).is_ok(), "its task runs");
        drop(self.steps);
        self.done.await.expect("its task runs")
    }
}

/// A store in a database of its own. The number is the server's major version.
pub(crate) struct PostgresHarness<const VERSION: u32>(Fixture, PartitionId);

#[async_trait]
impl<const VERSION: u32> StoreHarness for PostgresHarness<VERSION> {
    type Store = PostgresStore;
    type Transaction = OpenTransaction;
    const REQUIRES_OPTIONAL: bool = true;

    async fn fresh(partitions: u32) -> Self {
        let version = Version::ALL.into_iter().find(|version| version.major() == VERSION);
        let fixture = Fixture::new(version.expect("one that is installed"), partitions).await;
        let table = "CREATE TABLE application (id text PRIMARY KEY, value text NOT NULL)";
        fixture.connect().await.batch_execute(table).await.expect("table");
        Self(fixture, PartitionId::numbered(0, partitions))
    }

    fn store(&self) -> Arc<PostgresStore> {
        Arc::new(self.0.store.clone())
    }

    fn features(&self) -> StoreFeatures {
        StoreFeatures {
            writers: WriterConcurrency::Concurrent,
            documents: Support::Yes,
            raising: Support::Yes,
            pruning: PruneUnit::Segments,
            times: PositionTime::OfTheLook,
        }
    }

    async fn begin(&self) -> OpenTransaction {
        OpenTransaction::from_client(self.0.connect().await)
    }

    async fn append(
        &self,
        open: &mut OpenTransaction,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        let outbox = self.0.store.outbox();
        let events = events.to_vec();
        open.run(move |tx| Box::pin(async move { outbox.append(tx, &events).await })).await
    }

    async fn append_ignoring_repeats(
        &self,
        open: &mut OpenTransaction,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        let outbox = self.0.store.outbox();
        let events = events.to_vec();
        open.run(move |tx| {
            Box::pin(async move { outbox.append_with(tx, &events, OnDuplicate::Ignore).await })
        })
        .await
    }

    async fn cancel(&self, open: &mut OpenTransaction, id: EventId) -> Result<bool> {
        let outbox = self.0.store.outbox();
        open.run(move |tx| Box::pin(async move { outbox.cancel(tx, id).await })).await
    }

    async fn handle_delivery(&self, delivery: Delivery) -> Result<Handled<u64>, HandlerError> {
        let inbox = PostgresInbox::new(self.0.store.clone(), InboxOptions::default())?;
        let outbox = self.0.store.outbox();
        let handled = inbox.handle(&delivery.consumer, delivery.id, move |tx| {
            Box::pin(async move {
                outbox.append(tx, &[delivery.effect]).await?;
                delivery.outcome
            })
        });
        handled.await
    }

    async fn note_delivery(&self, open: &mut OpenTransaction, delivery: Delivery) -> Result<bool> {
        let outbox = self.0.store.outbox();
        let Delivery { consumer, id, .. } = delivery;
        open.run(move |tx| Box::pin(async move { outbox.first_time(tx, &consumer, id).await }))
            .await
    }

    async fn prune_inbox(
        &self,
        options: InboxOptions,
        consumer: &ConsumerName,
        oldest: Option<Timestamp>,
    ) -> Result<u64> {
        PostgresInbox::new(self.0.store.clone(), options)?.prune(consumer, oldest, 10).await
    }

    async fn write_row(&self, open: &mut OpenTransaction, id: &str, value: &str) {
        let id = id.to_owned();
        let value = value.to_owned();
        open.run(move |tx| {
            Box::pin(async move {
                let insert = "INSERT INTO application VALUES ($1, $2)";
                tx.execute(insert, &[&id, &value]).await.map(drop)
            })
        })
        .await
        .expect("insert");
    }

    async fn read_row(&self, id: &str) -> Option<String> {
        let select = "SELECT value FROM application WHERE id = $1";
        let found = self.0.connect().await.query_opt(select, &[&id]).await.expect("read");
        found.map(|row| row.get(0))
    }

    async fn commit(&self, open: OpenTransaction) -> Result<()> {
        open.end(End::Commit).await.map_err(|error| postgres_error("commit", error))
    }

    async fn rollback(&self, open: OpenTransaction) {
        open.end(End::Rollback).await.expect("rollback");
    }

    async fn advance_time(&self, duration: Duration) {
        // The time of what was appended until now is that of this look at the latest.
        self.0.store.head(&self.1).await.expect("readable");
        tokio::time::sleep(duration).await;
    }

    async fn raise_partitions(&self, count: u32) -> Result<()> {
        self.0.store.raise_partitions(count).await
    }
}

mod on_15 {
    type Harness = super::PostgresHarness<15>;
    postrider_conformance::store_suite!(Harness);
    postrider_conformance::source_suite!(postrider_conformance::source::FeedHarness<Harness>);
}

mod on_18 {
    use postrider_conformance::source::FeedHarness;

    type Harness = super::PostgresHarness<18>;
    postrider_conformance::store_suite! { #[ignore = "matrix"] Harness }
    postrider_conformance::source_suite! { #[ignore = "matrix"] FeedHarness<Harness> }
}
