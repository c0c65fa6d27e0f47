//! A store in a schema of its own on the named server, and transactions of an application.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_conformance::store::inbox::{Delivery, HandlerError};
use postrider_conformance::store::{
    PositionTime, PruneUnit, StoreFeatures, StoreHarness, Support, WriterConcurrency,
};
use postrider_core::{
    ConsumerName, EventId, Handled, InboxOptions, NewEvent, OnDuplicate, Result, Timestamp,
};
use postrider_store_sqlserver::{
    SqlServerClient, SqlServerConfig, SqlServerInbox, SqlServerStore, sqlserver_error,
};
use uuid::Uuid;

use crate::support::HAS_ROW_VERSIONS;

pub(crate) struct SqlServerHarness {
    store: SqlServerStore,
    options: SqlServerConfig,
    pub(super) schema: String,
    writers: WriterConcurrency,
}

/// Returns a query for the statements that take a schema away, in their order.
fn build_teardown_query(schema: &str) -> String {
    format!(
        "select convert(nvarchar(400), q.statement) from (
            select 1 as step, N'drop ' + case o.type when 'P' then N'procedure'
                when 'U' then N'table' else N'function' end + N' [{schema}].' + quotename(o.name)
                as statement
            from sys.objects as o
            where o.schema_id = schema_id(N'{schema}') and o.type in ('P', 'U', 'FN', 'IF', 'TF')
            union all select 2, N'drop sequence [{schema}].[sequence]'
            union all select 3, case p.type when 'R' then N'drop role ' else N'drop user ' end
                + quotename(p.name)
            from sys.database_principals as p where p.name like N'{schema}.%'
            union all select 4, N'drop schema [{schema}]'
        ) as q order by q.step"
    )
}

/// An application's transaction on a connection of its own; dropping it closes that, which rolls
/// back.
pub(crate) struct OpenTransaction(SqlServerClient);

async fn execute_batch(client: &mut SqlServerClient, sql: &str) {
    let answer = client.simple_query(sql).await.expect("the server answers");
    answer.into_results().await.expect("the statement is good");
}

impl Drop for SqlServerHarness {
    fn drop(&mut self) {
        let options = self.options.clone();
        let sql = build_teardown_query(&self.schema);
        // A test's own runtime is ending.
        let gone = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                let store = SqlServerStore::open(options).await.expect("the store is there");
                let mut client = store.connect().await.expect("a connection");
                let answer = client.simple_query(sql).await.expect("the server answers");
                for row in answer.into_first_result().await.expect("the query is good") {
                    execute_batch(&mut client, row.get(0).expect("a statement")).await;
                }
            });
        });
        if gone.join().is_err() {
            eprintln!("schema {} is left on the server", self.schema);
        }
    }
}

#[async_trait]
impl StoreHarness for SqlServerHarness {
    type Store = SqlServerStore;
    type Transaction = OpenTransaction;

    async fn fresh(partitions: u32) -> Self {
        let connection = std::env::var("POSTRIDER_TEST_SQLSERVER").expect("it names a server");
        let unique = Uuid::now_v7().simple().to_string();
        let schema = format!("pt_{}", &unique[unique.len() - 16..]);
        let options =
            SqlServerConfig::new(connection).schema(&schema).partitions(partitions).connections(6);
        let store = SqlServerStore::open(options.clone()).await.expect("the store opens");
        let mut client = store.connect().await.expect("a connection");
        let answer = client.simple_query(HAS_ROW_VERSIONS).await.expect("the server answers");
        let rows = answer.into_first_result().await.expect("the statement is good");
        let writers = if rows.is_empty() {
            WriterConcurrency::BlockingReaders
        } else {
            WriterConcurrency::Concurrent
        };
        let harness = Self { store, options, schema, writers };
        let schema = &harness.schema;
        let table = format!(
            "create table [{schema}].application (id nvarchar(50) primary key, value nvarchar(50))"
        );
        execute_batch(&mut client, &table).await;
        harness
    }

    fn store(&self) -> Arc<SqlServerStore> {
        Arc::new(self.store.clone())
    }

    fn features(&self) -> StoreFeatures {
        StoreFeatures {
            writers: self.writers,
            documents: Support::Yes,
            raising: Support::Yes,
            pruning: PruneUnit::Events,
            times: PositionTime::OfTheLook,
        }
    }

    async fn begin(&self) -> OpenTransaction {
        let mut client = self.store.connect().await.expect("a connection");
        execute_batch(&mut client, "begin transaction").await;
        OpenTransaction(client)
    }

    async fn append(
        &self,
        open: &mut OpenTransaction,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        self.store.outbox().append(&mut open.0, events).await
    }

    async fn append_ignoring_repeats(
        &self,
        open: &mut OpenTransaction,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        self.store.outbox().append_with(&mut open.0, events, OnDuplicate::Ignore).await
    }

    async fn cancel(&self, open: &mut OpenTransaction, id: EventId) -> Result<bool> {
        self.store.outbox().cancel(&mut open.0, id).await
    }

    async fn handle_delivery(&self, delivery: Delivery) -> Result<Handled<u64>, HandlerError> {
        let inbox = SqlServerInbox::new(self.store.clone(), InboxOptions::default())?;
        let outbox = self.store.outbox();
        let handled = inbox.handle(&delivery.consumer, delivery.id, move |tx| {
            Box::pin(async move {
                outbox.append(tx, &[delivery.effect]).await?;
                delivery.outcome
            })
        });
        handled.await
    }

    async fn note_delivery(&self, open: &mut OpenTransaction, delivery: Delivery) -> Result<bool> {
        self.store.outbox().first_time(&mut open.0, &delivery.consumer, delivery.id).await
    }

    async fn prune_inbox(
        &self,
        options: InboxOptions,
        consumer: &ConsumerName,
        oldest: Option<Timestamp>,
    ) -> Result<u64> {
        SqlServerInbox::new(self.store.clone(), options)?.prune(consumer, oldest, 10).await
    }

    async fn write_row(&self, open: &mut OpenTransaction, id: &str, value: &str) {
        let schema = &self.schema;
        let insert = format!("insert into [{schema}].application (id, value) values (@P1, @P2)");
        open.0.execute(insert, &[&id, &value]).await.expect("insert");
    }

    async fn read_row(&self, id: &str) -> Option<String> {
        let mut client = self.store.connect().await.expect("a connection");
        let schema = &self.schema;
        let select = format!("select value from [{schema}].application where id = @P1");
        let found = client.query(select, &[&id]).await.expect("select");
        let row = found.into_row().await.expect("an answer");
        row.and_then(|row| row.get::<&str, _>(0).map(str::to_owned))
    }

    async fn commit(&self, mut open: OpenTransaction) -> Result<()> {
        let done = async { open.0.simple_query("commit transaction").await?.into_results().await };
        done.await.map(drop).map_err(|error| sqlserver_error("commit", error))
    }

    async fn rollback(&self, mut open: OpenTransaction) {
        execute_batch(&mut open.0, "if @@trancount > 0 rollback transaction").await;
    }

    async fn advance_time(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    async fn raise_partitions(&self, count: u32) -> Result<()> {
        self.store.raise_partitions(count).await
    }
}
