//! Upgrade and downgrade on one database, with two relays and writers that never stop.
//!
//! `POSTRIDER_OLD_BINARY` names the build to upgrade from; without it, this build plays that part.
//! `POSTRIDER_UPGRADE_EVENTS` is the least number of events between two steps.
//! No later build exists, so the test itself applies a later, additive migration.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

#[cfg(feature = "mysql")]
use postrider::mysql::mysql_async::{self, prelude::Queryable};
use postrider_servers::mysql;
use postrider_servers::postgres::{Database, Options, Version};
use postrider_store_postgres::tokio_postgres::{self, Client, NoTls};
use postrider_store_sqlite::rusqlite::Connection;
use rustix::process::Signal;
use serde_json::{Value as Json, json};
use uuid::Uuid;

use crate::harness::{Delivery, Home, NO_CLOUD_METADATA, Receiver, RunningProcess, eventually};

const WRITERS: usize = 2;
const KEYS_OF_A_WRITER: usize = 16;
const APPEND_EVERY: Duration = Duration::from_millis(10);
/// The text of its key depends on the time zone, and so may the key's partition.
const ADOPT: &str = r#"CREATE TABLE invoice (id $TYPE PRIMARY KEY, slot timestamptz, payload text);
    SELECT postrider.adopt_table('invoice', '{"key": "slot", "topic": {"value": "t"},
        "type": {"value": "T"}}', add_columns => $ADDS)"#;

/// The body of each committed event, and its id if the writer chose one. No two bodies are equal.
type AppendedEvents = Arc<Mutex<HashMap<String, Option<Uuid>>>>;

/// Where the writers put their events.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Table {
    Own,
    /// An adopted table with UUIDs and added columns.
    Adopted,
    /// An adopted table with integer ids and added columns.
    Numbered,
    /// An adopted table with integer ids and no added columns.
    Unchanged,
}

impl Table {
    /// Returns the statement that appends an event, and the id that it gives to the event.
    fn format_append(self, id: Uuid, key: &str, slot: &str, body: &str) -> (String, Option<Uuid>) {
        let insert = |id: &str| format!("INSERT INTO invoice VALUES ({id}, '{slot}', '{body}')");
        let append = format!("SELECT postrider.append('{key}', 't', 'T', '{body}', id => '{id}')");
        match self {
            Self::Own => (append, Some(id)),
            Self::Adopted => (insert(&format!("'{id}'")), Some(id)),
            Self::Numbered | Self::Unchanged => (insert("DEFAULT"), None),
        }
    }
}

enum Store {
    /// The file `app.db`.
    Sqlite,
    Postgres(Database),
    #[cfg_attr(not(feature = "mysql"), expect(dead_code, reason = "its test needs the feature"))]
    MySql(mysql::Database),
}

/// A writer's connection.
enum Writer {
    Sqlite(Connection),
    Postgres(Client),
    #[cfg(feature = "mysql")]
    MySql(mysql_async::Conn),
}

impl Writer {
    async fn connect(url: &str) -> Self {
        #[cfg(feature = "mysql")]
        if url.starts_with("mysql:") {
            let options = mysql_async::OptsBuilder::from_opts(url).prefer_socket(false);
            return Self::MySql(mysql_async::Conn::new(options).await.expect("connected"));
        }
        if url.starts_with("postgres") {
            let (client, task) = tokio_postgres::connect(url, NoTls).await.expect("connected");
            // The task ends with its client.
            tokio::runtime::Handle::current().spawn(task);
            Self::Postgres(client)
        } else {
            Self::Sqlite(open_sqlite(url))
        }
    }

    /// Commits one event, and returns its id if the writer chose it.
    async fn append(&mut self, table: Table, key: &str, slot: &str, body: &str) -> Option<Uuid> {
        let id = Uuid::now_v7();
        match self {
            Self::Postgres(client) => {
                let (sql, given) = table.format_append(id, key, slot, body);
                client.batch_execute(&sql).await.expect("appended");
                return given;
            }
            #[cfg(feature = "mysql")]
            Self::MySql(connection) => {
                let call = format!(
                    "CALL postrider_append('{key}', 't', 'T', '{body}', 'application/json', NULL,
                        '{id}', NULL, NULL)"
                );
                for sql in ["BEGIN", &call, "COMMIT"] {
                    connection.query_drop(sql).await.expect("appended");
                }
            }
            Self::Sqlite(connection) => {
                let insert = "INSERT INTO postrider_append \
                    (key, topic, type, payload, content_type, id) VALUES (?, 't', 'T', ?, ?, ?)";
                let mut insert = connection.prepare_cached(insert).expect("prepared");
                insert.execute((key, body, "application/json", id.as_bytes())).expect("appended");
            }
        }
        Some(id)
    }
}

/// The path of a binary.
struct Build(OsString);

struct Fixture {
    home: Home,
    store: Store,
    table: Table,
    receiver: Receiver,
    appended: AppendedEvents,
    is_writing: Arc<AtomicBool>,
    /// Slows the writers down. On a busy machine, the relays would otherwise never catch up.
    is_behind: Arc<AtomicBool>,
    /// Makes the writers of an adopted table delete their rows at once.
    is_deleting: Arc<AtomicBool>,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.is_writing.store(false, Ordering::Relaxed);
    }
}

fn open_sqlite(path: &str) -> Connection {
    let connection = Connection::open(path).expect("opened");
    connection.busy_timeout(Duration::from_secs(30)).expect("set");
    connection.pragma_update(None, "synchronous", "normal").expect("set");
    connection
}

impl Fixture {
    /// Returns the address for the tables' owner.
    fn url(&self) -> String {
        match &self.store {
            Store::Sqlite => self.home.path("app.db").display().to_string(),
            Store::Postgres(database) => database.url(),
            Store::MySql(database) => database.url(),
        }
    }

    /// On PostgreSQL, relays have only a relay's rights.
    fn command(&self, build: &Build, args: &[&str]) -> Command {
        let url = match (&self.store, args) {
            (Store::Postgres(database), ["run"]) => database.url_as("courier", None),
            _ => self.url(),
        };
        let mut command = Command::new(&build.0);
        command.args(args).current_dir(self.home.path(""));
        command.env_clear().envs(NO_CLOUD_METADATA).env("URL", url);
        command
    }

    fn run(&self, build: &Build, args: &[&str]) -> String {
        let output = self.command(build, args).output().expect("started");
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    /// Runs statements, and returns the rows that a server answers with.
    fn execute(&self, sql: &str) -> String {
        match &self.store {
            Store::Sqlite => {
                open_sqlite(&self.url()).execute_batch(sql).map(|()| String::new()).expect(sql)
            }
            Store::Postgres(database) => database.psql(sql).expect(sql),
            Store::MySql(database) => database.sql(sql).expect(sql),
        }
    }

    /// Starts a writer with keys of its own. Any failed append fails the test.
    fn start_writer(&self, writer: usize) -> JoinHandle<()> {
        let appended = Arc::clone(&self.appended);
        let is_writing = Arc::clone(&self.is_writing);
        let is_behind = Arc::clone(&self.is_behind);
        let is_deleting = Arc::clone(&self.is_deleting);
        let url = self.url();
        let table = self.table;
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("a runtime");
            let mut connection = runtime.block_on(Writer::connect(&url));
            for number in (0..).take_while(|_| is_writing.load(Ordering::Relaxed)) {
                let key = format!("key-{writer}-{}", number % KEYS_OF_A_WRITER);
                let body = json!({ "key": key, "n": number }).to_string();
                let slot = format!("2026-01-01 {}:{writer}Z", number % KEYS_OF_A_WRITER);
                let given = runtime.block_on(connection.append(table, &key, &slot, &body));
                appended.lock().expect("not poisoned").insert(body, given);
                if let Writer::Postgres(client) = &connection
                    && is_deleting.load(Ordering::Relaxed)
                {
                    let delete = format!("DELETE FROM invoice WHERE slot = '{slot}'");
                    runtime.block_on(client.batch_execute(&delete)).expect("deleted");
                }
                let factor = if is_behind.load(Ordering::Relaxed) { 50 } else { 1 };
                std::thread::sleep(APPEND_EVERY * factor);
            }
        })
    }

    /// Waits for more appends, and returns the bodies of all so far.
    fn await_appends(&self) -> Vec<String> {
        let events = std::env::var("POSTRIDER_UPGRADE_EVENTS");
        let events: usize = events.map_or(40, |text| text.parse().expect("a number"));
        let count = || self.appended.lock().expect("not poisoned").len();
        let before = count();
        for goal in before..before + events {
            eventually("the writers append", || (count() > goal).then_some(()));
        }
        self.list_appended()
    }

    fn list_appended(&self) -> Vec<String> {
        self.appended.lock().expect("not poisoned").keys().cloned().collect()
    }

    fn await_delivery(&self, step: &str, bodies: &[String]) {
        eventually(step, || {
            // Each look copies all deliveries while the receiver waits.
            std::thread::sleep(Duration::from_millis(200));
            let arrived: HashSet<_> =
                self.receiver.accepted().into_iter().map(|one| one.body).collect();
            let is_complete = bodies.iter().all(|body| arrived.contains(body));
            self.is_behind.store(!is_complete, Ordering::Relaxed);
            is_complete.then_some(())
        });
    }

    /// Waits until nothing is pending. After a lease expires, its next holder repeats events, so a
    /// checkpoint can be behind although the receiver has everything.
    fn await_checkpoints(&self, build: &Build) {
        eventually("the checkpoints catch up", || {
            let status = self.run(build, &["status", "--json"]);
            let status: Json = serde_json::from_str(&status).expect("JSON");
            (status["consumers"][0]["pending"] == 0).then_some(())
        });
    }

    /// Asks the table, because after a raise `status` lists the partitions that have ended.
    fn count_holders(&self) -> u32 {
        // A relay without a partition may hold the lease for retention.
        let count = |table, held| {
            format!("SELECT count(DISTINCT holder) FROM {table} WHERE {held} <> 'retention'")
        };
        let sql = match self.store {
            Store::Postgres(_) => count("postrider.lease", "NOT released AND partition"),
            Store::MySql(_) => count("postrider_leases", "expires_ms > 0 AND partition_id"),
            Store::Sqlite => {
                let sql = count("postrider_lease", "NOT released AND partition");
                return open_sqlite(&self.url()).query_row(&sql, [], |row| row.get(0)).expect(&sql);
            }
        };
        self.execute(&sql).parse().expect("a number")
    }

    /// Waits until `holders` relays hold partitions, and new events of every key have arrived.
    fn await_flow(&self, step: &str, holders: u32) {
        eventually("the relays share the partitions", || {
            std::thread::sleep(Duration::from_millis(100));
            (self.count_holders() == holders).then_some(())
        });
        self.await_delivery(step, &self.await_appends());
    }

    /// Replaces the relays by new processes of `build`, one after the other.
    fn roll(&self, step: &str, relays: &mut Vec<RunningProcess>, build: &Build, holders: u32) {
        for _ in 0..relays.len() {
            stop(relays.remove(0));
            relays.push(RunningProcess::spawn(self.command(build, &["run"])));
            self.await_flow(step, holders);
        }
    }

    /// Returns the exit code of a relay that names the newer tables and stops.
    fn expect_refusal(&self, build: &Build) -> Option<i32> {
        let init = self.command(build, &["init"]).output().expect("started");
        assert!(!init.status.success(), "{init:?}");
        let relay = RunningProcess::spawn(self.command(build, &["run"]));
        let line = relay.wait_for_line("install the newer program");
        assert!(line.contains("tables have version") && line.contains("knows"), "{line}");
        relay.wait_for_exit()
    }

    /// Returns the ids and bodies that `build` reads from the start of an adopted table's feed.
    fn read_again(&self, build: &Build) -> Vec<(String, String)> {
        if self.table == Table::Own {
            return Vec::new();
        }
        let tail = ["tail", "--from", "oldest", "--no-follow", "--payload", "--json"];
        let parse = |line: &str| {
            let event: Json = serde_json::from_str(line).expect("JSON");
            ["id", "payload"].map(|name| event[name].as_str().expect(name).to_owned()).into()
        };
        let events: Vec<_> = self.run(build, &tail).lines().map(parse).collect();
        assert_eq!(events.len(), self.list_appended().len(), "the feed has every event once");
        events
    }

    /// Compares what arrived with what was committed, and returns the figures. An event that only
    /// an old relay delivered must have the same id when `current` reads it again.
    fn verify(&self, current: &Build) -> String {
        let read_again = self.read_again(current);
        let appended = self.appended.lock().expect("not poisoned");
        let mut ids = HashMap::new();
        let mut last = HashMap::new();
        let mut renamed = HashSet::new();
        let [mut duplicates, mut altered, mut reordered] = [0; 3];
        for Delivery { id, body, .. } in self.receiver.accepted() {
            let is_right = |given: &Option<Uuid>| given.is_none_or(|it| it.to_string() == id);
            altered += usize::from(!appended.get(&body).is_some_and(is_right));
            if let Some(first) = ids.get(&body) {
                duplicates += 1;
                renamed.extend((*first != id).then_some(body));
                continue;
            }
            let event: Json = serde_json::from_str(&body).expect("JSON");
            let before = last.insert(event["key"].to_string(), event["n"].as_u64());
            reordered += usize::from(before > Some(event["n"].as_u64()));
            ids.insert(body, id);
        }
        let is_renamed = |(id, body): &(String, String)| ids.get(body).is_some_and(|it| it != id);
        renamed.extend(read_again.into_iter().filter(is_renamed).map(|(_, body)| body));
        let renamed = renamed.len();
        let shared = ids.len() - ids.values().collect::<HashSet<_>>().len();
        let lost = appended.keys().filter(|body| !ids.contains_key(*body)).count();
        let figures = format!(
            "appended {}, lost {lost}, reordered {reordered}, altered {altered}, under two ids \
             {renamed}, with another's id {shared}, duplicates {duplicates}",
            appended.len()
        );
        assert_eq!([lost, reordered, altered, renamed, shared], [0; 5], "{figures}");
        figures
    }
}

fn stop(relay: RunningProcess) {
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

/// Applies what a later, compatible version could: a column, and on PostgreSQL a changed function.
fn migrate_further(fixture: &Fixture, current: &Build) {
    fixture.execute(match fixture.store {
        Store::Postgres(_) => {
            "ALTER TABLE postrider.history ADD COLUMN later text;
        ALTER FUNCTION postrider.uuid7 COST 77;
        ALTER FUNCTION postrider.outbox_lock_all COST 77;
        INSERT INTO postrider.migration (part, version)
            SELECT part, max(version) + 1 FROM postrider.migration GROUP BY part;
        INSERT INTO postrider.compatibility
            SELECT max(version) + 1, max(version) FROM postrider.compatibility"
        }
        Store::MySql(_) => {
            "ALTER TABLE postrider_history ADD COLUMN later TEXT;
            UPDATE postrider_state SET compatible_from = version, version = version + 1"
        }
        Store::Sqlite => {
            "BEGIN IMMEDIATE;
        ALTER TABLE postrider_history ADD COLUMN later TEXT;
        INSERT INTO postrider_migration SELECT max(version) + 1, 0 FROM postrider_migration;
        INSERT INTO postrider_compatibility
            SELECT max(version) + 1, max(version) FROM postrider_compatibility;
        COMMIT"
        }
    });
    fixture.run(current, &["init"]);
    if let Store::Postgres(_) = fixture.store {
        let changed = fixture.execute("SELECT count(*) FROM pg_proc WHERE procost = 77");
        assert_eq!(changed, "2", "init put its older functions back");
    }
}

fn shift_compatible_from(fixture: &Fixture, by: i32) {
    let table = match fixture.store {
        Store::Sqlite => "postrider_compatibility",
        Store::Postgres(_) => "postrider.compatibility",
        Store::MySql(_) => "postrider_state",
    };
    fixture.execute(&format!("UPDATE {table} SET compatible_from = compatible_from + {by}"));
}

/// Writes the configuration, and creates the outbox with the `first` build.
fn install(fixture: &Fixture, kind: &str, first: &Build) {
    let configure = |kind: &str, keys: &str| {
        let config = format!(
            "[source]\nkind = '{kind}'\nurl = 'env:URL'\n{keys}[admin]\nlisten = 'off'\n[[sink]]\n\
             kind = 'webhook'\nurl = 'http://{}/'\nallow_private = true\nunsigned = true\n\
             from = 'oldest'\n",
            fixture.receiver.address
        );
        fixture.home.write("postrider.toml", config);
    };
    let is_own = fixture.table == Table::Own;
    configure(if is_own { kind } else { "postgres-feed" }, "");
    fixture.run(first, &["init"]);
    if !is_own {
        let id_type = if fixture.table == Table::Adopted { "uuid" } else { "bigserial" };
        let adds = (fixture.table != Table::Unchanged).to_string();
        fixture.execute(&ADOPT.replace("$TYPE", id_type).replace("$ADDS", &adds));
        configure(kind, "outbox = 'invoice'\n");
        fixture.run(first, &["init"]);
    }
    if let Store::Postgres(_) = fixture.store {
        fixture.execute("CREATE ROLE courier LOGIN REPLICATION");
        fixture.execute("SELECT postrider.grant_relay('courier')");
    }
}

fn upgrade_and_downgrade(kind: &str, store: Store, table: Table) {
    let is_log = kind == "postgres-wal";
    let holders = if is_log { 1 } else { 2 };
    let fixture = Fixture {
        home: Home::new(),
        store,
        table,
        receiver: Receiver::start(),
        appended: AppendedEvents::default(),
        is_writing: Arc::new(AtomicBool::new(true)),
        is_behind: Arc::default(),
        is_deleting: Arc::default(),
    };
    let current = Build(env!("CARGO_BIN_EXE_postrider").into());
    let old = std::env::var_os("POSTRIDER_OLD_BINARY").map(Build);
    let first = old.as_ref().unwrap_or(&current);
    install(&fixture, kind, first);
    let start = |build| {
        Vec::from([(); 2].map(|()| RunningProcess::spawn(fixture.command(build, &["run"]))))
    };
    let mut relays = start(first);
    let writers: Vec<_> = (0..WRITERS).map(|writer| fixture.start_writer(writer)).collect();
    fixture.await_flow("the old relays deliver", holders);
    fixture.run(&current, &["init"]);
    fixture.is_deleting.store(table != Table::Own, Ordering::Relaxed);
    fixture.await_flow("the old relays deliver from the new tables", holders);
    if !is_log {
        fixture.run(&current, &["partitions", "raise", "16", "--yes"]);
        fixture.await_flow("the relays deliver from the new partitions", holders);
    }
    fixture.roll("old and new relays deliver", &mut relays, &current, holders);
    if let Some(old) = &old {
        fixture.roll("the old relays come back", &mut relays, old, holders);
        fixture.roll("the new relays come back", &mut relays, &current, holders);
    }

    migrate_further(&fixture, &current);
    fixture.roll("relays start on later, compatible tables", &mut relays, &current, holders);

    relays.into_iter().for_each(stop);
    shift_compatible_from(&fixture, 1);
    let old_code = old.as_ref().and_then(|old| fixture.expect_refusal(old));
    assert_eq!(fixture.expect_refusal(&current), Some(4));
    shift_compatible_from(&fixture, -1);
    fixture.await_appends();
    let relays = start(&current);
    fixture.await_flow("the backlog is delivered", holders);

    fixture.is_writing.store(false, Ordering::Relaxed);
    writers.into_iter().for_each(|writer| writer.join().expect("no append failed"));
    fixture.await_delivery("everything is delivered", &fixture.list_appended());
    if !is_log {
        fixture.await_checkpoints(&current);
    }
    relays.into_iter().for_each(stop);
    let figures = fixture.verify(&current);
    eprintln!("{kind}, {table:?}: {figures}; exit code of the old binary: {old_code:?}");
    // Removing an adopted table's outbox leaves the default outbox, and so the schema.
    if table == Table::Own {
        remove_upgraded(&fixture, &current);
    }
}

/// An upgraded schema may hold objects that a new one lacks.
fn remove_upgraded(fixture: &Fixture, current: &Build) {
    let undo =
        |table| format!("DELETE FROM {table} WHERE version = (SELECT max(version) FROM {table})");
    fixture.execute(&match fixture.store {
        Store::Sqlite => undo("postrider_migration"),
        Store::Postgres(_) => undo("postrider.migration"),
        Store::MySql(_) => "UPDATE postrider_state SET version = version - 1".to_owned(),
    });
    if let Store::Postgres(_) = fixture.store {
        let read_slots = "SELECT slot_name FROM pg_replication_slots WHERE active";
        eventually("no slot is read", || fixture.execute(read_slots).is_empty().then_some(()));
    }
    fixture.run(current, &["init", "--remove", "--yes"]);
    let left = match fixture.store {
        Store::Sqlite => return,
        Store::Postgres(_) => {
            "SELECT to_regnamespace('postrider')::text
            UNION SELECT slot_name FROM pg_replication_slots"
        }
        Store::MySql(_) => "SHOW TABLES",
    };
    assert_eq!(fixture.execute(left), "");
}

fn upgrade_and_downgrade_postgres(kind: &str, table: Table) {
    // A server of its own, because roles and slots belong to the server.
    let server = Options::new(Version::V15).setting("timezone = 'Europe/Berlin'");
    let server = server.launch().expect("a server");
    upgrade_and_downgrade(
        kind,
        Store::Postgres(server.create_database().expect("a database")),
        table,
    );
}

#[test]
#[ignore = "needs: postgres"]
fn nothing_is_lost_on_sqlite() {
    upgrade_and_downgrade("sqlite", Store::Sqlite, Table::Own);
}

#[test]
#[cfg(feature = "mysql")]
#[ignore = "needs: mysql"]
fn nothing_is_lost_on_mysql() {
    let database = mysql::shared(mysql::Version::V9).expect("a server");
    upgrade_and_downgrade("mysql", Store::MySql(database), Table::Own);
}

#[test]
#[ignore = "needs: postgres"]
fn nothing_is_lost_on_the_feed_of_postgres() {
    upgrade_and_downgrade_postgres("postgres-feed", Table::Own);
}

#[test]
#[ignore = "needs: postgres"]
fn nothing_is_lost_on_the_log_of_postgres() {
    upgrade_and_downgrade_postgres("postgres-wal", Table::Own);
}

#[test]
#[ignore = "slow, needs: postgres"]
fn nothing_is_lost_on_an_adopted_table() {
    upgrade_and_downgrade_postgres("postgres-feed", Table::Adopted);
}

#[test]
#[ignore = "needs: postgres"]
fn nothing_is_lost_on_the_feed_of_a_table_with_integer_ids() {
    upgrade_and_downgrade_postgres("postgres-feed", Table::Numbered);
}

#[test]
#[ignore = "needs: postgres"]
fn nothing_is_lost_on_the_log_of_a_table_with_integer_ids() {
    upgrade_and_downgrade_postgres("postgres-wal", Table::Numbered);
}

#[test]
#[ignore = "slow, needs: postgres"]
fn nothing_is_lost_on_a_table_without_added_columns() {
    upgrade_and_downgrade_postgres("postgres-feed", Table::Unchanged);
}
