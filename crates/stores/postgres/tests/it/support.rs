//! What the tests share: a store in a fresh database, on each server version, and short ways to
//! make its values.

use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::*;
use postrider_servers::postgres::{Database, Server, Version, shared};
use postrider_servers::wait::{DEADLINE, Wait};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio_postgres::{Client, NoTls};

pub(crate) use postrider_servers::on_both_versions;

pub(crate) struct Fixture {
    pub(crate) database: Database,
    pub(crate) store: PostgresStore,
}

pub(crate) const LIMIT: BatchLimit = BatchLimit { records: 1_000, bytes: 64 << 20 };
pub(crate) const TTL: Duration = Duration::from_secs(60);

/// A fresh database. Making it blocks, so it is done off the test's runtime.
pub(crate) async fn create_database(version: Version) -> Database {
    let made = tokio::task::spawn_blocking(move || shared(version).expect("a server")).await;
    made.expect("it does not panic")
}

impl Fixture {
    pub(crate) async fn new(version: Version, partitions: u32) -> Self {
        Self::with(version, |options| options.partitions(partitions)).await
    }

    pub(crate) async fn with(
        version: Version,
        set: impl FnOnce(PostgresConfig) -> PostgresConfig,
    ) -> Self {
        let database = create_database(version).await;
        let options = PostgresConfig::new(database.url()).tick_interval(Duration::ZERO);
        let store = PostgresStore::open(set(options)).await.expect("open");
        Self { database, store }
    }

    /// A connection of the application's own.
    pub(crate) async fn connect(&self) -> Client {
        open_session(&self.database.url()).await
    }

    pub(crate) async fn append(&self, events: Vec<NewEvent>) -> Vec<EventId> {
        let outbox = build_outbox(&self.store);
        let appended = self
            .store
            .transaction(move |tx| Box::pin(async move { outbox.append(tx, &events).await }));
        appended.await.expect("append")
    }

    pub(crate) async fn acquire(&self, partition: &PartitionId, relay: &str) -> HeldLease {
        self.acquire_for(partition, relay, TTL).await
    }

    pub(crate) async fn acquire_for(
        &self,
        partition: &PartitionId,
        relay: &str,
        ttl: Duration,
    ) -> HeldLease {
        match self.store.acquire(&group(), partition, &relay_id(relay), ttl).await {
            Ok(Acquired::Held(lease)) => lease,
            other => panic!("not granted: {other:?}"),
        }
    }

    pub(crate) async fn read_page(&self, partition: &PartitionId, after: &Position) -> FeedPage {
        Feed::read(&self.store, partition, after, LIMIT).await.expect("read")
    }

    /// All records of a partition, in feed order.
    pub(crate) async fn read_records(&self, partition: &PartitionId) -> Vec<Record> {
        let mut found = Vec::new();
        let mut after = Position::START;
        loop {
            let page = self.read_page(partition, &after).await;
            if page.entries.is_empty() {
                return found;
            }
            after = page.position.clone();
            found.extend(page.entries.iter().map(|entry| record(entry).clone()));
        }
    }
}

/// Returns an application's handle to the store's outbox.
fn build_outbox(store: &PostgresStore) -> Outbox {
    let tables = postrider_store_postgres::tables::Database(store.clone());
    Outbox::new().schema(tables.names().schema()).name(tables.names().outbox())
}

/// Appends by the store's own statements, as a unit of work does.
pub(crate) async fn save_events(store: &PostgresStore, events: &[NewEvent]) -> Result<()> {
    let events = events.to_vec();
    let batch = DocumentBatch { partition_key: "pk".into(), operations: Vec::new(), events };
    match store.commit(batch).await {
        Ok(_) => Ok(()),
        Err(DocumentError::Store(error)) => Err(error),
        Err(other) => panic!("refused: {other:?}"),
    }
}

/// Renews leases of [`group`].
pub(crate) async fn renew(store: &PostgresStore, leases: &[&HeldLease]) -> Result<Vec<Renewal>> {
    Ok(store.heartbeat(&group(), leases, TTL).await?.renewals)
}

pub(crate) async fn open_session(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.expect("connect");
    tokio::spawn(connection);
    client
}

/// One value of a query.
pub(crate) async fn query_value<T>(client: &Client, sql: &str) -> T
where
    T: for<'a> tokio_postgres::types::FromSql<'a>,
{
    client.query_one(sql, &[]).await.expect("a row").get(0)
}

/// Polls until a query returns true. The pause is short, because some lock waits soon time out.
pub(crate) async fn wait_until_true(client: &Client, sql: &str) {
    let wait = Wait::new(sql, DEADLINE).every(Duration::from_millis(5));
    while !query_value::<bool>(client, sql).await {
        wait.pause_async().await.expect("in time");
    }
}

/// Polls until a query in the server's database `postgres` returns this text.
pub(crate) fn wait_for_answer(server: &Server, sql: &str, wanted: &str) {
    let wait = Wait::new(sql, Duration::from_secs(30));
    wait.until(|| server.psql("postgres", sql).map(|found| found == wanted)).expect(wanted);
}

/// Polls until the standby has all that the primary has written.
pub(crate) fn wait_for_standby(primary: &Server, standby: &Server) {
    let written = primary.psql("postgres", "select pg_current_wal_insert_lsn()").expect("psql");
    wait_for_answer(standby, &format!("select pg_last_wal_replay_lsn() >= '{written}'"), "t");
}

pub(crate) fn detach_standby(standby: &Server) {
    standby.psql("postgres", "alter system set primary_conninfo = ''").expect("psql");
    standby.psql("postgres", "select pg_reload_conf()").expect("psql");
    wait_for_answer(standby, "select count(*) from pg_stat_wal_receiver", "0");
}

/// Waits until a session waits for a lock of another one, so that a schedule goes on from there.
pub(crate) async fn wait_for_lock_waiter(client: &Client) {
    let waiting = "SELECT count(*) > 0 FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event_type = 'Lock'";
    wait_until_true(client, waiting).await;
}

pub(crate) fn record(entry: &Entry) -> &Record {
    match entry {
        Entry::Record(record) => record,
        Entry::Malformed(malformed) => panic!("unreadable: {malformed:?}"),
    }
}

pub(crate) fn key(text: &str) -> Key {
    Key::new(text).expect("a valid key")
}

pub(crate) fn builder(key_text: &str) -> NewEventBuilder {
    let topic = Topic::new("orders").expect("valid");
    let event_type = EventType::new("OrderPlaced").expect("valid");
    NewEvent::builder(key(key_text), topic, event_type)
}

pub(crate) fn event(key_text: &str, payload: &str) -> NewEvent {
    let json = ContentType::new("application/json").expect("valid");
    builder(key_text).payload(json, payload.to_owned()).build().expect("within the limits")
}

pub(crate) fn p(index: u32, count: u32) -> PartitionId {
    PartitionId::numbered(index, count)
}

pub(crate) fn consumer(name: &str) -> ConsumerName {
    ConsumerName::new(name).expect("valid")
}

pub(crate) fn group() -> GroupName {
    GroupName::new("group").expect("valid")
}

pub(crate) fn relay_id(name: &str) -> RelayId {
    RelayId::new(name).expect("valid")
}

pub(crate) fn payloads(records: &[Record]) -> Vec<String> {
    let text = |record: &Record| String::from_utf8(record.event.payload().to_vec());
    records.iter().map(|record| text(record).expect("text")).collect()
}

/// Thirty thousand events of many transactions, so that statistics show how ids grow with numbers.
pub(crate) const FILL: &str = "DO $$ BEGIN FOR n IN 1..300 LOOP
        INSERT INTO postrider.outbox (key, topic, type, payload)
        SELECT 'k' || i, 't', 'T', '' FROM generate_series(1, 100) AS i;
        COMMIT;
    END LOOP; END $$";

/// Two open transactions: one with another's end behind it, so that a snapshot lists it, and one
/// behind all that have ended.
pub(crate) async fn open_two(fixture: &Fixture) -> [tokio_postgres::Client; 2] {
    let open = [fixture.connect().await, fixture.connect().await];
    let begin = "BEGIN; SELECT pg_current_xact_id()";
    open[0].batch_execute(begin).await.expect("begun");
    fixture.append(vec![event("b", "1")]).await;
    open[1].batch_execute(begin).await.expect("begun");
    open
}

/// How many rows of the outbox the server read for `work`, as it counts them itself.
pub(crate) async fn count_rows_read(
    client: &tokio_postgres::Client,
    work: impl Future<Output = ()>,
) -> i64 {
    count_rows_read_in(client, "outbox_s%", work).await
}

/// The same of the tables with such names.
pub(crate) async fn count_rows_read_in(
    client: &tokio_postgres::Client,
    tables: &str,
    work: impl Future<Output = ()>,
) -> i64 {
    let read = &format!(
        "SELECT sum(idx_tup_read + coalesce(seq_tup_read, 0))::bigint
        FROM pg_stat_user_indexes JOIN pg_stat_user_tables USING (relid)
        WHERE pg_stat_user_tables.relname LIKE '{tables}'"
    );
    // Its counts come after a while; those of the steps before must not be taken for the work's.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let before: i64 = query_value(client, read).await;
    work.await;
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let after: i64 = query_value(client, read).await;
    after - before
}

/// A reader of all partitions.
#[derive(Clone)]
pub(crate) struct Follower {
    pub(crate) store: PostgresStore,
    pub(crate) at: Vec<Position>,
}

impl Follower {
    pub(crate) fn new(store: PostgresStore) -> Self {
        Self { store, at: vec![Position::START; 8] }
    }

    /// What is new, partition by partition.
    pub(crate) async fn read_entries(&mut self) -> Result<Vec<Entry>> {
        let limit = BatchLimit { records: 50, bytes: 1 << 20 };
        let mut found = Vec::new();
        for (index, at) in (0..).zip(&mut self.at) {
            let partition = PartitionId::numbered(index, 8);
            loop {
                let page = Feed::read(&self.store, &partition, at, limit).await?;
                *at = page.position;
                if page.entries.is_empty() {
                    break;
                }
                found.extend(page.entries);
            }
        }
        Ok(found)
    }
}
