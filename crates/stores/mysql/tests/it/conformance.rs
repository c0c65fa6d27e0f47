//! The shared suites. The store has only the privileges that `postrider_grant` gives.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use postrider_conformance::source::FeedHarness;
use postrider_conformance::store::inbox::{Delivery, HandlerError};
use postrider_conformance::store::{
    PositionTime, PruneUnit, StoreFeatures, StoreHarness, Support, WriterConcurrency,
};
use postrider_core::{
    ConsumerName, EventId, Handled, InboxOptions, NewEvent, OnDuplicate, Result, Timestamp,
};
use postrider_servers::mysql::Version;
use postrider_store_mysql::{MySqlInbox, MySqlStore, Outbox, mysql_error};

use crate::support::{Account, Fixture, connect};

const SERVERS: [Version; 5] =
    [Version::V9, Version::MariaDb, Version::V8, Version::V84, Version::MariaDb11];

/// The second store is the application's, which needs other privileges for its inbox.
struct Harness<const SERVER: usize>(Fixture, MySqlStore);

#[async_trait]
impl<const SERVER: usize> StoreHarness for Harness<SERVER> {
    type Store = MySqlStore;
    type Transaction = Conn;
    const REQUIRES_OPTIONAL: bool = true;
    const MOVES_CHECKPOINTS_TOGETHER: bool = true;

    async fn fresh(partitions: u32) -> Self {
        let mut fixture = Fixture::quick(SERVERS[SERVER], partitions).await;
        let application = fixture.store;
        fixture.store = Account::create(&fixture.database, &["relay", "documents"]).open().await;
        Self(fixture, application)
    }

    fn store(&self) -> Arc<MySqlStore> {
        Arc::new(self.0.store.clone())
    }

    fn features(&self) -> StoreFeatures {
        StoreFeatures {
            writers: WriterConcurrency::Concurrent,
            documents: Support::Yes,
            raising: Support::Yes,
            pruning: PruneUnit::Events,
            times: PositionTime::OfTheLook,
        }
    }

    async fn begin(&self) -> Conn {
        let mut tx = connect(&self.0.database.url()).await;
        tx.query_drop("BEGIN").await.unwrap();
        tx
    }

    async fn append(&self, tx: &mut Conn, events: &[NewEvent]) -> Result<Vec<EventId>> {
        Outbox::new().append(tx, events).await
    }

    async fn append_ignoring_repeats(
        &self,
        tx: &mut Conn,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        Outbox::new().append_with(tx, events, OnDuplicate::Ignore).await
    }

    async fn cancel(&self, tx: &mut Conn, id: EventId) -> Result<bool> {
        Outbox::new().cancel(tx, id).await
    }

    async fn handle_delivery(&self, delivery: Delivery) -> Result<Handled<u64>, HandlerError> {
        let inbox = MySqlInbox::new(self.1.clone(), InboxOptions::default())?;
        let handled = inbox.handle(&delivery.consumer, delivery.id, move |tx| {
            Box::pin(async move {
                Outbox::new().append(tx, &[delivery.effect]).await?;
                delivery.outcome
            })
        });
        handled.await
    }

    async fn note_delivery(&self, tx: &mut Conn, delivery: Delivery) -> Result<bool> {
        Outbox::new().first_time(tx, &delivery.consumer, delivery.id).await
    }

    async fn prune_inbox(
        &self,
        options: InboxOptions,
        consumer: &ConsumerName,
        oldest: Option<Timestamp>,
    ) -> Result<u64> {
        MySqlInbox::new(self.1.clone(), options)?.prune(consumer, oldest, 10).await
    }

    async fn write_row(&self, tx: &mut Conn, id: &str, value: &str) {
        tx.exec_drop("INSERT INTO orders (id, value) VALUES (?, ?)", (id, value)).await.unwrap();
    }

    async fn read_row(&self, id: &str) -> Option<String> {
        self.begin().await.exec_first("SELECT value FROM orders WHERE id = ?", (id,)).await.unwrap()
    }

    async fn commit(&self, mut tx: Conn) -> Result<()> {
        tx.query_drop("COMMIT").await.map_err(|error| mysql_error("commit", error))
    }

    async fn rollback(&self, mut tx: Conn) {
        tx.query_drop("ROLLBACK").await.unwrap();
    }

    async fn advance_time(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    async fn raise_partitions(&self, count: u32) -> Result<()> {
        self.0.store.raise_partitions(count).await
    }
}

#[tokio::test]
async fn a_heartbeat_brings_the_news() {
    postrider_conformance::store::check_news::<Harness<0>>().await;
}

postrider_conformance::store_suite!(Harness<0>);
postrider_conformance::source_suite!(FeedHarness<Harness<0>>);

mod mariadb {
    use super::*;
    postrider_conformance::store_suite! { #[ignore = "matrix"] Harness<1> }
    postrider_conformance::source_suite! { #[ignore = "matrix"] FeedHarness<Harness<1>> }
}

mod on_8 {
    use super::*;
    postrider_conformance::store_suite! { #[ignore = "matrix"] Harness<2> }
}

mod on_8_4 {
    use super::*;
    postrider_conformance::store_suite! { #[ignore = "matrix"] Harness<3> }
}

mod mariadb_11 {
    use super::*;
    postrider_conformance::store_suite! { #[ignore = "matrix, needs: mariadb11"] Harness<4> }
}
