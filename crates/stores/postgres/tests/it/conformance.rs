//! The shared suites, on this store, against both server versions.
//!
//! The application's transaction lives on a task with a connection of its own, because
//! `tokio-postgres`'s borrows its connection: each step is sent there and answered.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use postrider_app::Outbox;
use postrider_conformance::store::inbox::{Delivery, HandlerError};
use postrider_conformance::store::{
    PositionTime, PruneUnit, StoreFeatures, StoreHarness, Support, WriterConcurrency,
};
use postrider_core::{EventId, Feed, Handled, NewEvent, OnDuplicate, PartitionId, Result};
use postrider_servers::postgres::Version;
use postrider_store_postgres::{PostgresConfig, PostgresStore, postgres_error};
use tokio::sync::{mpsc, oneshot};
use tokio_postgres::{Client, Transaction};

use crate::support::{Fixture, create_database};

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
pub(crate) struct PostgresHarness<const VERSION: u32, const IS_FULL: bool = true>(
    Fixture,
    PartitionId,
);

#[async_trait]
impl<const VERSION: u32, const IS_FULL: bool> StoreHarness for PostgresHarness<VERSION, IS_FULL> {
    type Store = PostgresStore;
    type Transaction = OpenTransaction;
    async fn fresh(partitions: u32) -> Self {
        let version = Version::ALL.into_iter().find(|version| version.major() == VERSION);
        let database = create_database(version.expect("one that is installed")).await;
        let config = PostgresConfig::new(database.url())
            .tick_interval(Duration::ZERO)
            .partitions(partitions);
        #[cfg(feature = "kind")]
        if !IS_FULL {
            postrider_store_postgres::kind::install(config.clone(), true).await.expect("install");
        }
        let fixture = Fixture { database, store: PostgresStore::open(config).await.expect("open") };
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
        let outbox = Outbox::new();
        let events = events.to_vec();
        open.run(move |tx| Box::pin(async move { outbox.append(tx, &events).await })).await
    }

    async fn append_ignoring_repeats(
        &self,
        open: &mut OpenTransaction,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        let outbox = Outbox::new();
        let events = events.to_vec();
        open.run(move |tx| {
            Box::pin(
                async move { outbox.on_duplicate(OnDuplicate::Ignore).append(tx, &events).await },
            )
        })
        .await
    }

    async fn cancel(&self, open: &mut OpenTransaction, id: EventId) -> Result<bool> {
        let outbox = Outbox::new();
        open.run(move |tx| Box::pin(async move { outbox.cancel(tx, id).await })).await
    }

    async fn handle_delivery(&self, delivery: Delivery) -> Result<Handled<u64>, HandlerError> {
        let Delivery { consumer, id, effect, outcome, .. } = delivery;
        let handled = self.0.store.transaction(move |tx| {
            Box::pin(async move {
                let outbox = Outbox::new();
                if !outbox.first_time(tx, consumer.as_str(), id).await? {
                    return Ok(Handled::Before);
                }
                outbox.append(tx, &[effect]).await?;
                outcome.map(Handled::Now)
            })
        });
        handled.await
    }

    async fn note_delivery(&self, open: &mut OpenTransaction, delivery: Delivery) -> Result<bool> {
        let outbox = Outbox::new();
        let Delivery { consumer, id, .. } = delivery;
        open.run(move |tx| {
            Box::pin(async move { outbox.first_time(tx, consumer.as_str(), id).await })
        })
        .await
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
    postrider_conformance::store_suite!(
        Harness,
        an_id_outlives_every_redelivery = "postrider-app prunes its inbox by age alone",
    );
    postrider_conformance::source_suite!(postrider_conformance::source::FeedHarness<Harness>);
}

#[cfg(feature = "kind")]
mod outbox_only {
    type Harness = super::PostgresHarness<15, false>;
    postrider_conformance::store_suite!(
        Harness,
        an_event_waits_for_its_time_and_holds_no_other_back = "not installed",
        due_events_move_by_time_and_then_by_append = "not installed",
        a_moved_event_is_unchanged_and_in_its_keys_partition = "not installed",
        a_cancellation_shares_the_fate_of_its_transaction = "not installed",
        a_cancelled_id_can_be_given_another_time = "not installed",
        an_id_is_unique_among_waiting_and_other_events = "not installed",
        an_open_cancellation_holds_back_only_its_key = "not installed",
        racing_moves_and_cancellations_agree = "not installed",
        a_batch_of_documents_honours_a_time_or_is_refused = "not installed",
        a_document_is_read_with_its_version = "not installed",
        a_document_is_created_once = "not installed",
        a_write_needs_the_current_version = "not installed",
        a_write_needs_the_document = "not installed",
        a_batch_is_saved_whole_or_not_at_all = "not installed",
        events_of_a_batch_are_appended_in_order = "not installed",
        an_event_id_of_a_batch_is_saved_once = "not installed",
        an_empty_batch_does_nothing = "not installed",
        pages_show_each_document_once_in_a_stable_order = "not installed",
        a_soft_deleted_document_is_left_out_of_pages = "not installed",
        a_foreign_continuation_is_refused = "not installed",
        a_batch_above_the_limits_is_refused = "not installed",
        an_expired_document_is_gone = "not installed",
        of_two_concurrent_changes_one_wins_with_its_event = "not installed",
        a_refused_batch_names_its_cause_and_saves_nothing = "not installed",
        an_etag_never_returns = "not installed",
        limits_are_those_of_a_cosmos_batch = "not installed",
        a_continuation_of_another_type_or_store_is_refused = "not installed",
        a_handler_runs_once_per_consumer_and_a_failed_one_may_run_again = "not installed",
        of_several_deliveries_at_once_one_is_handled = "not installed",
        the_note_shares_the_fate_of_the_callers_transaction = "not installed",
        an_id_outlives_every_redelivery = "not installed",
    );
    postrider_conformance::source_suite!(postrider_conformance::source::FeedHarness<Harness>);
}

mod on_18 {
    use postrider_conformance::source::FeedHarness;

    type Harness = super::PostgresHarness<18>;
    postrider_conformance::store_suite! {
        #[ignore = "matrix"] Harness,
        an_id_outlives_every_redelivery = "postrider-app prunes its inbox by age alone",
    }
    postrider_conformance::source_suite! { #[ignore = "matrix"] FeedHarness<Harness> }
}
