//! A store, its server, and a client.
//!
//! Each event's payload is `{"n":NUMBER}`, and its key is `key-` and that number modulo 10.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use postrider_app::Outbox;
use postrider_core::{
    BatchLimit, ConsumerName, ContentType, Error, EventType, Feed, FeedPage, Key, LaterEvents,
    ListedPartition, NewEvent, NewEventBuilder, PartitionId, PollInterval, Position, RelayStore,
    Result, RetentionPolicy, Timestamp, Topic,
};
use postrider_http::ServerOptions;
use postrider_relay::SystemClock;
use postrider_serve::{FeedServer, ReaderConfig, ServeConfig};
use postrider_servers::postgres::{Database, Version, shared};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use postrider_store_sqlite::{SqliteConfig, SqliteStore};
use reqwest::header::HeaderMap;
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(crate) const DEADLINE: Duration = Duration::from_secs(120);
pub(crate) const PARTITIONS: u32 = 2;

/// Declares a test for each named store.
macro_rules! on_stores {
    ($test:ident: $($store:ident),+) => {
        mod $test {
            $(crate::harness::on_stores!(@$store $test $store);)+
        }
    };
    (@sqlite $($rest:tt)+) => {
        crate::harness::on_stores!(@marked [] $($rest)+);
    };
    (@postgres $($rest:tt)+) => {
        crate::harness::on_stores!(@marked [ignore = "needs: postgres"] $($rest)+);
    };
    (@cosmos $($rest:tt)+) => {
        #[cfg(feature = "_cosmos-tests")]
        crate::harness::on_stores!(@marked [ignore = "needs: cosmos"] $($rest)+);
    };
    (@marked [$($mark:meta)?] $test:ident $store:ident) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        $(#[$mark])?
        async fn $store() {
            Box::pin(super::$test(crate::harness::Store::$store().await)).await;
        }
    };
}
pub(crate) use on_stores;

pub(crate) enum Store {
    Sqlite(SqliteStore, TempDir),
    Postgres(
        PostgresStore,
        #[expect(dead_code, reason = "dropping it drops the database")] Database,
    ),
    #[cfg(feature = "_cosmos-tests")]
    Cosmos(postrider::cosmos::CosmosStore, postrider_servers::cosmos::Cosmos),
}

pub(crate) fn build_event(topic: &str, event_type: &str, key: &str) -> NewEventBuilder {
    let topic = Topic::new(topic).unwrap();
    let event_type = EventType::new(event_type).unwrap();
    NewEvent::builder(Key::new(key).unwrap(), topic, event_type)
}

pub(crate) fn with_json(builder: NewEventBuilder, payload: impl Into<String>) -> NewEvent {
    builder.payload(ContentType::new("application/json").unwrap(), payload.into()).build().unwrap()
}

impl Store {
    pub(crate) async fn sqlite() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let config = SqliteConfig::new(folder.path().join("app.db")).partitions(PARTITIONS);
        Self::Sqlite(SqliteStore::open(config).await.unwrap(), folder)
    }

    pub(crate) async fn postgres() -> Self {
        let database = shared(Version::ALL[0]).unwrap();
        let config = PostgresConfig::new(database.url()).partitions(PARTITIONS);
        Self::Postgres(PostgresStore::open(config).await.unwrap(), database)
    }

    #[cfg(feature = "_cosmos-tests")]
    pub(crate) async fn cosmos() -> Self {
        use postrider::cosmos::{CosmosConfig, CosmosStore};
        use postrider_servers::cosmos::Cosmos;

        let account = Cosmos::start().unwrap();
        account.create_container("shop", "orders", PARTITIONS).unwrap();
        account.create_container("shop", "leases", 1).unwrap();
        let config = CosmosConfig::new(account.connection_string(), "shop", "orders");
        let store = CosmosStore::open(config).await.unwrap();
        // Records the first ranges before a test splits one.
        store.list_partitions().await.unwrap();
        Self::Cosmos(store, account)
    }

    pub(crate) fn parts(&self) -> (Arc<dyn Feed>, RelayStore) {
        match self {
            Self::Sqlite(store, _) => (Arc::new(store.clone()), Arc::new(store.clone()).into()),
            Self::Postgres(store, _) => (Arc::new(store.clone()), Arc::new(store.clone()).into()),
            #[cfg(feature = "_cosmos-tests")]
            Self::Cosmos(store, _) => (Arc::new(store.clone()), Arc::new(store.clone()).into()),
        }
    }

    pub(crate) async fn append_events(&self, events: Vec<NewEvent>) {
        match self {
            Self::Sqlite(store, _) => {
                let outbox = Outbox::new();
                store.transaction(move |tx| outbox.append_blocking(tx, &events)).await.unwrap();
            }
            Self::Postgres(store, _) => {
                let outbox = Outbox::new();
                let appending = store.transaction(move |tx| {
                    Box::pin(async move { outbox.append(tx, &events).await })
                });
                appending.await.unwrap();
            }
            #[cfg(feature = "_cosmos-tests")]
            Self::Cosmos(..) => unreachable!("Cosmos DB takes numbered events only"),
        }
    }

    pub(crate) async fn append(&self, numbers: Range<u64>) {
        let name_key = |n: u64| format!("key-{}", n % 10);
        #[cfg(feature = "_cosmos-tests")]
        if let Self::Cosmos(store, _) = self {
            use postrider::cosmos::azure_data_cosmos::TransactionalBatch;

            for n in numbers {
                let id = uuid::Uuid::new_v4().to_string();
                let event = serde_json::json!({
                    "id": id, "partitionKey": name_key(n), "type": "domainEvent", "ttl": 864_000,
                    "data": { "action": "Placed", "id": id, "n": n }, "seq": n / 10 + 1,
                });
                let batch = TransactionalBatch::new(name_key(n)).create_item(event).unwrap();
                store.container().execute_transactional_batch(batch, None).await.unwrap();
            }
            return;
        }
        let make =
            |n| with_json(build_event("orders", "Placed", &name_key(n)), format!("{{\"n\":{n}}}"));
        self.append_events(numbers.map(make).collect()).await;
    }

    /// Doubles the partitions, or splits one range. `round` counts from 0.
    pub(crate) async fn grow(&self, round: u32) {
        let count = PARTITIONS << (round + 1);
        match self {
            Self::Sqlite(store, _) => store.raise_partitions(count).await.unwrap(),
            Self::Postgres(store, _) => store.raise_partitions(count).await.unwrap(),
            // The second round splits a child of the first.
            #[cfg(feature = "_cosmos-tests")]
            Self::Cosmos(_, account) => drop(account.split("shop", "orders", round * 2).unwrap()),
        }
    }

    /// Deletes what every consumer has passed, and returns how many events that were.
    pub(crate) async fn prune(&self) -> u64 {
        tokio::time::sleep(Duration::from_millis(30)).await;
        let policy = RetentionPolicy { keep: Duration::ZERO, batch: 100_000, dry_run: false };
        let mut events = 0;
        loop {
            let pruned = self.parts().1.retention.prune(None, &policy).await.unwrap();
            events += pruned.events;
            if !pruned.more {
                return events;
            }
        }
    }
}

/// Counts the reads of a feed, and lets them fail like those of a role without rights.
pub(crate) struct CountingFeed {
    feed: Arc<dyn Feed>,
    pub(crate) reads: AtomicUsize,
    pub(crate) is_denied: AtomicBool,
}

impl CountingFeed {
    fn count_read(&self) -> Result<()> {
        self.reads.fetch_add(1, Ordering::SeqCst);
        if self.is_denied.load(Ordering::SeqCst) {
            return Err(Error::permanent("permission denied for table secret_table"));
        }
        Ok(())
    }
}

#[async_trait]
impl Feed for CountingFeed {
    fn identity(&self) -> String {
        self.feed.identity()
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        self.feed.partitions(consumer).await
    }

    async fn list_partitions(&self) -> Result<Vec<ListedPartition>> {
        self.feed.list_partitions().await
    }

    fn whole(&self) -> Option<PartitionId> {
        self.feed.whole()
    }

    async fn read(
        &self,
        id: &PartitionId,
        after: &Position,
        limit: BatchLimit,
    ) -> Result<FeedPage> {
        self.count_read()?;
        self.feed.read(id, after, limit).await
    }

    async fn read_oldest(&self, id: &PartitionId, limit: BatchLimit) -> Result<FeedPage> {
        self.count_read()?;
        self.feed.read_oldest(id, limit).await
    }

    fn is_at_or_after(&self, position: &Position, other: &Position) -> bool {
        self.feed.is_at_or_after(position, other)
    }

    async fn has_pruned_after(&self, id: &PartitionId, after: &Position) -> Result<bool> {
        self.feed.has_pruned_after(id, after).await
    }

    fn may_have_expired(&self, after: &Position, reached: &Position) -> bool {
        self.feed.may_have_expired(after, reached)
    }

    fn is_head(&self, page: &FeedPage, after: &Position) -> bool {
        self.feed.is_head(page, after)
    }

    async fn head(&self, id: &PartitionId) -> Result<Position> {
        self.feed.head(id).await
    }

    async fn position_at(&self, id: &PartitionId, time: Timestamp) -> Result<Position> {
        self.feed.position_at(id, time).await
    }

    async fn changed_after(&self, after: &Position) {
        self.feed.changed_after(after).await;
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        self.feed.later_events()
    }

    fn watches(&self) -> bool {
        self.feed.watches()
    }
}

pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    pub(crate) feed: Arc<CountingFeed>,
    pub(crate) server: FeedServer,
    _tasks: JoinSet<()>,
}

pub(crate) fn make_token(name: &str) -> String {
    format!("{name:-<32}")
}

pub(crate) fn make_reader(name: &str) -> ReaderConfig {
    ReaderConfig::new(name, make_token(name))
}

pub(crate) fn open_config() -> ServeConfig {
    ServeConfig::new().open(true)
}

impl Server {
    pub(crate) async fn start(store: &Store, config: ServeConfig) -> Self {
        Self::start_with(store, config, |_| {}).await
    }

    pub(crate) async fn start_with(
        store: &Store,
        config: ServeConfig,
        change: impl FnOnce(&mut ServerOptions),
    ) -> Self {
        let (feed, parts) = store.parts();
        let feed = Arc::new(CountingFeed { feed, reads: 0.into(), is_denied: false.into() });
        let clock = Arc::new(SystemClock);
        let poll = PollInterval::default();
        let server = FeedServer::open(feed.clone(), parts, clock, poll, config).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut options = ServerOptions::default();
        (options.keeps_streams, options.max_connections) = (true, 400);
        change(&mut options);
        let router = Router::new().nest("/feed", server.router());
        let mut tasks = JoinSet::new();
        tasks.spawn(postrider_http::serve(listener, router, options, CancellationToken::new()));
        Self { address, feed, server, _tasks: tasks }
    }

    pub(crate) fn client(&self, reader: Option<&str>) -> Client {
        let http = reqwest::Client::builder().no_proxy().timeout(DEADLINE).build().unwrap();
        Client {
            http,
            base: format!("http://{}/feed", self.address),
            token: reader.map(make_token),
        }
    }
}

#[derive(Clone)]
pub(crate) struct Client {
    http: reqwest::Client,
    base: String,
    token: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) bytes: Vec<u8>,
}

impl Client {
    pub(crate) fn request(&self, method: &str, path: &str) -> reqwest::RequestBuilder {
        let request = self.http.request(method.parse().unwrap(), format!("{}{path}", self.base));
        self.token.iter().fold(request, reqwest::RequestBuilder::bearer_auth)
    }

    pub(crate) async fn get(&self, path: &str) -> Reply {
        Reply::fetch(self.request("GET", path)).await
    }

    pub(crate) async fn ack(&self, cursor: &str) -> Reply {
        Reply::fetch(self.request("POST", &format!("/ack?cursor={cursor}"))).await
    }

    pub(crate) async fn discover(&self) -> Value {
        self.get("").await.lines().remove(0)
    }

    /// Returns FeedAPI's path for a partition, up to the cursor's value.
    pub(crate) async fn name_partition(&self, id: &str) -> String {
        let discovery = self.discover().await;
        format!("/events?token={}&partition={id}&cursor=", discovery["token"].as_str().unwrap())
    }

    /// Reads until a page is empty, adds the events' numbers to `seen`, and returns the cursor.
    pub(crate) async fn drain(&self, path: &str, cursor: &str, seen: &mut Vec<u64>) -> String {
        let mut cursor = cursor.to_owned();
        loop {
            let reply = self.get(&format!("{path}{cursor}")).await;
            let numbers = reply.numbers();
            seen.extend(&numbers);
            cursor = Some(reply.cursor()).filter(|next| !next.is_empty()).unwrap_or(cursor);
            if numbers.is_empty() {
                return cursor;
            }
        }
    }

    /// Reads every partition to its head as FeedAPI prescribes, and keeps the cursors.
    pub(crate) async fn follow(&self, cursors: &mut HashMap<String, String>, seen: &mut Vec<u64>) {
        'discovery: loop {
            let discovery = self.discover().await;
            for partition in discovery["partitions"].as_array().unwrap() {
                let id = partition["id"].as_str().unwrap();
                let ancestors = partition["cursorFromPartitions"].as_array().into_iter().flatten();
                let mut names = [id].into_iter().chain(ancestors.filter_map(Value::as_str));
                let cursor = names.find_map(|name| cursors.get(name));
                let mut cursor = cursor.map_or("_first", String::as_str).to_owned();
                let token = discovery["token"].as_str().unwrap();
                loop {
                    let path =
                        format!("?token={token}&partition={id}&pageSizeHint=7&cursor={cursor}");
                    let reply = self.get(&path).await;
                    if reply.status == 409 {
                        continue 'discovery;
                    }
                    seen.extend(reply.numbers());
                    cursor = reply.cursor();
                    cursors.insert(id.to_owned(), cursor.clone());
                    if reply.numbers().is_empty() {
                        break;
                    }
                }
            }
            if self.discover().await == discovery {
                return;
            }
        }
    }
}

impl Reply {
    pub(crate) async fn fetch(request: reqwest::RequestBuilder) -> Self {
        let response = request.send().await.unwrap();
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        Self { status, headers, bytes: response.bytes().await.unwrap().to_vec() }
    }

    pub(crate) fn text(&self) -> &str {
        str::from_utf8(&self.bytes).unwrap()
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// Returns the documents of a successful answer: its lines, or the items of its batch.
    pub(crate) fn lines(&self) -> Vec<Value> {
        assert_eq!(self.status, 200, "{}", self.text());
        serde_json::from_slice(&self.bytes).unwrap_or_else(|_| {
            self.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
        })
    }

    pub(crate) fn numbers(&self) -> Vec<u64> {
        self.lines().iter().filter_map(find_number).collect()
    }

    /// Returns the cursor with which a standard client continues.
    pub(crate) fn cursor(&self) -> String {
        let last = self.lines().pop().unwrap_or_default();
        let cursor = last["cursor"].as_str().or(last["id"].as_str());
        cursor.unwrap_or(self.header("postrider-cursor")).to_owned()
    }

    /// Returns the status and the code of a refusal.
    pub(crate) fn problem(&self) -> String {
        assert_eq!(self.header("content-type"), "application/problem+json", "{}", self.text());
        let problem: Value = serde_json::from_slice(&self.bytes).unwrap();
        format!("{} {}", self.status, problem["code"].as_str().unwrap())
    }
}

fn find_number(document: &Value) -> Option<u64> {
    document["data"]["n"].as_u64().or(document["data"]["data"]["n"].as_u64())
}

/// Reads a stream of lines.
pub(crate) struct Stream(reqwest::Response, Vec<u8>);

impl Stream {
    pub(crate) async fn open(request: reqwest::RequestBuilder) -> Self {
        Self(request.send().await.unwrap().error_for_status().unwrap(), Vec::new())
    }

    /// Returns the next line that is not empty, or `None` at the end.
    pub(crate) async fn next_line(&mut self) -> Option<String> {
        loop {
            match self.1.iter().position(|byte| *byte == b'\n') {
                Some(0) => drop(self.1.remove(0)),
                Some(end) => {
                    return Some(String::from_utf8(self.1.drain(..end).collect()).unwrap());
                }
                None => self.1.extend(self.0.chunk().await.unwrap()?),
            }
        }
    }

    /// Returns the number of the next event, in either format.
    pub(crate) async fn next_number(&mut self) -> u64 {
        loop {
            let line = self.next_line().await.unwrap();
            let document = serde_json::from_str(line.trim_start_matches("data: "));
            if let Some(number) = find_number(&document.unwrap_or_default()) {
                return number;
            }
        }
    }
}

/// Checks that `seen` has each of `numbers` once, and those of a key in order.
#[track_caller]
pub(crate) fn assert_complete(seen: &[u64], numbers: Range<u64>) {
    let by_key = |numbers: &[u64]| {
        let mut keys: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        numbers.iter().for_each(|n| keys.entry(n % 10).or_default().push(*n));
        keys
    };
    assert_eq!(by_key(seen), by_key(&numbers.collect::<Vec<_>>()));
}
