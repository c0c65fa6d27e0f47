//! The shared suites. The store has only the privileges that `postrider_grant` gives.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use postrider_app::{Inbox, Outbox};
use postrider_conformance::source::FeedHarness;
use postrider_conformance::store::inbox::{Delivery, HandlerError};
use postrider_conformance::store::{
    PositionTime, PruneUnit, StoreFeatures, StoreHarness, Support, WriterConcurrency,
};
use postrider_core::{EventId, Handled, NewEvent, OnDuplicate, Received, Result};
use postrider_servers::mysql::Version;
use postrider_store_mysql::{MySqlStore, mysql_error};

use crate::driver::Connector;
use crate::support::{Account, Fixture, connect};

const SERVERS: [Version; 5] =
    [Version::V9, Version::MariaDb, Version::V8, Version::V84, Version::MariaDb11];

struct Harness<const SERVER: usize>(Fixture);

#[async_trait]
impl<const SERVER: usize> StoreHarness for Harness<SERVER> {
    type Store = MySqlStore;
    type Transaction = Conn;

    async fn fresh(partitions: u32) -> Self {
        let mut fixture = Fixture::quick(SERVERS[SERVER], partitions).await;
        fixture.store = Account::create(&fixture.database, &["relay", "documents"]).open().await;
        Self(fixture)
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
        Outbox::new().on_duplicate(OnDuplicate::Ignore).append(tx, events).await
    }

    async fn cancel(&self, tx: &mut Conn, id: EventId) -> Result<bool> {
        Outbox::new().cancel(tx, id).await
    }

    async fn handle_delivery(&self, delivery: Delivery) -> Result<Handled<u64>, HandlerError> {
        let Delivery { consumer, id, effect, outcome, .. } = delivery;
        let inbox = Inbox::new(Connector(self.0.database.url()), consumer.as_str());
        let event = Received::new(id);
        let effects = [effect];
        let result = outcome.as_ref().map(drop).map_err(ToString::to_string);
        let handled = inbox.handle_once(&event, async move |tx, _| {
            Outbox::new().append(tx, &effects).await?;
            result.map_err(HandlerError::from)
        });
        match handled.await {
            Ok(true) => outcome.map(Handled::Now),
            Ok(false) => Ok(Handled::Before),
            Err(error) => outcome.and(Err(error.into())),
        }
    }

    async fn note_delivery(&self, tx: &mut Conn, delivery: Delivery) -> Result<bool> {
        Outbox::new().first_time(tx, delivery.consumer.as_str(), delivery.id).await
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

macro_rules! store_suite {
    ($(#[$mark:meta])* $harness:ty) => {
        postrider_conformance::store_suite! {
            $(#[$mark])* $harness,
            an_id_outlives_every_redelivery = "postrider-app forgets ids by their age alone"
        }
    };
}

store_suite!(Harness<0>);
postrider_conformance::source_suite!(FeedHarness<Harness<0>>);

mod mariadb {
    use super::*;
    store_suite! { #[ignore = "matrix"] Harness<1> }
    postrider_conformance::source_suite! { #[ignore = "matrix"] FeedHarness<Harness<1>> }
}

mod on_8 {
    use super::*;
    store_suite! { #[ignore = "matrix"] Harness<2> }
}

mod on_8_4 {
    use super::*;
    store_suite! { #[ignore = "matrix"] Harness<3> }
}

mod mariadb_11 {
    use super::*;
    store_suite! { #[ignore = "matrix, needs: mariadb11"] Harness<4> }
}
