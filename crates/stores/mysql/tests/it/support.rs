//! What the tests share.

use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};
use postrider_app::Outbox;
use postrider_conformance::samples::{WHOLE, group, number, relay};
use postrider_core::{Acquired, Entry, Feed, HeldLease, Leases, NewEvent, PartitionId, Position};
use postrider_servers::mysql::{Database, Session, Version, shared};
use postrider_servers::wait::{DEADLINE, Wait};
use postrider_store_mysql::{MySqlConfig, MySqlStore, SchemaOnOpen, schema_sql};

pub(crate) const TTL: Duration = Duration::from_secs(600);

pub(crate) struct Fixture {
    pub(crate) store: MySqlStore,
    pub(crate) database: Database,
}

pub(crate) async fn connect(url: &str) -> Conn {
    Conn::new(OptsBuilder::from_opts(url).prefer_socket(false)).await.unwrap()
}

/// Waits until `count` sessions of the database meet the condition.
pub(crate) async fn wait_for_sessions(
    database: &Database,
    count: usize,
    condition: fn(&Session) -> bool,
) {
    let wait = Wait::new("the sessions wait", DEADLINE);
    while database.list_sessions().unwrap().into_iter().filter(condition).count() < count {
        wait.pause_async().await.unwrap();
    }
}

pub(crate) fn is_locking_a_key(session: &Session) -> bool {
    session.statement.contains("INTO postrider_keys")
}

pub(crate) fn is_waiting_for_a_table(session: &Session) -> bool {
    session.state == "Waiting for table metadata lock"
}

fn decompress(script: &[u8]) -> String {
    std::io::read_to_string(flate2::read::GzDecoder::new(script)).unwrap()
}

/// Runs the script of the release b25f9ff. Unlike that release's dump, it also runs on MySQL.
pub(crate) fn install_version_1(database: &Database) {
    database.sql(&decompress(include_bytes!("../data/version_1.sql.gz"))).unwrap();
}

/// Runs the script of the release 4f29d04.
pub(crate) async fn install_version_2(url: &str) {
    let script = decompress(include_bytes!("../data/version_2.sql.gz"));
    let mut installer = connect(url).await;
    for statement in script.split("#--> statement-breakpoint") {
        installer.query_drop(statement).await.unwrap();
    }
}

pub(crate) fn only() -> PartitionId {
    PartitionId::numbered(0, 1)
}

impl Fixture {
    pub(crate) async fn open(database: Database) -> Self {
        let config = MySqlConfig::new(database.url()).partitions(1);
        Self { store: MySqlStore::open(config).await.unwrap(), database }
    }

    /// Leaves `postrider_key_locks` almost empty, because filling it takes most of an install.
    pub(crate) async fn quick(version: Version, partitions: u32) -> Self {
        Self::edited(version, partitions, |script| script).await
    }

    /// Does the same with a changed script.
    pub(crate) async fn edited(
        version: Version,
        partitions: u32,
        edit: fn(String) -> String,
    ) -> Self {
        let database = shared(version).unwrap();
        let config = MySqlConfig::new(database.url()).partitions(partitions);
        let script = edit(schema_sql(&config)).replace("n < 255", "n < 0")
            + "CREATE TABLE orders (n SERIAL PRIMARY KEY, id TEXT, value TEXT)";
        connect(&database.url()).await.query_drop(script).await.unwrap();
        let store = MySqlStore::open(config.on_open(SchemaOnOpen::Require)).await.unwrap();
        Self { store, database }
    }

    pub(crate) fn sql(&self, script: &str) -> String {
        self.database.sql(script).unwrap().trim().to_owned()
    }

    /// Begins a transaction with the server's defaults. A wait for a lock fails it.
    pub(crate) async fn begin(&self) -> Conn {
        let mut tx = connect(&self.database.url()).await;
        tx.query_drop("SET innodb_lock_wait_timeout = 1; BEGIN").await.unwrap();
        tx
    }

    pub(crate) async fn append(&self, events: &[NewEvent]) {
        let mut tx = self.begin().await;
        Outbox::new().append(&mut tx, events).await.unwrap();
        tx.query_drop("COMMIT").await.unwrap();
    }

    pub(crate) async fn read_after(&self, after: &Position) -> Vec<Entry> {
        let mut all: Vec<Entry> = Vec::new();
        loop {
            let after = all.last().map_or(after, Entry::position);
            let page = self.store.read(&only(), after, WHOLE).await.unwrap();
            if page.entries.is_empty() {
                return all;
            }
            all.extend(page.entries);
        }
    }

    pub(crate) async fn read_numbers(&self, after: &Position) -> Vec<u64> {
        self.read_after(after).await.iter().map(|entry| number(entry.event().unwrap())).collect()
    }

    pub(crate) async fn acquire(&self) -> HeldLease {
        match self.store.acquire(&group("g"), &only(), &relay("r"), TTL).await.unwrap() {
            Acquired::Held(lease) => lease,
            Acquired::Busy { .. } => panic!("there is no other relay"),
        }
    }
}

/// An account with some of Postrider's roles and the password `s3cret`.
pub(crate) struct Account {
    name: String,
    pub(crate) url: String,
}

impl Account {
    pub(crate) fn create(database: &Database, roles: &[&str]) -> Self {
        let name = format!("{}_{}", database.name(), roles[0]);
        let mut script = format!("CREATE USER '{name}'@'%' IDENTIFIED BY 's3cret';");
        for role in roles {
            script += &format!("CALL postrider_grant('{role}', '{name}', '%');");
        }
        database.sql(&script).unwrap();
        Self { url: database.url_as(&name, Some("s3cret")), name }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) async fn open(&self) -> MySqlStore {
        let config = MySqlConfig::new(&*self.url).on_open(SchemaOnOpen::Require);
        MySqlStore::open(config).await.unwrap()
    }
}
