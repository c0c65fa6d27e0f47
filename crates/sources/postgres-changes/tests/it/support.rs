//! What the tests share: a server, and a consumer that keeps a replica.
//!
//! Invariant: a wait ends with a condition, never with a length of time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use postrider_core::Notice;
use postrider_core::*;
use postrider_servers::postgres::{Database, Options, Server, Version};
use postrider_servers::wait::Wait;
use postrider_source_postgres_changes::*;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Longest time for anything that must come.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);
const LIMIT: BatchLimit = BatchLimit { records: 100, bytes: 1 << 20 };

/// A table whose column `big` is stored out of line.
pub(crate) const ITEMS: &str = "CREATE TABLE items (id int PRIMARY KEY, n int, big text);
    ALTER TABLE items ALTER big SET STORAGE EXTERNAL;";

pub(crate) fn configure(tables: impl IntoIterator<Item = TableConfig>) -> ChangesConfig {
    ChangesConfig::new(TableConfigs(tables.into_iter().collect()))
}

pub(crate) fn items() -> TableConfig {
    TableConfig::new("public.items")
}

/// Returns an entry that needs no replica identity.
pub(crate) fn only_inserts(name: &str) -> TableConfig {
    TableConfig::new(name).operations(texts(&["insert", "truncate"]))
}

pub(crate) fn texts(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// Does what `postrider init --approve '*.*'` does.
pub(crate) async fn approve_all(source: &PostgresChanges) {
    source.approve_tables(&texts(&["*.*"])).await.expect("approved");
}

pub(crate) async fn wait_for(is_done: impl Fn() -> bool) {
    let wait = Wait::new("the relay gets there", PATIENCE);
    while !is_done() {
        wait.pause_async().await.expect("in time");
    }
}

pub(crate) struct Session {
    pub(crate) client: tokio_postgres::Client,
    _task: JoinSet<()>,
}

impl Session {
    pub(crate) async fn run(&self, sql: &str) {
        self.client.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
    }

    pub(crate) async fn read(&self, expression: &str) -> String {
        let row = self.client.query_one(&format!("SELECT ({expression})::text"), &[]).await;
        row.expect(expression).get::<_, Option<String>>(0).unwrap_or_default()
    }

    pub(crate) async fn wait_until(&self, condition: &str) {
        let wait = Wait::new(condition, PATIENCE);
        while self.read(condition).await != "true" {
            wait.pause_async().await.expect("in time");
        }
    }
}

pub(crate) async fn connect(url: &str) -> Session {
    let (client, connection) =
        tokio_postgres::connect(url, tokio_postgres::NoTls).await.expect("a session");
    let mut task = JoinSet::new();
    task.spawn(async { drop(connection.await) });
    Session { client, _task: task }
}

pub(crate) struct Fixture {
    pub(crate) sql: Session,
    pub(crate) database: Database,
    pub(crate) server: Arc<Server>,
}

impl Fixture {
    pub(crate) async fn new(tables: &str) -> Self {
        Self::with(Options::new(Version::V18), tables).await
    }

    pub(crate) async fn with(options: Options, tables: &str) -> Self {
        let launch = move || {
            let server = options.launch().expect("a server");
            (server.create_database().expect("a database"), Arc::new(server))
        };
        let (database, server) = tokio::task::spawn_blocking(launch).await.expect("no panic");
        let sql = connect(&database.url()).await;
        sql.run(tables).await;
        Self { sql, database, server }
    }

    pub(crate) async fn open(&self, config: ChangesConfig) -> PostgresChanges {
        let store = PostgresStore::open(PostgresConfig::new(self.database.url())).await;
        PostgresChanges::new(store.expect("a store"), config).expect("valid settings")
    }

    /// Publishes a table without a replica identity, as earlier releases did under any entry.
    pub(crate) async fn publish_inserts(&self, name: &str) {
        self.open(configure([only_inserts(name)])).await.prepare().await.expect("prepared");
    }

    /// Gives the only published table a column list or a row filter, as earlier releases did.
    pub(crate) async fn restrict(&self, member: &str) {
        let comment = r#"IS 'Made by postrider init for "postrider"."outbox"'"#;
        let sql = format!(
            "ALTER PUBLICATION postrider_outbox SET TABLE {member};
            COMMENT ON PUBLICATION postrider_outbox {comment};
            COMMENT ON PUBLICATION postrider_outbox_inserts {comment}"
        );
        self.sql.run(&sql).await;
    }

    /// Publishes the tables, and returns a consumer whose slot exists.
    pub(crate) async fn start(&self, config: ChangesConfig) -> TestConsumer {
        let source = self.open(config).await;
        source.prepare().await.expect("prepared");
        let mut consumer = TestConsumer::new(source).await;
        consumer.step().await.expect("a first position");
        consumer
    }

    /// Returns a table's rows as a replica has them. Its key must be `id`.
    pub(crate) async fn read_rows(&self, table: &str) -> BTreeMap<String, Value> {
        let rows = format!("SELECT coalesce(json_agg(t), '[]') FROM {table} AS t");
        let rows: Vec<Value> = serde_json::from_str(&self.sql.read(&rows).await).expect("JSON");
        rows.into_iter().map(|row| (row["id"].to_string(), row)).collect()
    }
}

pub(crate) struct TestConsumer {
    pub(crate) source: PostgresChanges,
    pub(crate) name: ConsumerName,
    pub(crate) lease: Arc<HeldLease>,
    reader: Option<Box<dyn Reader>>,
    /// Received, checkpointed, and not yet taken by the test.
    pub(crate) entries: VecDeque<Entry>,
    /// The rows of all tables, by `id`.
    pub(crate) replica: BTreeMap<String, Value>,
}

pub(crate) fn parse(entry: &Entry) -> Value {
    serde_json::from_slice(entry.payload()).expect("a payload is JSON")
}

impl TestConsumer {
    pub(crate) async fn new(source: PostgresChanges) -> Self {
        let group = GroupName::new("g").unwrap();
        let relay = RelayId::new("r").unwrap();
        let partition = PartitionId::new("wal").unwrap();
        let ttl = Duration::from_secs(600);
        let acquired = source.store().acquire(&group, &partition, &relay, ttl).await;
        let Ok(Acquired::Held(lease)) = acquired else { panic!("no lease: {acquired:?}") };
        let name = ConsumerName::new("copy").unwrap();
        let lease = Arc::new(lease);
        Self {
            source,
            name,
            lease,
            reader: None,
            entries: VecDeque::new(),
            replica: BTreeMap::new(),
        }
    }

    /// Drops the reader, as a kill would. The next read opens one at the checkpoint.
    pub(crate) fn kill(&mut self) {
        self.reader = None;
    }

    /// Reads one batch without checkpointing it.
    pub(crate) async fn read(&mut self) -> Result<Batch> {
        if self.reader.is_none() {
            let at = self.source.checkpoint(&self.name, self.lease.partition()).await?;
            let from = at.map_or(StartFrom::Oldest, |at| StartFrom::After(at.position));
            self.reader = Some(self.source.open(&self.name, self.lease.partition(), from).await?);
        }
        let next = timeout(PATIENCE, self.reader.as_mut().unwrap().next(LIMIT)).await;
        let next = next.expect("nothing came");
        if next.as_ref().is_err_and(|error| error.chain().contains("entry has changed")) {
            self.kill();
            return Box::pin(self.read()).await;
        }
        match next? {
            ReadOutcome::Batch(batch) => Ok(batch),
            ReadOutcome::Ended(_) => panic!("the log never ends"),
        }
    }

    pub(crate) fn is_at_barrier(&self) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.is_at_barrier())
    }

    pub(crate) async fn confirm(&mut self, batch: Batch) -> Result<()> {
        self.source.advance(&self.lease, &self.name, &batch.position, Tally::default()).await?;
        for entry in batch.entries {
            // A tombstone has no payload.
            if entry.event().is_some_and(|event| !event.payload().is_empty()) {
                self.apply(parse(&entry));
            }
            self.entries.push_back(entry);
        }
        Ok(())
    }

    fn apply(&mut self, event: Value) {
        let id = event["key"]["id"].to_string();
        match (event["op"].as_str().unwrap_or_default(), &event["after"]) {
            ("insert" | "read", after) => drop(self.replica.insert(id, after.clone())),
            ("update", Value::Object(after)) => {
                let row = self.replica.entry(id).or_default();
                after.iter().for_each(|(name, value)| row[name] = value.clone());
            }
            ("delete", _) => drop(self.replica.remove(&id)),
            ("truncate", _) => self.replica.clear(),
            _ => {}
        }
    }

    /// Reads and checkpoints one batch, whatever trouble passes meanwhile.
    pub(crate) async fn step(&mut self) -> Result<()> {
        let step = async {
            loop {
                match self.read().await {
                    Ok(batch) => return self.confirm(batch).await,
                    Err(error) if error.is_retryable() => eprintln!("{}", error.chain()),
                    Err(error) => return Err(error),
                }
            }
        };
        timeout(PATIENCE, step).await.expect("only errors came")
    }

    /// Returns the next entries.
    pub(crate) async fn take_entries(&mut self, count: usize) -> Vec<Entry> {
        let take = async {
            while self.entries.len() < count {
                self.step().await.expect("a batch");
            }
        };
        let in_time = timeout(PATIENCE, take).await.is_ok();
        assert!(in_time, "only these came: {:?}", Vec::from_iter(self.entries.iter().map(parse)));
        self.entries.drain(..count).collect()
    }

    pub(crate) async fn take(&mut self, count: usize) -> Vec<Value> {
        self.take_entries(count).await.iter().map(parse).collect()
    }

    /// Returns the next events as `op id`.
    pub(crate) async fn take_ops(&mut self, count: usize) -> Vec<String> {
        self.take(count).await.iter().map(summarise).collect()
    }

    /// Reads until no snapshot is left.
    pub(crate) async fn finish_snapshots(&mut self) {
        let finish = async {
            while !self.source.report().await.expect("a report").sinks[0].snapshots.is_empty() {
                self.step().await.expect("a batch");
            }
        };
        timeout(PATIENCE, finish).await.expect("the snapshots end");
    }

    /// Reads until an error comes.
    pub(crate) async fn find_error(&mut self) -> Error {
        let find = async {
            loop {
                match self.read().await {
                    Ok(batch) => self.confirm(batch).await.expect("a checkpoint"),
                    Err(error) => return error,
                }
            }
        };
        timeout(PATIENCE, find).await.expect("an error")
    }

    pub(crate) async fn list_attention(&self) -> Vec<String> {
        let report = self.source.report().await.expect("a report");
        Notice::into_texts(self.source.advice(&report).await.expect("advice").attention)
    }
}

pub(crate) fn summarise(event: &Value) -> String {
    let op = event["op"].as_str().unwrap();
    event["key"].get("id").map_or(op.to_owned(), |id| format!("{op} {id}"))
}
