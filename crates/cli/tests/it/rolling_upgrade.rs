//! Upgrade and downgrade on one database, with two relays and writers that never stop.
//!
//! `POSTRIDER_OLD_BINARY` names the build to upgrade from; without it, this build plays that part.
//! `POSTRIDER_OLD_RELEASE` names its folder in `releases/`.
//! `POSTRIDER_UPGRADE_EVENTS` is the least number of events between two steps.
//! No later build exists, so the test itself applies a later, additive migration.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use postrider_core::{ContentType, EventId, EventType, Key, NewEvent, Topic};
use postrider_servers::postgres::{Database, Options, Version};
use postrider_store_postgres::tokio_postgres::{NoTls, connect};
use postrider_store_sqlite::Outbox;
use postrider_store_sqlite::rusqlite::{Connection, TransactionBehavior};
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
/// Its relays halt on the feed of [`Table::Numbered`] if a row is inserted during a tick.
const HALTING_RELEASE: &str = "b25f9ff";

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

/// The path of a binary.
struct Build(OsString);

struct Fixture {
    home: Home,
    /// `None` for SQLite.
    database: Option<Database>,
    table: Table,
    receiver: Receiver,
    appended: AppendedEvents,
    is_writing: Arc<AtomicBool>,
    /// Slows the writers down. On a busy machine, the relays would otherwise never catch up.
    is_behind: Arc<AtomicBool>,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.is_writing.store(false, Ordering::Relaxed);
    }
}

fn open_sqlite(home: &Home) -> Connection {
    let connection = Connection::open(home.path("app.db")).expect("opened");
    connection.busy_timeout(Duration::from_secs(30)).expect("set");
    connection.pragma_update(None, "synchronous", "normal").expect("set");
    connection
}

/// An append by SQL would hold the write lock for milliseconds, and starve the relays.
fn append_to_sqlite(connection: &mut Connection, id: Uuid, key: &str, body: &str) {
    let topic = Topic::new("t").expect("valid");
    let event_type = EventType::new("T").expect("valid");
    let event = NewEvent::builder(Key::new(key).expect("valid"), topic, event_type)
        .id(EventId::from_uuid(id))
        .payload(ContentType::new("application/json").expect("valid"), body.to_owned());
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).expect("begun");
    Outbox::default().append(&tx, &[event.build().expect("valid")]).expect("appended");
    tx.commit().expect("committed");
}

impl Fixture {
    /// Relays have only a relay's rights, and `init` has the owner's.
    fn command(&self, build: &Build, args: &[&str]) -> Command {
        let url = self.database.as_ref().map_or("app.db".to_owned(), |database| match args {
            ["run"] => database.url_as("courier", None),
            _ => database.url(),
        });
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

    /// Runs the statements for this kind of database. Returns PostgreSQL's rows.
    fn execute(&self, postgres: &str, sqlite: &str) -> String {
        let Some(database) = &self.database else {
            open_sqlite(&self.home).execute_batch(sqlite).expect("executed");
            return String::new();
        };
        database.psql(postgres).expect("executed")
    }

    /// Starts a writer with keys of its own. Any failed append fails the test.
    fn start_writer(&self, writer: usize) -> JoinHandle<()> {
        let appended = Arc::clone(&self.appended);
        let is_writing = Arc::clone(&self.is_writing);
        let is_behind = Arc::clone(&self.is_behind);
        let url = self.database.as_ref().map(Database::url);
        let table = self.table;
        let mut sqlite = url.is_none().then(|| open_sqlite(&self.home));
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("a runtime");
            let postgres =
                url.map(|url| runtime.block_on(connect(&url, NoTls)).expect("connected"));
            let (client, connection) = postgres.unzip();
            let _driver = connection.map(|connection| runtime.spawn(connection));
            for number in (0..).take_while(|_| is_writing.load(Ordering::Relaxed)) {
                let key = format!("key-{writer}-{}", number % KEYS_OF_A_WRITER);
                let id = Uuid::now_v7();
                let body = json!({ "key": key, "n": number }).to_string();
                let slot = format!("2026-01-01 {}:{writer}Z", number % KEYS_OF_A_WRITER);
                let (sql, given) = table.format_append(id, &key, &slot, &body);
                if let Some(client) = &client {
                    runtime.block_on(client.batch_execute(&sql)).expect("appended");
                }
                if let Some(sqlite) = &mut sqlite {
                    append_to_sqlite(sqlite, id, &key, &body);
                }
                appended.lock().expect("not poisoned").insert(body, given);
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
        let held = "NOT released AND partition <> 'retention'";
        let count = |table| format!("SELECT count(DISTINCT holder) FROM {table} WHERE {held}");
        if self.database.is_some() {
            return self.execute(&count("postrider.lease"), "").parse().expect("a number");
        }
        let sql = count("postrider_lease");
        open_sqlite(&self.home).query_row(&sql, [], |row| row.get(0)).expect("a number")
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
    fixture.execute(
        "ALTER TABLE postrider.history ADD COLUMN later text;
        ALTER FUNCTION postrider.uuid7 COST 77;
        ALTER FUNCTION postrider.outbox_lock_all COST 77;
        INSERT INTO postrider.migration (part, version)
            SELECT part, max(version) + 1 FROM postrider.migration GROUP BY part;
        INSERT INTO postrider.compatibility
            SELECT max(version) + 1, max(version) FROM postrider.compatibility",
        "BEGIN IMMEDIATE;
        ALTER TABLE postrider_history ADD COLUMN later TEXT;
        INSERT INTO postrider_migration SELECT max(version) + 1, 0 FROM postrider_migration;
        INSERT INTO postrider_compatibility
            SELECT max(version) + 1, max(version) FROM postrider_compatibility;
        COMMIT",
    );
    fixture.run(current, &["init"]);
    let changed = fixture.execute("SELECT count(*) FROM pg_proc WHERE procost = 77", "");
    assert!(fixture.database.is_none() || changed == "2", "init put its older functions back");
}

fn shift_compatible_from(fixture: &Fixture, by: i32) {
    let set = format!("compatibility SET compatible_from = compatible_from + {by}");
    fixture.execute(&format!("UPDATE postrider.{set}"), &format!("UPDATE postrider_{set}"));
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
        fixture.execute(&ADOPT.replace("$TYPE", id_type).replace("$ADDS", &adds), "");
        configure(kind, "outbox = 'invoice'\n");
        fixture.run(first, &["init"]);
    }
    fixture.execute(
        "CREATE ROLE courier LOGIN REPLICATION; SELECT postrider.grant_relay('courier')",
        "",
    );
}

/// Commits an event before any relay ticks, so that even relays that halt deliver one.
fn append_first(fixture: &Fixture) {
    let body = json!({ "key": "first", "n": 0 }).to_string();
    let (sql, id) = fixture.table.format_append(Uuid::now_v7(), "first", "2025-01-01Z", &body);
    fixture.execute(&sql, "");
    fixture.appended.lock().expect("not poisoned").insert(body, id);
}

/// Upgrades beside relays that may have halted. Only their successors must deliver.
fn replace_halted(fixture: &Fixture, relays: &mut Vec<RunningProcess>, current: &Build) {
    for _ in 0..5 {
        fixture.await_appends();
    }
    let has_halted = relays.iter().any(|relay| relay.output().contains("were restarted"));
    eprintln!("an old relay has halted: {has_halted}");
    fixture.run(current, &["init"]);
    fixture.await_appends();
    for _ in 0..relays.len() {
        stop(relays.remove(0));
        relays.push(RunningProcess::spawn(fixture.command(current, &["run"])));
    }
    fixture.await_flow("the new relays deliver what the old ones left", 2);
}

fn upgrade_and_downgrade(kind: &str, database: Option<Database>, table: Table) {
    let is_log = kind == "postgres-wal";
    let holders = if is_log { 1 } else { 2 };
    let fixture = Fixture {
        home: Home::new(),
        database,
        table,
        receiver: Receiver::start(),
        appended: AppendedEvents::default(),
        is_writing: Arc::new(AtomicBool::new(true)),
        is_behind: Arc::default(),
    };
    let current = Build(env!("CARGO_BIN_EXE_postrider").into());
    let old = std::env::var_os("POSTRIDER_OLD_BINARY").map(Build);
    let first = old.as_ref().unwrap_or(&current);
    install(&fixture, kind, first);
    let start = |build| {
        Vec::from([(); 2].map(|()| RunningProcess::spawn(fixture.command(build, &["run"]))))
    };
    if table != Table::Own {
        append_first(&fixture);
    }
    let mut relays = start(first);
    fixture.await_delivery("the old relays start", &fixture.list_appended());
    let writers: Vec<_> = (0..WRITERS).map(|writer| fixture.start_writer(writer)).collect();
    let is_halting = std::env::var("POSTRIDER_OLD_RELEASE").is_ok_and(|it| it == HALTING_RELEASE);
    if is_halting && table == Table::Numbered && !is_log {
        replace_halted(&fixture, &mut relays, &current);
    } else {
        fixture.await_flow("the old relays deliver", holders);
        fixture.run(&current, &["init"]);
        fixture.await_flow("the old relays deliver from the new tables", holders);
    }
    if !is_log {
        fixture.run(&current, &["partitions", "raise", "16", "--yes"]);
        fixture.await_flow("the relays deliver from the new partitions", holders);
    }
    fixture.roll("old and new relays deliver", &mut relays, &current, holders);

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
    fixture.execute(&undo("postrider.migration"), &undo("postrider_migration"));
    let read_slots = "SELECT slot_name FROM pg_replication_slots WHERE active";
    eventually("no slot is read", || fixture.execute(read_slots, "").is_empty().then_some(()));
    fixture.run(current, &["init", "--remove", "--yes"]);
    let left = "SELECT to_regnamespace('postrider')::text
        UNION SELECT slot_name FROM pg_replication_slots";
    assert_eq!(fixture.execute(left, ""), "");
}

fn upgrade_and_downgrade_postgres(kind: &str, table: Table) {
    // A server of its own, because roles and slots belong to the server.
    let server = Options::new(Version::V15).setting("timezone = 'Europe/Berlin'");
    let server = server.launch().expect("a server");
    upgrade_and_downgrade(kind, Some(server.create_database().expect("a database")), table);
}

#[test]
#[ignore = "needs: postgres"]
fn nothing_is_lost_on_sqlite() {
    upgrade_and_downgrade("sqlite", None, Table::Own);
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
