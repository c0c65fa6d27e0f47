//! A schema of one's own on the server, and sessions in it.

use std::collections::BTreeSet;
use std::sync::Arc;

use postrider_store_sqlserver::{SqlServerConfig, TableConfig};
use tiberius::error::Error;
use tiberius::{AuthMethod, Client, Config, Row};
use tokio::net::TcpStream;
use tokio_util::compat::{Compat, TokioAsyncWriteCompatExt};

use crate::sql::text::{FILES, list_templates, split_batches};
use crate::support::HAS_ROW_VERSIONS;

/// An ADO connection string of a database in which tests may make schemas, logins and roles.
const SERVER: &str = "POSTRIDER_TEST_SQLSERVER";

/// The start of a feed.
pub(crate) const START: [u8; 16] = [0; 16];

/// What the texts of tests and pages call `changefeed` and `myservice`, on the server.
pub(crate) struct Fixture {
    config: Config,
    schema: String,
    mine: String,
    babelfish: bool,
    /// Whether a reader sees committed versions instead of waiting for an open writer.
    pub(crate) snapshots: bool,
}

/// [`run_empty`] with the procedures for feeds installed.
pub(crate) fn run<F, R>(test: F)
where
    F: FnOnce(Arc<Fixture>) -> R + Send + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    run_empty(|fixture| async move {
        fixture.migrate(FILES[0].1).await;
        test(fixture).await;
    });
}

/// Runs a test in a schema of its own, and takes the schema away however the test ends.
pub(crate) fn run_empty<F, R>(test: F)
where
    F: FnOnce(Arc<Fixture>) -> R,
    R: Future<Output = ()> + Send + 'static,
{
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let fixture = Arc::new(Fixture::new().await);
        let ended = tokio::spawn(test(fixture.clone())).await;
        fixture.clean_up().await;
        if let Err(panicked) = ended {
            std::panic::resume_unwind(panicked.into_panic());
        }
    });
}

/// [`run`] with a table `myservice.MyEvent` that is a feed by its outbox.
pub(crate) fn run_with_feed<F, R>(test: F)
where
    F: FnOnce(Arc<Fixture>) -> R + Send + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    run(|fixture| async move {
        fixture.make_feed("@outbox = 1").await;
        test(fixture).await;
    });
}

/// A server's refusal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) number: u32,
    pub(crate) text: String,
}

/// One connection.
pub(crate) struct Session {
    client: Client<Compat<TcpStream>>,
    fixture: Arc<Fixture>,
}

/// A record of the feed of `myservice.MyEvent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) ulid: [u8; 16],
    pub(crate) aggregate: i64,
    pub(crate) version: i32,
}

impl Record {
    /// The milliseconds of its ULID.
    pub(crate) fn time_ms(&self) -> u64 {
        self.ulid[..6].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
    }

    /// The low half of its ULID.
    pub(crate) fn low(&self) -> u64 {
        u64::from_be_bytes(self.ulid[8..].try_into().expect("eight bytes"))
    }
}

/// Bytes as T-SQL writes them.
pub(crate) fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold("0x".to_owned(), |text, byte| text + &format!("{byte:02X}"))
}

/// The 16 bytes of a column.
pub(crate) fn get_ulid(row: &Row, column: usize) -> [u8; 16] {
    let bytes: &[u8] = row.get(column).expect("a ULID");
    bytes.try_into().expect("16 bytes")
}

async fn connect(config: &Config) -> Result<Client<Compat<TcpStream>>, Error> {
    let mut config = config.clone();
    loop {
        let stream = TcpStream::connect(config.get_addr()).await?;
        stream.set_nodelay(true)?;
        match Client::connect(config.clone(), stream.compat_write()).await {
            Err(Error::Routing { host, port }) => {
                config.host(host);
                config.port(port);
            }
            other => return other,
        }
    }
}

impl Fixture {
    async fn new() -> Self {
        let text = std::env::var(SERVER)
            .unwrap_or_else(|_| panic!("{SERVER} names no server: these tests need one"));
        let config = Config::from_ado_string(&text).expect("an ADO connection string");
        let random = uuid::Uuid::new_v4().simple().to_string();
        let mut fixture = Self {
            config,
            schema: format!("cf_{}", &random[..12]),
            mine: format!("my_{}", &random[..12]),
            babelfish: false,
            snapshots: true,
        };
        let mut client = connect(&fixture.config).await.expect("the server answers");
        let mut has_row = async |query: &str| {
            let rows = client.simple_query(query).await.expect("an answer").into_first_result();
            !rows.await.expect("an answer").is_empty()
        };
        fixture.babelfish =
            has_row("select 1 where serverproperty(N'BabelfishVersion') is not null").await;
        fixture.snapshots = has_row(HAS_ROW_VERSIONS).await;
        fixture
    }

    /// Returns whether the server is Babelfish: numbers of its own errors and permissions differ
    /// there.
    pub(crate) fn is_babelfish(&self) -> bool {
        self.babelfish
    }

    /// A text with this fixture's schemas in it.
    pub(crate) fn fill_schemas(&self, text: &str) -> String {
        text.replace("[changefeed", &format!("[{}", self.schema))
            .replace("changefeed.", &format!("{}.", self.schema))
            .replace("myservice", &self.mine)
    }

    /// Returns the settings of a store that reads the feed of `myservice.MyEvent`.
    pub(crate) fn configure_store(&self, table: TableConfig) -> SqlServerConfig {
        let table = table.outbox(format!("{}.MyEvent", self.mine)).feed_schema(&self.schema);
        self.configure_outbox().table(table)
    }

    /// Returns the settings of a store that reads the built-in outbox.
    pub(crate) fn configure_outbox(&self) -> SqlServerConfig {
        let url = std::env::var(SERVER).expect("it names a server");
        SqlServerConfig::new(url).schema(&self.schema)
    }

    /// A new connection as the user of the connection string.
    pub(crate) async fn open_session(self: &Arc<Self>) -> Session {
        let client = connect(&self.config).await.expect("a connection");
        Session { client, fixture: self.clone() }
    }

    /// A new connection as somebody else.
    pub(crate) async fn open_session_as(self: &Arc<Self>, user: &str, password: &str) -> Session {
        let mut config = self.config.clone();
        config.authentication(AuthMethod::sql_server(user, password));
        let client = connect(&config).await.expect("a connection");
        Session { client, fixture: self.clone() }
    }

    /// Runs a file of batches.
    pub(crate) async fn migrate(self: &Arc<Self>, file: &str) {
        let mut session = self.open_session().await;
        for batch in split_batches(file) {
            session.run(&batch).await;
        }
    }

    /// Installs the built-in outbox, the relay's tables and the inbox.
    pub(crate) async fn migrate_relay(self: &Arc<Self>) {
        self.migrate(FILES[1].1).await;
    }

    /// Makes `myservice.MyEvent`, and its feed with these arguments of `setup_feed`.
    pub(crate) async fn make_feed(self: &Arc<Self>, arguments: &str) -> Session {
        let mut session = self.open_session().await;
        session.run("create schema myservice").await;
        let table = "create table myservice.MyEvent (AggregateID bigint not null, \
             Version int not null, ChosenShoeSize int not null, \
             primary key (AggregateID, Version))";
        session.run(table).await;
        session.run(&format!("exec changefeed.setup_feed N'myservice.MyEvent', {arguments}")).await;
        session
    }

    /// Takes everything away; what is not there is left out.
    async fn clean_up(self: &Arc<Self>) {
        let mut session = self.open_session().await;
        let feeds = "select f.table_name from changefeed.feed as f where f.name like N'%.%'";
        let feeds = session.try_run(feeds).await.unwrap_or_default();
        for row in feeds.into_iter().flatten() {
            let table = row.get::<&str, _>(0).unwrap_or_default().replace('\'', "''");
            let down = format!("exec changefeed.teardown_feed N'{table}', @drop_unread = 1");
            let _ = session.try_run(&down).await;
        }
        let mut drops = BTreeSet::new();
        for (_, file) in *FILES {
            drops.extend(file.lines().filter(|line| line.starts_with("drop ")));
        }
        let mut drops: Vec<String> = drops.into_iter().map(str::to_owned).collect();
        for template in list_templates() {
            let kind = template.kind;
            let name = template.name;
            drops.push(format!("drop {kind} if exists [changefeed].[{name}:outbox]"));
        }
        for table in [
            "template",
            "feed",
            "migration",
            "compatibility",
            "history",
            "outbox",
            "event_id",
            "store",
            "partition",
            "lease",
            "relay",
            "checkpoint",
            "dead_letter",
            "document",
            "inbox",
            "inbox_cursor",
            "later",
            "sink_rate",
            "relay_record",
        ] {
            drops.push(format!("drop table if exists [changefeed].[{table}]"));
        }
        drops.push("drop procedure [changefeed].[take_lock]".into());
        drops.push("drop user [changefeed.locks]".into());
        let tables = "select quotename(s.name) + N'.' + quotename(t.name) from sys.tables as t \
             inner join sys.schemas as s on s.schema_id = t.schema_id where s.name = N'myservice'";
        for row in session.try_run(tables).await.unwrap_or_default().into_iter().flatten() {
            drops.push(format!("drop table {}", row.get::<&str, _>(0).unwrap_or_default()));
        }
        drops.push("drop schema myservice".into());
        for function in ["has_public_locks", "ulid", "ulid_text", "ulid_time", "ulid_from_time"] {
            drops.push(format!("drop function [changefeed].[{function}]"));
        }
        drops.push("drop sequence [changefeed].[sequence]".into());
        for role in ["writers:outbox", "readers:outbox", "relay", "documents", "inbox"] {
            drops.push(format!("drop role if exists [changefeed.{role}]"));
        }
        drops.push("drop schema [changefeed]".into());
        for drop in drops {
            let _ = session.try_run(&drop).await;
        }
    }
}

impl Session {
    /// Runs one batch; every result set of it.
    pub(crate) async fn try_run(&mut self, batch: &str) -> Result<Vec<Vec<Row>>, Refusal> {
        let text = self.fixture.fill_schemas(batch);
        let ran = match self.client.simple_query(text).await {
            Ok(stream) => stream.into_results().await,
            Err(error) => Err(error),
        };
        ran.map_err(|error| match error {
            Error::Server(token) => {
                Refusal { number: token.code(), text: token.message().to_owned() }
            }
            other => panic!("the connection is broken: {other}\n{batch}"),
        })
    }

    /// Runs one batch that has to succeed.
    pub(crate) async fn run(&mut self, batch: &str) -> Vec<Vec<Row>> {
        let ran = self.try_run(batch).await;
        ran.unwrap_or_else(|refusal| panic!("{refusal:?}\n{}", self.fixture.fill_schemas(batch)))
    }

    /// Runs one batch that has to be refused with this number, or on Babelfish, where the server's
    /// own numbers differ, with any.
    pub(crate) async fn expect_refusal(&mut self, batch: &str, number: u32) -> Refusal {
        let refusal = match self.try_run(batch).await {
            Ok(_) => panic!("not refused with {number}: {}", self.fixture.fill_schemas(batch)),
            Err(refusal) => refusal,
        };
        let ours = (50_000..78_000).contains(&number);
        let differs = self.fixture.babelfish && !ours;
        assert!(refusal.number == number || differs, "{number}: {refusal:?}\n{batch}");
        if differs || !ours { refusal } else { self.assert_remedy(refusal) }
    }

    fn assert_remedy(&self, refusal: Refusal) -> Refusal {
        assert!(refusal.text.contains("changefeed: "), "{refusal:?}");
        refusal
    }

    /// Calls one of the procedures for applications, and returns its text.
    pub(crate) async fn call(&mut self, procedure: &str) -> String {
        let sets = self.run(&format!("exec changefeed.{procedure}")).await;
        sets[0][0].get::<&str, _>("result").expect("a text").to_owned()
    }

    /// The only number that a query returns.
    pub(crate) async fn query_number(&mut self, query: &str) -> i64 {
        let sets = self.run(&format!("select convert(bigint, ({query}))")).await;
        sets[0][0].get::<i64, _>(0).expect("a number")
    }

    /// The first column of all rows that a batch returns, each a `bigint`.
    pub(crate) async fn query_numbers(&mut self, batch: &str) -> Vec<i64> {
        let rows = self.run(batch).await.into_iter().flatten();
        rows.map(|row| row.get(0).expect("a number")).collect()
    }

    /// Puts an event into the outbox and its table, in a transaction of its own.
    pub(crate) async fn enqueue(&mut self, shard: i32, aggregate: i64, version: i32, time: &str) {
        let batch = enqueue(shard, aggregate, version, time);
        self.run(&format!("begin transaction; {batch} commit transaction;")).await;
    }

    /// A page, by the procedure and a table of the session's own.
    pub(crate) async fn try_read(
        &mut self,
        shard: i32,
        after: [u8; 16],
        most: i32,
    ) -> Result<Vec<Record>, Refusal> {
        let batch = format!(
            "drop table if exists #read;
             create table #read (ulid binary(16) not null, AggregateID bigint not null,
                 Version int not null);
             exec changefeed.[read_feed:myservice.MyEvent] {shard}, {}, {most};
             select ulid, AggregateID, Version from #read order by ulid;
             drop table #read;",
            to_hex(&after)
        );
        let sets = self.try_run(&batch).await?;
        let rows = sets.into_iter().flatten();
        let records = rows.map(|row| Record {
            ulid: get_ulid(&row, 0),
            aggregate: row.get(1).expect("a key"),
            version: row.get(2).expect("a version"),
        });
        Ok(records.collect())
    }

    /// [`try_read`](Self::try_read) that has to succeed.
    pub(crate) async fn read(&mut self, shard: i32, after: [u8; 16], most: i32) -> Vec<Record> {
        let page = self.try_read(shard, after, most).await;
        page.unwrap_or_else(|refusal| panic!("{refusal:?}"))
    }

    /// All records after a cursor, page by page until an empty one.
    pub(crate) async fn read_all(&mut self, shard: i32, after: [u8; 16]) -> Vec<Record> {
        let mut all: Vec<Record> = Vec::new();
        loop {
            let after = all.last().map_or(after, |record| record.ulid);
            let page = self.read(shard, after, 10).await;
            if page.is_empty() {
                return all;
            }
            all.extend(page);
        }
    }
}

/// The statements that write an event: its row and its place in the outbox.
pub(crate) fn enqueue(shard: i32, aggregate: i64, version: i32, time: &str) -> String {
    format!(
        "insert into myservice.MyEvent (AggregateID, Version, ChosenShoeSize)
         values ({aggregate}, {version}, 38);
         insert into changefeed.[outbox:myservice.MyEvent]
             (shard_id, time_hint, AggregateID, Version)
         values ({shard}, '{time}', {aggregate}, {version});"
    )
}
