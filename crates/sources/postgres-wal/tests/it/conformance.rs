//! The shared source suite, on an outbox's log.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_app::Outbox;
use postrider_conformance::source::{LogConsumers, SourceHarness};
use postrider_conformance::store::Support;
use postrider_core::{Error, NewEvent, Result, Source};
use postrider_servers::postgres::Version;
use postrider_source_postgres_wal::WalConfig;

use crate::wal_support::{Cluster, SLOT};

postrider_conformance::source_suite!(
    Harness,
    reading_resumes_at_every_record = "a log resumes only at the consumer's checkpoint",
    readers_begin_where_requested = "a log can't be read from a time or an earlier position",
    a_reader_tells_where_it_begins = "it needs two readers of one consumer at the same time",
    a_partition_that_ends_names_its_successors = "a log's only partition never ends",
);

struct Harness {
    log: Arc<LogConsumers>,
    cluster: Cluster,
}

#[async_trait]
impl SourceHarness for Harness {
    async fn fresh(_partitions: u32) -> Self {
        let cluster = Cluster::new(Version::V18).await;
        let source = cluster.open_wal(WalConfig::new()).await;
        source.prepare().await.expect("prepared");
        // Consumers that began before the slot would read the table instead.
        let sql = format!("SELECT pg_create_logical_replication_slot('{SLOT}', 'pgoutput')");
        cluster.connect().await.batch_execute(&sql).await.expect("a slot");
        let log = LogConsumers::begin(Arc::new(source.clone()), source.relay_store()).await;
        Self { log: Arc::new(log.expect("the consumers begin")), cluster }
    }

    fn source(&self) -> Arc<dyn Source> {
        self.log.clone()
    }

    async fn append(&self, events: &[NewEvent]) {
        let store = &self.cluster.store;
        let outbox = Outbox::new();
        let events = events.to_vec();
        let appended =
            store.transaction(move |tx| Box::pin(async move { outbox.append(tx, &events).await }));
        appended.await.expect("appended");
    }

    async fn advance_time(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn raising_support(&self) -> Support {
        Support::No
    }

    async fn raise_partitions(&self, _count: u32) -> Result<()> {
        Err(Error::unsupported("a log has one partition"))
    }
}
