//! Both log sources on a shared server: beside synchronous standbys, and beside other databases.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use postrider_servers::postgres::{Options, Server, Shutdown, Version};
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Home, RunningProcess, eventually};

const WAL: &str = "postgres-wal";
const CHANGES: &str = "postgres-changes";
const SLOTS: &str = "FROM pg_replication_slots WHERE database = current_database()";

/// One database with a source, whose events are numbers.
struct Installation<'a> {
    server: &'a Server,
    database: &'a str,
    kind: &'a str,
    home: Home,
}

impl<'a> Installation<'a> {
    fn init(server: &'a Server, database: &'a str, kind: &'a str) -> Self {
        let made = Self { server, database, kind, home: Home::new() };
        made.run("CREATE TABLE IF NOT EXISTS sale (n int PRIMARY KEY)");
        let (table, from) = match kind {
            WAL => ("", "from = 'oldest'"),
            _ => ("[[source.table]]\nname = 'public.sale'", ""),
        };
        let url = server.url("postgres", database);
        let config = format!(
            "[source]\nkind = '{kind}'\nurl = '{url}'\n{table}\n[admin]\nlisten = 'off'\n\
             [[sink]]\nkind = 'jsonl'\npath = 'events.jsonl'\nfsync = false\n{from}"
        );
        made.home.write("postrider.toml", config);
        made.home.postrider(&["init"]).expect(0);
        made
    }

    #[track_caller]
    fn run(&self, sql: &str) -> String {
        self.server.psql(self.database, sql).expect(sql)
    }

    #[track_caller]
    fn wait_until(&self, query: &str) {
        eventually(query, || (self.run(&format!("SELECT {query}")) == "t").then_some(()));
    }

    fn start(&self) -> RunningProcess {
        let relay = self.home.start(&["run"]);
        self.wait_until(&format!("bool_or(active AND confirmed_flush_lsn IS NOT NULL) {SLOTS}"));
        relay
    }

    fn stop(&self, relay: RunningProcess) {
        relay.send_signal(Signal::TERM);
        assert_eq!(relay.wait_for_exit(), Some(0));
        self.wait_until(&format!("NOT bool_or(active) {SLOTS}"));
    }

    /// Returns a statement that writes the event with the number `n`.
    fn format_write(&self, n: &str) -> String {
        match self.kind {
            WAL => format!("PERFORM postrider.append('k', 't', 'T', json_build_object('n', {n}))"),
            _ => format!("INSERT INTO sale VALUES ({n})"),
        }
    }

    /// Commits the numbers from `first` to `last`, each tenth ending a transaction.
    fn write(&self, first: i64, last: i64) {
        self.run(&format!(
            "DO $$ BEGIN FOR i IN {first}..{last} LOOP {};
                IF i % 10 = 0 THEN COMMIT; PERFORM pg_sleep(0.01); END IF;
            END LOOP; END $$",
            self.format_write("i")
        ));
    }

    /// Waits for the number `last`, and returns all numbers that were delivered.
    fn read_until(&self, last: i64) -> Vec<i64> {
        let parse = |line: &str| {
            let event: Value = serde_json::from_str(line).expect("JSON");
            event["data"]["n"].as_i64().or(event["data"]["after"]["n"].as_i64())
        };
        eventually("the last event", || {
            let all: Vec<_> =
                self.home.read_lines("events.jsonl").lines().filter_map(parse).collect();
            all.contains(&last).then_some(all)
        })
    }

    fn name_standbys(&self, names: &str) {
        self.run(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"));
        self.run("SELECT pg_reload_conf()");
        self.wait_until(&format!("current_setting('synchronous_standby_names') = '{names}'"));
    }

    fn expect_no_relay_as_standby(&self) {
        let sql = "SELECT count(*) FROM pg_stat_replication
            WHERE application_name = 'postrider' AND sync_state <> 'async'";
        assert_eq!(self.run(sql), "0");
    }

    /// Returns the name of the database's only slot.
    fn read_slot(&self) -> String {
        let names = self.run(&format!("SELECT slot_name {SLOTS} AND NOT temporary"));
        assert_eq!(names.lines().count(), 1, "{names}");
        names
    }
}

/// The server's default is `local`, so the relay goes on without a standby. One commit asks for
/// more: it must wait for the real standby, although the slot passes it.
fn check_never_a_standby(kind: &str, version: Version, before: &str) {
    let options = Options::new(version).setting("synchronous_commit = local");
    let server = options.launch().expect("a server");
    let app = Installation::init(&server, "postgres", kind);
    let standby = server.start_standby().expect("a standby");
    standby.stop(Shutdown::Fast).expect("stopped");
    app.name_standbys(before);
    let relay = app.start();
    app.write(1, 10);
    let first = app.run("SELECT pg_current_wal_lsn()");
    app.write(11, 20);
    app.wait_until(&format!("bool_and(confirmed_flush_lsn >= '{first}') {SLOTS}"));
    app.name_standbys("*");
    // The checkpointer must know the setting too, or no commit waits.
    app.run("CHECKPOINT");
    let is_confirmed = AtomicBool::new(false);
    let waits = "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep')";
    let mut last = 20;
    std::thread::scope(|scope| {
        // After a failure it ends the waiting commit, or the scope would never close.
        let _release = Release(&app);
        scope.spawn(|| {
            app.run("SET synchronous_commit = on; CREATE TABLE waiting ()");
            is_confirmed.store(true, Ordering::SeqCst);
        });
        app.wait_until(waits);
        let commit = app.run("SELECT pg_current_wal_lsn()");
        let has_passed = format!("SELECT bool_and(confirmed_flush_lsn > '{commit}') {SLOTS}");
        let mut settings = ["ANY 1 (*)", "FIRST 1 (*)", "x, \"Postrider\"", "*"].iter().cycle();
        eventually("the slot passes the commit", || {
            app.name_standbys(settings.next().expect("a cycle"));
            app.write(last + 1, last + 400);
            last += 400;
            app.expect_no_relay_as_standby();
            (last > 1_600 && app.run(&has_passed) == "t").then_some(())
        });
        assert!(!is_confirmed.load(Ordering::SeqCst), "confirmed without a standby");
        app.name_standbys("*");
        standby.start().expect("started");
        eventually("the standby confirms", || is_confirmed.load(Ordering::SeqCst).then_some(()));
        let states = "SELECT sync_state FROM pg_stat_replication
            WHERE application_name <> 'postrider'";
        assert_eq!(app.run(states), "sync");
        let status = app.home.postrider(&["status"]).expect(0).out;
        assert!(status.contains("without counting as a standby"), "{status}");
        // The server frees log up to a checkpoint that the slot has passed.
        app.run("CHECKPOINT");
        eventually("the log is freed", || {
            app.write(last + 1, last + 1);
            last += 1;
            std::thread::sleep(Duration::from_millis(500));
            let is_freed = format!("SELECT bool_and(restart_lsn > '{first}') {SLOTS}");
            (app.run(&is_freed) == "t").then_some(())
        });
        let mut delivered = app.read_until(last);
        if kind == CHANGES {
            // Only the events of one row have an order, and the snapshot repeats the first ones.
            delivered.retain(|n| *n > 20);
            delivered.splice(0..0, 1..=20);
            delivered.sort_unstable();
        }
        assert!(delivered.iter().copied().eq(1..=last), "{delivered:?}");
        server.restart(Shutdown::Fast).expect("the server does not wait for the relay");
    });
    app.write(last + 1, last + 1);
    app.read_until(last + 1);
    app.stop(relay);
}

/// Ends all waits for standbys when it is dropped.
struct Release<'a>(&'a Installation<'a>);

impl Drop for Release<'_> {
    fn drop(&mut self) {
        let sql =
            "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        let _ = self.0.server.psql("postgres", sql);
    }
}

#[test]
#[ignore = "needs: postgres"]
fn the_outboxs_stream_is_no_standby_if_named_from_the_start() {
    check_never_a_standby(WAL, Version::V18, "ANY 1 (*)");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn the_outboxs_stream_is_no_standby_if_named_later() {
    check_never_a_standby(WAL, Version::V15, "");
}

#[test]
#[ignore = "needs: postgres"]
fn the_stream_of_changes_is_no_standby_if_named_from_the_start() {
    check_never_a_standby(CHANGES, Version::V15, "*");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn the_stream_of_changes_is_no_standby_if_named_later() {
    check_never_a_standby(CHANGES, Version::V18, "");
}

#[test]
#[ignore = "needs: postgres"]
fn each_database_and_each_copy_has_a_slot_of_its_own() {
    let server = Options::new(Version::V15).launch().expect("a server");
    for (kind, [one, two, copy]) in [(WAL, ["a", "b", "c"]), (CHANGES, ["d", "e", "f"])] {
        let create = |name: &str| server.psql("postgres", &format!("CREATE DATABASE {name}"));
        let deliver = |app: &Installation, n: i64| {
            let relay = app.start();
            app.write(n, n);
            app.read_until(n);
            app.stop(relay);
            app.read_slot()
        };
        create(one).and(create(two)).expect("created");
        let original = Installation::init(&server, one, kind);
        let name = deliver(&original, 1);
        assert_ne!(deliver(&Installation::init(&server, two, kind), 1), name);
        original.write(2, 2);
        let read_position = || original.run(&format!("SELECT confirmed_flush_lsn {SLOTS}"));
        let position = read_position();
        create(&format!("{copy} TEMPLATE {one}")).expect("copied");
        let copy = Installation::init(&server, copy, kind);
        assert_ne!(deliver(&copy, 3), name);
        copy.home.postrider(&["init", "--remove", "--yes", "--force"]).expect(0);
        assert_eq!(copy.run(&format!("SELECT count(*) {SLOTS}")), "0");
        assert_eq!(read_position(), position);
        assert_eq!(deliver(&original, 4), name);
        assert!(original.read_until(4).contains(&2));
    }
}

#[test]
#[ignore = "slow, needs: postgres"]
fn an_outbox_from_before_version_20_keeps_its_slots_name() {
    let server = Options::new(Version::V15).launch().expect("a server");
    server.psql("postgres", "CREATE DATABASE old").expect("created");
    let old = Installation::init(&server, "old", WAL);
    old.run(
        "UPDATE postrider.migration SET applied_at = now();
        INSERT INTO postrider.migration VALUES ('', 19, now() - interval '1 day')",
    );
    old.stop(old.start());
    assert_eq!(old.read_slot(), "postrider_outbox");
    server.psql("postgres", "CREATE DATABASE copy TEMPLATE old").expect("copied");
    let copy = Installation::init(&server, "copy", WAL);
    copy.stop(copy.start());
    assert!(copy.read_slot().starts_with("postrider_outbox_db"));
    old.run("SELECT pg_drop_replication_slot('postrider_outbox')");
    copy.stop(copy.start());
    old.stop(old.start());
    assert_eq!(old.read_slot(), "postrider_outbox");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn the_remedy_for_a_publication_breaks_neither_its_readers_nor_the_application() {
    let server = Options::new(Version::V15).launch().expect("a server");
    let app = Installation::init(&server, "postgres", WAL);
    let read_remedy = || app.home.postrider(&["run"]).expect(3).err;
    app.run("DROP PUBLICATION postrider_outbox; CREATE PUBLICATION postrider_outbox");
    let remedy = read_remedy();
    assert!(remedy.contains("SET (publish = 'insert'); ALTER PUBLICATION"), "{remedy}");
    app.run("ALTER PUBLICATION postrider_outbox ADD TABLE sale");
    let remedy = read_remedy();
    assert!(remedy.contains("an unused name") && !remedy.contains("ALTER"), "{remedy}");
}
