//! PostgreSQL's log as the source: every command, and every trouble with its place and its remedy.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use postrider_servers::postgres::{Database, Options, Server, Version, shared};
use rustix::process::Signal;

use crate::harness::{Home, RunningProcess, eventually, parse_address, send_http};

/// A problem is reported within this time.
const REPORTED_WITHIN: Duration = Duration::from_secs(10);

/// A database whose log is read, with a slot of its own; the slot is dropped before the database.
struct Fixture {
    database: Database,
    home: Home,
}

impl Fixture {
    /// An initialised outbox in a fresh database.
    fn open(version: Version) -> Self {
        let fixture = Self::without_init(shared(version).expect("a server"));
        fixture.home.postrider(&["init"]).expect(0);
        fixture
    }

    fn with_server(server: &Server) -> Self {
        let fixture = Self::without_init(server.create_database().expect("a database"));
        fixture.home.postrider(&["init"]).expect(0);
        fixture
    }

    fn without_init(database: Database) -> Self {
        let fixture = Self { database, home: Home::new() };
        fixture.configure(&fixture.database.url(), "");
        fixture
    }

    /// Writes the file; `keys` are further lines of the source.
    fn configure(&self, url: &str, keys: &str) {
        self.home.write("postrider.toml", format_config(url, self.slot(), keys));
    }

    /// Slots belong to the server: named as the database, no two tests have the same.
    fn slot(&self) -> &str {
        self.database.name()
    }

    fn append(&self, events: &[(&str, &str)]) {
        let calls: Vec<_> = events
            .iter()
            .map(|(key, event_type)| {
                format!("postrider.append('{key}', 'orders', '{event_type}', '{{\"of\": 1}}')")
            })
            .collect();
        self.database.psql(&format!("select {}", calls.join(", "))).expect("appended");
    }

    /// Key and type of what was delivered, in order.
    fn read_lines(&self) -> Vec<(String, String)> {
        let text = self.home.read_lines("events.jsonl");
        let line = |line: &str| {
            let event: serde_json::Value = serde_json::from_str(line).expect("JSON");
            let text = |name: &str| event[name].as_str().expect("a text").to_owned();
            (text("key"), text("type"))
        };
        text.lines().map(line).collect()
    }

    /// The types of what was delivered, in order.
    fn read_types(&self) -> Vec<String> {
        self.read_lines().into_iter().map(|(_, event_type)| event_type).collect()
    }

    /// The same, of one key: only within it there is an order.
    fn read_types_of(&self, key: &str) -> Vec<String> {
        let own = self.read_lines().into_iter().filter(|(of, _)| of == key);
        own.map(|(_, event_type)| event_type).collect()
    }

    fn deliver(&self, count: usize) {
        eventually("everything is delivered", || (self.read_types().len() >= count).then_some(()));
    }

    /// Waits until the checkpoint has all of it.
    fn wait_until_published(&self, count: u64) {
        eventually("the checkpoint is written", || {
            (self.read_status()["consumers"][0]["published"] == count).then_some(())
        });
    }

    fn read_status(&self) -> serde_json::Value {
        self.home.postrider(&["status", "--json"]).expect(0).json()
    }

    /// `run` ends by itself with code 3, in time, and says all of `parts`.
    #[track_caller]
    fn assert_refused(&self, parts: &[&str]) {
        self.expect_exit(3, parts);
    }

    #[track_caller]
    fn expect_exit(&self, code: i32, parts: &[&str]) {
        let started = Instant::now();
        let relay = self.home.start(&["run"]);
        for part in parts {
            eventually(part, || relay.output().contains(part).then_some(()));
        }
        assert_eq!(relay.wait_for_exit(), Some(code));
        assert!(started.elapsed() < REPORTED_WITHIN, "in time");
    }

    fn drop_slot(&self) {
        let held = format!(
            "select pg_terminate_backend(active_pid) from pg_replication_slots
                where slot_name = '{0}' and active_pid is not null",
            self.slot()
        );
        let gone = format!(
            "select pg_drop_replication_slot(slot_name) from pg_replication_slots
                where slot_name = '{}'",
            self.slot()
        );
        eventually("the slot is dropped", || {
            self.database.psql(&held).ok()?;
            self.database.psql(&gone).ok()
        });
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // A server that is gone has no slot.
        if self.database.psql("select 1").is_ok() && !std::thread::panicking() {
            self.drop_slot();
        }
    }
}

fn format_config(url: &str, slot: &str, keys: &str) -> String {
    format!(
        "[source]\nkind = \"postgres-wal\"\nurl = \"{url}\"\nslot = \"{slot}\"\n{keys}\n\n\
         [[sink]]\nkind = \"jsonl\"\npath = \"events.jsonl\"\nfrom = \"oldest\"\n\n\
         [admin]\nlisten = \"127.0.0.1:0\"\n"
    )
}

fn stop(relay: RunningProcess) {
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_slot_without_a_reader_fails_the_check_unless_a_relay_starts_soon() {
    let fixture = Fixture::open(Version::V15);
    let home = &fixture.home;
    let relay = home.start(&["run"]);
    fixture.append(&[("a", "First")]);
    fixture.wait_until_published(1);
    stop(relay);
    let status = home.postrider(&["status", "--check"]).expect(1).out;
    assert!(status.contains("pending 0") && status.contains("nobody reads slot"), "{status}");
    let check = home.start(&["status", "--check"]);
    let relay = home.start(&["run"]);
    assert_eq!(check.wait_for_exit(), Some(0));
    stop(relay);
}

fn check_every_command(version: Version) {
    let fixture = Fixture::open(version);
    let home = &fixture.home;
    let done = home.postrider(&["init"]).expect(0);
    for part in ["postgres-wal postrider.outbox is ready", "postrider_outbox", fixture.slot()] {
        assert!(done.out.contains(part), "{}", done.out);
    }
    fixture.append(&[("a", "First"), ("b", "Other"), ("a", "Second")]);
    let status = fixture.read_status();
    assert_eq!(status["log"]["state"], "missing");
    assert_eq!(status["partitions"][0]["partition"], "wal");

    let relay = home.start(&["run"]);
    fixture.deliver(3);
    fixture.append(&[("b", "Third")]);
    fixture.append(&[("b", "Last")]);
    fixture.deliver(5);
    assert_eq!(fixture.read_types_of("a"), ["First", "Second"]);
    assert_eq!(fixture.read_types_of("b"), ["Other", "Third", "Last"]);
    fixture.wait_until_published(5);
    let status = fixture.read_status();
    let log = &status["log"];
    assert_eq!((&log["slot"], &log["state"]), (&fixture.slot().into(), &"active".into()), "{log}");
    assert!(log["reader"].is_i64() && log["walStatus"] == "reserved", "{log}");
    for number in ["retainedBytes", "lagBytes"] {
        assert!(log[number].as_u64().is_some_and(|bytes| bytes < 64 << 20), "{log}");
    }
    assert_eq!((&log["safeBytes"], &log["lostInSeconds"]), (&().into(), &().into()), "unbounded");
    let sink = &log["consumers"][0];
    assert_eq!((&sink["consumer"], &sink["next"]), (&"jsonl".into(), &"stream".into()), "{log}");
    assert!(sink["lagBytes"].is_u64() && sink["place"].is_string(), "{log}");
    assert!(status["partitions"][0]["lease"]["holder"].is_string(), "{status}");
    assert_eq!(status["warnings"], serde_json::json!([]));
    let advice = status["advice"].to_string();
    assert!(advice.contains("max_slot_wal_keep_size is -1"), "{advice}");
    let text = home.postrider(&["status", "--check"]).expect(0).out;
    let shown = format!("slot {}: active, read by server process", fixture.slot());
    assert!(text.contains(&shown) && text.contains("NEXT FROM"), "{text}");
    stop(relay);
    assert_eq!(fixture.read_status()["log"]["state"], "idle");

    // People read the table.
    let tail = ["tail", "--from", "oldest", "--no-follow", "--json", "--key", "a"];
    assert_eq!(home.postrider(&tail).expect(0).json_lines().len(), 2);
    let replay = ["replay", "--from", "oldest", "--dry-run"];
    assert!(home.postrider(&replay).expect(0).out.contains('5'));
    let consumers = home.postrider(&["consumers", "list"]).expect(0).out;
    assert!(consumers.contains("jsonl"), "{consumers}");
    home.postrider(&["dead-letters", "list"]).expect(0);
    home.postrider(&["prune", "--keep", "0s", "--json"]).expect(0);
    home.postrider(&["consumers", "remove", "jsonl", "--yes"]).expect(0);
    assert_eq!(fixture.read_types().len(), 5);
}

#[test]
#[ignore = "needs: postgres"]
fn every_command_works_on_the_log_of_postgresql_15() {
    check_every_command(Version::V15);
}

#[test]
#[ignore = "needs: postgres"]
fn every_command_works_on_the_log_of_postgresql_18() {
    check_every_command(Version::V18);
}

#[test]
#[ignore = "needs: postgres"]
fn a_clean_stop_and_start_repeats_nothing() {
    let fixture = Fixture::open(Version::V18);
    fixture.append(&[("a", "First"), ("a", "Second")]);
    for _ in 0..10 {
        let relay = fixture.home.start(&["run"]);
        relay.wait_for_line("delivering");
        fixture.deliver(2);
        eventually("it reads", || {
            (fixture.read_status()["log"]["state"] == "active").then_some(())
        });
        stop(relay);
    }
    assert_eq!(fixture.read_types(), ["First", "Second"]);
    assert_eq!(fixture.read_status()["consumers"][0]["published"], 2);
}

#[test]
#[ignore = "needs: postgres"]
fn the_sql_for_review_makes_the_tables_and_the_publication() {
    let fixture = Fixture::without_init(shared(Version::V15).expect("a server"));
    let names = "schema = \"re\\\"lay\"\noutbox = \"or;ders\"\npublication = \"pub ;\\\"x\"";
    fixture.configure(&fixture.database.url(), names);
    let sql = fixture.home.postrider(&["init", "--sql"]).expect(0).out;
    assert!(sql.contains("CREATE PUBLICATION \"pub ;\"\"x\""), "{sql}");
    fixture.home.write("review.sql", &sql);
    let mut psql =
        Command::new(fixture.database.version().find_program("psql").expect("installed"));
    psql.args(["--no-psqlrc", "--quiet", "-v", "ON_ERROR_STOP=1", "-o", "/dev/null", "-d"]);
    let applied = psql.arg(fixture.database.url()).arg("-f").arg(fixture.home.path("review.sql"));
    assert!(applied.status().expect("psql runs").success(), "the SQL is valid");
    let relay = fixture.home.start(&["run"]);
    let call = "select \"re\"\"lay\".\"or;ders_append\"('k', 't', 'Reviewed', '1')";
    fixture.database.psql(call).expect("appended");
    fixture.deliver(1);
    stop(relay);
    let done = fixture.home.postrider(&["init"]).expect(0);
    assert!(done.out.contains("is ready"), "{}", done.out);
}

/// Nothing is connected to.
#[test]
fn a_sink_must_say_where_in_the_log_it_begins() {
    let home = Home::new();
    let check = |from: &str, keys: &str| {
        let text = format_config("postgres://u@db/shop", "slot", keys);
        home.write("postrider.toml", text.replace("from = \"oldest\"\n", from));
        home.postrider(&["config", "check"])
    };
    for from in ["from = \"oldest\"\n", "from = \"now\"\n"] {
        check(from, "").expect(0);
    }
    let missing = check("", "").expect(2);
    missing.expect_stderr(&[
        "postrider.toml:7:1",
        "sink[0].from",
        "is missing",
        "\"now\"",
        "\"oldest\"",
    ]);
    let time = check("from = \"2026-11-27T22:00:00Z\"\n", "").expect(2);
    time.expect_stderr(&["postrider.toml:10:8", "is a time", "\"now\""]);
    let place = check("from = \"01GNSG5PM8ZZZVZZZZZZZZZZZZ\"\n", "").expect(2);
    place.expect_stderr(&["sink[0].from", "is a position"]);
    // A command that needs no sink does not ask for it.
    home.postrider(&["init", "--sql"]).expect(0);

    let from = "from = \"now\"\n";
    let name = "slot = \"slot\"\n";
    let text =
        format_config("postgres://u@db/shop", "slot", "").replace(name, "slot = \"Orders\"\n");
    home.write("postrider.toml", text);
    home.postrider(&["config", "check"])
        .expect(2)
        .expect_stderr(&["source.slot", "lower-case letters"]);
    check(from, "recover = \"never\"").expect(2).expect_stderr(&["source.recover", "\"halt\""]);
    check(from, "partitions = 4").expect(2).expect_stderr(&["source.partitions", "unknown key"]);
    let long = format!("publication = \"{}\"", "p".repeat(64));
    check(from, &long).expect(2).expect_stderr(&["source.publication", "63"]);
}

#[test]
#[ignore = "needs: postgres"]
fn a_server_without_a_logical_log_is_reported_with_the_remedy() {
    for version in Version::ALL {
        let server = Options::new(version).setting("wal_level = replica").launch();
        let server = server.expect("a server");
        let fixture = Fixture::without_init(server.create_database().expect("a database"));
        let remedy = ["wal_level is replica", "ALTER SYSTEM SET wal_level = logical"];
        fixture.home.postrider(&["init"]).expect(3).expect_stderr(&remedy);
        fixture.assert_refused(&remedy);
        // What people read is there all the same.
        fixture.append(&[("a", "First")]);
        fixture.home.postrider(&["tail", "--from", "oldest", "--no-follow"]).expect(0);
        drop(fixture);
    }
}

#[test]
#[ignore = "needs: postgres"]
fn a_missing_publication_or_one_that_passes_events_over_is_reported_with_the_remedy() {
    let fixture = Fixture::open(Version::V15);
    let sql = |sql: &str| fixture.database.psql(sql).expect("done");
    sql("drop publication postrider_outbox");
    fixture.assert_refused(&["no publication", "postrider init", "CREATE PUBLICATION"]);
    sql("create publication postrider_outbox");
    fixture.assert_refused(&["does not include the outbox", "ALTER PUBLICATION", "ADD TABLE"]);
    sql("drop publication postrider_outbox");
    fixture.home.postrider(&["init"]).expect(0);
    sql("alter publication postrider_outbox set (publish = 'update')");
    fixture.assert_refused(&["does not publish inserts", "publish = 'insert'"]);
    sql("alter publication postrider_outbox set (publish = 'insert')");
    sql("alter publication postrider_outbox set (publish_via_partition_root = false)");
    fixture.assert_refused(&["publish_via_partition_root = true"]);
    sql("alter publication postrider_outbox set (publish_via_partition_root = true)");
    let leaf = sql("select relid::regclass from pg_partition_tree('postrider.outbox')
        where isleaf order by 1 limit 1");
    sql(&format!("alter table {leaf} set unlogged"));
    fixture.assert_refused(&["UNLOGGED", &leaf, "SET LOGGED"]);
    let warnings = fixture.read_status()["warnings"].to_string();
    assert!(warnings.contains("UNLOGGED") && warnings.contains(&leaf), "{warnings}");
    fixture.home.postrider(&["status", "--check"]).expect(1);
    sql(&format!("alter table {leaf} set logged"));
    let relay = fixture.home.start(&["run"]);
    relay.wait_for_line("delivering");
    stop(relay);
}

fn revoke_and_grant_replication(fixture: &Fixture, relay: &RunningProcess) {
    let sql = |sql: &str| fixture.database.psql(sql).expect("done");
    let address = parse_address(&relay.wait_for_line("/metrics"));
    sql("alter role courier noreplication");
    eventually("it is not ready", || {
        sql("select pg_terminate_backend(pid) from pg_stat_replication");
        send_http(address, "GET /readyz", "").1.contains("REPLICATION").then_some(())
    });
    let status = fixture.home.postrider(&["status", "--check"]).expect(1).out;
    assert!(status.contains("REPLICATION"), "{status}");
    fixture.append(&[("a", "Third")]);
    sql("alter role courier replication");
    eventually("delivery resumes", || (fixture.read_types().last()? == "Third").then_some(()));
}

/// The part of a relay and REPLICATION are all that a relay's role needs.
#[test]
#[ignore = "slow, needs: postgres"]
fn a_role_without_replication_is_reported_and_with_it_delivers() {
    for version in Version::ALL {
        let server = Options::new(version).launch().expect("a server");
        let fixture = Fixture::with_server(&server);
        let role = "create role courier login; select postrider.grant_relay('courier')";
        fixture.database.psql(role).expect("granted");
        fixture.configure(&fixture.database.url_as("courier", None), "");
        fixture.assert_refused(&["REPLICATION", "SQLSTATE 42501"]);
        fixture.database.psql("alter role courier replication").expect("granted");
        let less = "revoke update on postrider.checkpoint from courier";
        fixture.database.psql(less).expect("revoked");
        fixture.assert_refused(&["may not read and write checkpoint", "grant_relay('courier')"]);
        fixture.database.psql("select postrider.grant_relay('courier')").expect("granted");
        fixture.append(&[("a", "First")]);
        let relay = fixture.home.start(&["run"]);
        fixture.deliver(1);
        fixture.append(&[("a", "Second")]);
        fixture.deliver(2);
        if matches!(version, Version::V18) {
            revoke_and_grant_replication(&fixture, &relay);
        }
        stop(relay);
        eventually("the server lets go of the slot", || {
            (fixture.read_status()["log"]["state"] == "idle").then_some(())
        });
        drop(fixture);
    }
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_slot_of_somebody_else_is_reported_with_the_remedy() {
    let fixture = Fixture::open(Version::V18);
    let slot = fixture.slot().to_owned();
    let sql = |sql: &str| fixture.database.psql(sql).expect("done");
    let remedy = "set `slot` to another name";
    sql(&format!("select pg_create_logical_replication_slot('{slot}', 'test_decoding')"));
    fixture.expect_exit(4, &["plugin is test_decoding", remedy]);
    let status = fixture.read_status();
    assert_eq!(status["log"]["state"], "foreign");
    assert!(status["warnings"].to_string().contains("test_decoding"), "{status}");
    fixture.drop_slot();
    sql(&format!("select pg_create_physical_replication_slot('{slot}')"));
    fixture.expect_exit(4, &["it is physical", remedy]);
    fixture.drop_slot();
    let other = Fixture::open(Version::V18);
    let there = format!("select pg_create_logical_replication_slot('{slot}', 'pgoutput')");
    other.database.psql(&there).expect("made");
    fixture.expect_exit(4, &["belongs to database", other.database.name()]);
    fixture.drop_slot_of(&other);
}

impl Fixture {
    /// Drops this shop's slot, which was made in another database.
    fn drop_slot_of(&self, other: &Fixture) {
        let gone = format!("select pg_drop_replication_slot('{}')", self.slot());
        other.database.psql(&gone).expect("dropped");
    }
}

/// A process that reads a slot, as a relay does; killed when dropped.
struct Recvlogical(Child);

impl Recvlogical {
    fn start(fixture: &Fixture) -> Self {
        let mut program = Command::new(
            fixture.database.version().find_program("pg_recvlogical").expect("installed"),
        );
        program.arg("-d").arg(fixture.database.url()).args(["--slot", fixture.slot(), "--start"]);
        program.args(["-o", "proto_version=1", "-o", "publication_names=postrider_outbox"]);
        program.args(["-f", "-", "--no-loop"]).stdin(Stdio::null()).stdout(Stdio::null());
        Self(program.spawn().expect("started"))
    }
}

impl Drop for Recvlogical {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_slot_that_another_process_reads_is_reported_with_its_pid_and_taken_once_it_is_free() {
    let fixture = Fixture::open(Version::V15);
    let made =
        format!("select pg_create_logical_replication_slot('{}', 'pgoutput')", fixture.slot());
    fixture.database.psql(&made).expect("made");
    let other = Recvlogical::start(&fixture);
    let pid = eventually("the other one reads", || fixture.read_status()["log"]["reader"].as_i64());
    fixture.append(&[("a", "First")]);
    let started = Instant::now();
    let relay = fixture.home.start(&["run"]);
    let output = relay.wait_for_line("is read by another process");
    assert!(started.elapsed() < REPORTED_WITHIN, "in time");
    assert!(output.contains(&format!("PID {pid}")), "{output}");
    drop(other);
    fixture.append(&[("a", "Second")]);
    fixture.deliver(2);
    stop(relay);
    assert_eq!(fixture.read_types(), ["First", "Second"]);
}

#[test]
#[ignore = "needs: postgres"]
fn a_server_without_room_for_a_slot_or_a_walsender_is_reported() {
    let server = Options::new(Version::V15)
        .setting("max_replication_slots = 1")
        .setting("max_wal_senders = 1")
        .launch()
        .expect("a server");
    let fixture = Fixture::with_server(&server);
    fixture.database.psql("select pg_create_physical_replication_slot('standby')").expect("made");
    fixture.assert_refused(&["all replication slots", "max_replication_slots"]);
    fixture.database.psql("select pg_drop_replication_slot('standby')").expect("dropped");
    let made =
        format!("select pg_create_logical_replication_slot('{}', 'pgoutput')", fixture.slot());
    fixture.database.psql(&made).expect("made");
    let other = Recvlogical::start(&fixture);
    eventually("the other one reads", || fixture.read_status()["log"]["reader"].as_i64());
    fixture.assert_refused(&["max_wal_senders"]);
    drop(other);
}

/// The halted sink waits for a person; the table has what the slot had not.
#[test]
#[ignore = "needs: postgres"]
fn without_its_slot_a_sink_halts_with_the_gap_or_catches_up_as_asked() {
    for version in Version::ALL {
        let fixture = Fixture::open(version);
        fixture.configure(&fixture.database.url(), "recover = \"halt\"");
        fixture.append(&[("a", "First")]);
        let relay = fixture.home.start(&["run"]);
        fixture.deliver(1);
        fixture.wait_until_published(1);
        stop(relay);
        let place =
            fixture.read_status()["log"]["consumers"][0]["place"].as_str().map(str::to_owned);
        let place = place.expect("a checkpoint");
        fixture.append(&[("a", "Second"), ("a", "Third")]);
        fixture.drop_slot();
        let warnings = fixture.read_status()["warnings"].to_string();
        assert!(warnings.contains("is gone") && warnings.contains("halt"), "{warnings}");

        let started = Instant::now();
        let relay = fixture.home.start(&["run"]);
        let output = relay.wait_for_line("the sink is halted");
        assert!(started.elapsed() < REPORTED_WITHIN, "in time");
        let gap = format!("the checkpoint is at {place}");
        for part in [gap.as_str(), "the slot begins at", "set recover = \"auto\""] {
            assert!(output.contains(part), "{part}: {output}");
        }
        stop(relay);
        assert_eq!(fixture.read_types(), ["First"]);
        let sink = &fixture.read_status()["log"]["consumers"][0];
        assert_eq!((&sink["next"], &sink["place"]), (&"table".into(), &place.as_str().into()));
        assert_eq!(fixture.read_status()["consumers"][0]["pending"], 2);

        fixture.configure(&fixture.database.url(), "recover = \"auto\"");
        let relay = fixture.home.start(&["run"]);
        relay.wait_for_line("reading from the table: the events that the slot does not have");
        fixture.deliver(3);
        fixture.append(&[("a", "Last")]);
        fixture.deliver(4);
        fixture.wait_until_published(4);
        stop(relay);
        assert_eq!(fixture.read_types(), ["First", "Second", "Third", "Last"]);
        assert_eq!(fixture.read_status()["log"]["consumers"][0]["next"], "stream");
    }
}

/// The server gives the slot up at a checkpoint that finds it holding more than it may.
#[test]
#[ignore = "needs: postgres"]
fn a_slot_that_runs_out_of_room_is_forecast_and_its_loss_costs_no_event() {
    for version in Version::ALL {
        let server = Options::new(version)
            .setting("max_slot_wal_keep_size = 64MB")
            .setting("wal_keep_size = 0")
            .setting("max_wal_size = 64MB")
            .setting("min_wal_size = 32MB")
            .launch()
            .expect("a server");
        let fixture = Fixture::with_server(&server);
        fixture.append(&[("a", "First")]);
        let relay = fixture.home.start(&["run"]);
        fixture.deliver(1);
        fixture.wait_until_published(1);
        stop(relay);
        fixture.append(&[("a", "Second")]);
        let write = "select pg_logical_emit_message(false, 'filler', repeat('x', 100000))
            from generate_series(1, 50)";
        let status = eventually("the end is forecast", || {
            std::thread::scope(|scope| {
                let writer = scope.spawn(|| fixture.database.psql(write).expect("written"));
                let status = fixture.read_status();
                writer.join().expect("written");
                assert_ne!(status["log"]["state"], "lost", "not yet: {status}");
                // A status that misses the write sees a rate too low to warn of.
                status["warnings"].to_string().contains("will be lost in about").then_some(status)
            })
        });
        let log = &status["log"];
        assert!(log["lostInSeconds"].is_u64() && log["safeBytes"].is_u64(), "{status}");
        eventually("it is lost", || {
            fixture.database.psql("select pg_switch_wal()").expect("switched");
            fixture.database.psql("checkpoint").expect("done");
            (fixture.read_status()["log"]["state"] == "lost").then_some(())
        });
        let status = fixture.home.postrider(&["status", "--check"]).expect(1).out;
        assert!(status.contains("is lost (") && status.contains("recreates the slot"), "{status}");
        let relay = fixture.home.start(&["run"]);
        relay.wait_for_line("recreating it");
        fixture.deliver(2);
        fixture.append(&[("a", "Third")]);
        fixture.deliver(3);
        stop(relay);
        assert_eq!(fixture.read_types(), ["First", "Second", "Third"]);
        drop(fixture);
    }
}

#[test]
#[ignore = "needs: postgres"]
fn what_the_server_could_do_better_is_advised() {
    let server = Options::new(Version::V18)
        .setting("wal_sender_timeout = 0")
        .setting("idle_replication_slot_timeout = '2h'")
        .setting("logical_decoding_work_mem = '64kB'")
        .launch()
        .expect("a server");
    let fixture = Fixture::with_server(&server);
    let advice = || fixture.read_status()["advice"].to_string();
    let without = advice();
    for absent in ["failover", "synchronized_standby_slots", "logical_decoding_work_mem"] {
        assert!(!without.contains(absent), "{absent}: {without}");
    }
    let slots = format!(
        "select pg_create_physical_replication_slot('standby');
         select pg_create_logical_replication_slot('{}', 'pgoutput')",
        fixture.slot()
    );
    fixture.database.psql(&slots).expect("made");
    let by_hand = advice();
    for part in [
        "wal_sender_timeout is 0",
        "idle_replication_slot_timeout is 2h",
        "is not synchronized to the standbys",
    ] {
        assert!(by_hand.contains(part), "{part}: {by_hand}");
    }
    // The remedy keeps the slot, whose log may be the only copy of some events.
    let remedy = format!("ALTER_REPLICATION_SLOT {} (FAILOVER true)", fixture.slot());
    assert!(by_hand.contains(&remedy), "{by_hand}");
    let replication = format!("{}?replication=database", fixture.database.name());
    server.psql(&replication, &remedy).expect("the remedy works");
    assert!(!advice().contains("not synchronized"));
    fixture.drop_slot();
    let relay = fixture.home.start(&["run"]);
    eventually("it reads", || (fixture.read_status()["log"]["state"] == "active").then_some(()));
    let many = "select count(postrider.append('k', 'orders', 'Many', repeat('x', 500)))
        from generate_series(1, 1000)";
    fixture.database.psql(many).expect("appended");
    fixture.deliver(1000);
    eventually("the server tells what it put on disk", || {
        advice().contains("logical_decoding_work_mem (64kB)").then_some(())
    });
    // The relay's own slot is one that standbys may copy.
    let own = advice();
    assert!(own.contains("synchronized_standby_slots is empty"), "{own}");
    assert!(!own.contains("not synchronized"), "{own}");
    stop(relay);
}

#[test]
#[ignore = "needs: postgres"]
fn a_missing_standby_that_holds_back_the_log_is_named() {
    let server = Options::new(Version::V18).launch().expect("a server");
    let fixture = Fixture::with_server(&server);
    let run = |sql: &str| fixture.database.psql(sql).expect("done");
    let wait_for_standbys = |slots: &str| {
        run(&format!("alter system set synchronized_standby_slots = '{slots}'"));
        run("select pg_reload_conf()");
    };
    run("select pg_create_physical_replication_slot('node_b', true)");
    let relay = fixture.home.start(&["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    let is_named = || send_http(address, "GET /readyz", "").1.contains("standby of slot node_b");
    eventually("it reads", || (fixture.read_status()["log"]["state"] == "active").then_some(()));
    wait_for_standbys("node_b");
    fixture.append(&[("a", "First")]);
    eventually("status names the standby", || {
        fixture.read_status()["warnings"].to_string().contains("slot node_b").then_some(())
    });
    eventually("the relay names it", || is_named().then_some(()));
    wait_for_standbys("");
    fixture.deliver(1);
    eventually("the problem ends", || (!is_named()).then_some(()));
    stop(relay);
}

#[test]
#[ignore = "needs: postgres"]
fn the_log_is_in_the_metrics() {
    let fixture = Fixture::open(Version::V18);
    fixture.append(&[("a", "First")]);
    let relay = fixture.home.start(&["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    fixture.deliver(1);
    let value = |name: &str| {
        let text = send_http(address, "GET /metrics", "").1;
        let line = text.lines().find(|line| line.split(' ').next() == Some(name))?;
        line.rsplit(' ').next()?.parse::<f64>().ok()
    };
    eventually("the slot is read", || (value("postrider_wal_slot_state")? == 0.0).then_some(()));
    let retained = value("postrider_wal_retained_bytes").expect("a value");
    assert!(retained > 0.0 && retained < 64e6, "{retained}");
    assert!(value("postrider_wal_safe_bytes").expect("a value").is_nan(), "unbounded");
    eventually("the sink's place is known", || {
        value("postrider_wal_lag_bytes{sink=\"jsonl\"}").filter(|bytes| *bytes < 64e6)
    });
    // It begins at the oldest event, which the slot never had.
    assert_eq!(value("postrider_wal_catch_ups_total"), Some(1.0));
    assert_eq!(value("postrider_wal_reconnects_total"), Some(0.0));
    assert_eq!(value("postrider_wal_unknown_messages_total"), Some(0.0));
    let cut = format!(
        "select pg_terminate_backend(active_pid) from pg_replication_slots
            where slot_name = '{}'",
        fixture.slot()
    );
    assert_eq!(fixture.database.psql(&cut).expect("cut"), "t");
    eventually("the cut is counted", || {
        (value("postrider_wal_reconnects_total")? >= 1.0).then_some(())
    });
    fixture.append(&[("a", "Second")]);
    fixture.deliver(2);
    stop(relay);
    assert_eq!(fixture.read_types(), ["First", "Second"]);
}

/// All that the database knows of its consumers.
fn lose_checkpoints(fixture: &Fixture) {
    for table in ["checkpoint", "wal_base", "wal_after", "wal_recovery"] {
        fixture.database.psql(&format!("delete from postrider.{table}")).expect("deleted");
    }
}

fn find_mirror_gauge<'a>(metrics: &'a str, mirror: &str) -> Option<&'a str> {
    let mut lines = metrics.lines().filter(|line| line.starts_with("postrider_wal_mirror_behind"));
    lines.find(|line| line.contains(&format!("mirror=\"{mirror}\"")))?.rsplit(' ').next()
}

#[test]
#[ignore = "needs: postgres"]
fn each_mirror_is_named_without_its_secret() {
    let fixture = Fixture::open(Version::V18);
    let second = shared(Version::V18).expect("a server");
    let [far, gone] = [1, 2].map(|port| format!("postgres://u:hidden@127.0.0.1:{port}/shop"));
    let keys = format!(
        "mirrors = {{ far = '{far}', gone = '{gone}', local = './a.json', second = '{}' }}",
        second.url()
    );
    fixture.configure(&fixture.database.url(), &keys);
    fixture.append(&[("a", "First")]);
    let relay = fixture.home.start(&["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    fixture.deliver(1);
    let get = |path: &str| send_http(address, &format!("GET {path}"), "").1;
    eventually("each has its gauge", || {
        let text = get("/metrics");
        let is_current = |name| Some(find_mirror_gauge(&text, name)? == "0");
        (is_current("local")? && is_current("second")? && !is_current("far")?).then_some(())
    });
    let overview: serde_json::Value = serde_json::from_str(&get("/api/v1/overview")).expect("JSON");
    let states = [0, 1, 2, 3].map(|at| overview["mirrors"][at]["state"].clone());
    assert_eq!(states, ["failed", "failed", "working", "working"]);
    let page = get("/");
    assert!(page.contains("the database at 127.0.0.1:2") && !page.contains("hidden@"), "{page}");
    let status = fixture.home.postrider(&["status", "--check"]).expect(1).out;
    assert!(status.contains("mirror local (file a.json): jsonl at "), "{status}");
    let doctor = fixture.home.postrider(&["doctor"]).expect(1).out;
    assert!(doctor.contains("wal.mirror"), "{doctor}");
    for text in [status, doctor, get("/api/v1/attention"), relay.output()] {
        let names = ["mirror far (the database at 127.0.0.1:1)", "mirror gone ("];
        assert!(names.iter().all(|name| text.contains(name)) && !text.contains("hidden"), "{text}");
    }
    stop(relay);
    let log = &fixture.read_status()["log"];
    assert_eq!(log["mirrors"][3]["name"], "second");
    assert_eq!(log["mirrors"][3]["consumers"][0]["place"], log["consumers"][0]["place"]);
}

#[test]
#[ignore = "needs: postgres"]
fn a_copy_of_the_checkpoints_stands_in_for_lost_ones() {
    for version in Version::ALL {
        let fixture = Fixture::open(version);
        fixture.configure(&fixture.database.url(), "mirror_file = \"checkpoints.json\"");
        fixture.append(&[("a", "First")]);
        let relay = fixture.home.start(&["run"]);
        let address = parse_address(&relay.wait_for_line("/metrics"));
        fixture.deliver(1);
        fixture.wait_until_published(1);
        eventually("it is in the metrics", || {
            let text = send_http(address, "GET /metrics", "").1;
            (find_mirror_gauge(&text, "mirror_file")? == "0").then_some(())
        });
        stop(relay);
        let log = fixture.read_status()["log"].clone();
        let copy = &log["mirrors"][0]["consumers"][0];
        assert_eq!(copy["consumer"], "jsonl");
        assert_eq!(copy["place"], log["consumers"][0]["place"], "whole at a clean end");
        let shown = fixture.home.postrider(&["status"]).expect(0).out;
        let file = fixture.home.path("checkpoints.json");
        for part in ["mirror mirror_file (file checkpoints.json): jsonl at ", "written "] {
            assert!(shown.contains(part), "{part}: {shown}");
        }

        lose_checkpoints(&fixture);
        fixture.append(&[("a", "Second")]);
        let relay = fixture.home.start(&["run"]);
        relay.wait_for_line("is ahead of the database's checkpoint");
        fixture.deliver(2);
        fixture.append(&[("a", "Third")]);
        fixture.deliver(3);
        stop(relay);
        assert_eq!(fixture.read_types(), ["First", "Second", "Third"]);

        let good = std::fs::read(&file).expect("read");
        std::fs::write(&file, &good[..good.len() / 2]).expect("cut off");
        fixture.assert_refused(&[
            "checkpoints.json is not a mirror",
            "move the file away",
            "remove it from [source]",
        ]);
        let warned = fixture.home.postrider(&["status", "--check"]).expect(1).out;
        assert!(warned.contains("can't be read"), "{warned}");
        std::fs::remove_file(&file).expect("removed");
        let silent = "mirror_url = \"postgres://someone:hidden@127.0.0.1:1/shop\"";
        fixture.configure(&fixture.database.url(), silent);
        fixture.assert_refused(&["the database at 127.0.0.1:1", "can't be used"]);
        fixture.configure(&fixture.database.url(), &silent.replace("postgres:", "s3:"));
        let output = fixture.home.postrider(&["config", "check"]).expect(2).err;
        assert!(
            output.contains("source.mirror_url: object storage") && !output.contains("hidden"),
            "{output}"
        );
    }
}

/// The checkpoint's table is unavailable for a while: logged, counted, and no more is delivered
/// than may come again.
#[test]
#[ignore = "slow, needs: postgres"]
fn a_checkpoint_that_can_not_be_written_is_reported_and_bounded() {
    const EVENTS: usize = 80_000;
    const WINDOW: usize = 65_536;
    // A server of its own: who makes a slot would wait for whoever holds the table.
    let server = Options::new(Version::V18).launch().expect("a server");
    let fixture = Fixture::with_server(&server);
    fixture.configure(&fixture.database.url(), "statement_timeout = \"1s\"");
    fixture.append(&[("a", "First")]);
    let relay = fixture.home.start(&["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    let failing = || {
        let text = send_http(address, "GET /metrics", "").1;
        let name = "postrider_checkpoint_failing_seconds{sink=\"jsonl\"} ";
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        line.parse::<f64>().ok()
    };
    fixture.deliver(1);
    fixture.wait_until_published(1);
    assert_eq!(failing(), Some(0.0));
    let held = "set application_name = 'holder'; begin;
        lock table postrider.checkpoint in access exclusive mode; select pg_sleep(300)";
    let free = "select pg_terminate_backend(pid) from pg_stat_activity
        where application_name = 'holder' and datname = current_database()";
    let lines = || {
        let text = fixture.home.read_lines("events.jsonl");
        text.lines().count()
    };
    std::thread::scope(|scope| {
        scope.spawn(|| fixture.database.psql(held));
        eventually("the table is locked", || {
            let locked = "select count(*) from pg_locks where granted
                and mode = 'AccessExclusiveLock' and relation = 'postrider.checkpoint'::regclass";
            (fixture.database.psql(locked).ok()? == "1").then_some(())
        });
        let many = format!(
            "select count(postrider.append('k' || i % 100, 'orders', 'Many', 'x'))
                from generate_series(1, {EVENTS}) as i"
        );
        fixture.database.psql(&many).expect("appended");
        let output = relay.wait_for_line("writing to the database failed");
        assert!(output.contains("move the checkpoint"), "{output}");
        eventually("it is in the metrics", || failing().filter(|seconds| *seconds > 0.5));
        eventually("the window is full", || (lines() >= WINDOW - 1_000).then_some(()));
        // Nothing more comes, for longer than all of it has taken.
        let seen = lines();
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(2) {
            std::thread::sleep(Duration::from_millis(50));
        }
        assert!(lines() < seen + 4_096 && lines() < WINDOW + 4_096, "{} of {seen}", lines());
        fixture.database.psql(free).expect("ended");
    });
    eventually("all arrive", || (lines() > EVENTS).then_some(()));
    eventually("it is over", || (failing()? == 0.0).then_some(()));
    stop(relay);
    let text = std::fs::read_to_string(fixture.home.path("events.jsonl")).expect("read");
    let ids: std::collections::BTreeSet<String> = text
        .lines()
        .map(|line| {
            let event: serde_json::Value = serde_json::from_str(line).expect("JSON");
            event["id"].as_str().expect("a text").to_owned()
        })
        .collect();
    assert_eq!((ids.len(), lines()), (EVENTS + 1, EVENTS + 1), "each once");
    drop(fixture);
}

/// Making the slot for a snapshot waits for whoever writes at that moment, without an end.
#[test]
#[ignore = "needs: postgres"]
fn a_catch_up_that_waits_for_a_writer_says_so_and_delivers() {
    let server = Options::new(Version::V18).launch().expect("a server");
    let fixture = Fixture::with_server(&server);
    fixture.append(&[("a", "First")]);
    let relay = fixture.home.start(&["run"]);
    fixture.deliver(1);
    fixture.wait_until_published(1);
    stop(relay);
    let more = "\n[[sink]]\nkind = \"jsonl\"\nname = \"second\"\npath = \"second.jsonl\"\n\
                from = \"oldest\"\n";
    let url = fixture.database.url();
    fixture.home.write("postrider.toml", format_config(&url, fixture.slot(), "") + more);
    let writes = "set application_name = 'writer'; begin;
        select pg_current_xact_id(); select pg_sleep(300)";
    std::thread::scope(|scope| {
        scope.spawn(|| fixture.database.psql(writes));
        let open = "select count(*) from pg_stat_activity
            where application_name = 'writer' and backend_xid is not null";
        eventually("it writes", || (fixture.database.psql(open).ok()? == "1").then_some(()));
        let relay = fixture.home.start(&["run"]);
        let output = relay
            .wait_for_line("reading from the table while a new slot waits for open transactions");
        assert!(output.contains("the oldest is that of process"), "{output}");
        eventually("the second sink has it", || {
            let text = std::fs::read_to_string(fixture.home.path("second.jsonl")).ok()?;
            (text.lines().count() == 1).then_some(())
        });
        let end = "select pg_terminate_backend(pid) from pg_stat_activity
            where application_name = 'writer'";
        fixture.database.psql(end).expect("ended");
        stop(relay);
    });
    drop(fixture);
}
