//! The changes of PostgreSQL's tables as the source: every command, and the least rights.

use postrider_servers::postgres::{Database, Options, Server, Version};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Home, RunningProcess, eventually, parse_address, send_http};
use crate::names::check_metrics;

const TABLES: &str = "CREATE TABLE orders (id int PRIMARY KEY, note text, secret text);
    CREATE TABLE items (id int PRIMARY KEY);
    CREATE TABLE visits (page text); ALTER TABLE visits REPLICA IDENTITY FULL;
    INSERT INTO orders SELECT n, 'old', 's' FROM generate_series(1, 3) AS n;
    INSERT INTO items VALUES (1);
    ANALYZE orders, items, visits";
const ORDERS: &str = "[[source.table]]\nname = 'public.orders'\nhide = ['secret']\n";
const ITEMS: &str = "[[source.table]]\nname = 'public.items'\n";
const VISITS: &str = "[[source.table]]\nname = 'public.visits'\n";
const SINK: &str =
    "[[sink]]\nkind = 'jsonl'\npath = 'events.jsonl'\n[admin]\nlisten = '127.0.0.1:0'\n";

/// A database with three tables. It has its own server, because a new slot waits for all writers.
struct Fixture {
    database: Database,
    home: Home,
    _server: Server,
}

impl Fixture {
    fn create(version: Version, keys: &str) -> Self {
        let server = Options::new(version).launch().expect("a server");
        let database = server.create_database().expect("a database");
        let fixture = Self { database, home: Home::new(), _server: server };
        fixture.run_sql(TABLES);
        fixture.configure(&fixture.database.url(), keys);
        fixture
    }

    /// Writes the file; `keys` are further lines of the source.
    fn configure(&self, url: &str, keys: &str) {
        let slot = self.database.name();
        let source = format!("[source]\nkind = 'postgres-changes'\nurl = '{url}'\nslot = '{slot}'");
        self.home.write("postrider.toml", format!("{source}\n{keys}\n{SINK}"));
    }

    fn run_sql(&self, sql: &str) -> String {
        self.database.psql(sql).expect(sql).trim().to_owned()
    }

    /// Returns the number of its publications and slots.
    fn count_objects(&self) -> String {
        self.run_sql(
            "SELECT (SELECT count(*) FROM pg_publication) + count(*) FROM pg_replication_slots
                WHERE database = current_database()",
        )
    }

    /// Returns the payloads of the delivered events of this type.
    fn list_events(&self, event_type: &str) -> Vec<Value> {
        let lines = self.home.read_lines("events.jsonl");
        let events = lines.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        events.filter(|one| one["type"] == event_type).map(|one| one["data"].clone()).collect()
    }

    #[track_caller]
    fn wait_for_events(&self, event_type: &str, count: usize) -> Vec<Value> {
        eventually(event_type, || {
            Some(self.list_events(event_type)).filter(|all| all.len() >= count)
        })
    }

    fn read_status(&self) -> Value {
        self.home.postrider(&["status", "--json"]).expect(0).json()
    }

    /// Waits until the checkpoint has so many events, and no snapshot is left.
    fn wait_for_checkpoint(&self, count: u64) -> Value {
        eventually("the checkpoint is written", || {
            let status = self.read_status();
            let is_done = status["consumers"][0]["published"].as_u64() >= Some(count)
                && status["log"]["consumers"][0]["snapshots"] == json!([]);
            is_done.then_some(status)
        })
    }

    /// Stops the relay, and waits until the server has noticed.
    fn stop(&self, relay: RunningProcess) {
        relay.send_signal(Signal::TERM);
        assert_eq!(relay.wait_for_exit(), Some(0));
        eventually("the slot is free", || {
            (self.read_status()["log"]["state"] == "idle").then_some(())
        });
    }

    /// Returns the ids of the problems that `doctor` finds.
    fn list_problems(&self) -> Vec<String> {
        let report = self.home.postrider(&["doctor", "--json"]).json();
        let checks = report["checks"].as_array().expect("checks").iter();
        let problems = checks.filter(|check| check["result"] == "problem");
        problems.map(|check| check["id"].as_str().expect("an id").to_owned()).collect()
    }

    fn drop_slots(&self) {
        let slots = "FROM pg_replication_slots WHERE database = current_database()";
        let call = |function: &str| self.database.psql(&format!("SELECT {function} {slots}")).ok();
        eventually("the slots are dropped", || {
            call("pg_terminate_backend(active_pid)")?;
            call("pg_drop_replication_slot(slot_name)")
        });
    }
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

#[test]
#[ignore = "needs: postgres"]
fn init_shows_its_plan_first_and_changes_nothing_for_that() {
    let fixture = Fixture::create(Version::V15, &format!("snapshot_rate = 1\n{ORDERS}{VISITS}"));
    let home = &fixture.home;
    let plan = home.postrider(&["init", "--tables", "--json"]).expect(0).json();
    let [orders, visits] = [0, 1].map(|index| &plan["tables"][index]);
    assert_eq!((&orders["table"], &orders["key"]), (&json!("public.orders"), &json!(["id"])));
    assert_eq!((&visits["table"], &visits["key"]), (&json!("public.visits"), &json!([])));
    assert_eq!(plan["snapshot"]["rows"], 3, "{plan}");
    let note = visits["notes"][0].as_str().expect("a note on the missing key");
    let text = home.postrider(&["init", "--tables"]).expect(0).out;
    assert_has(&text, &[note, "CREATE PUBLICATION", "about 3 rows", "at least 3s"]);
    let script = home.postrider(&["init", "--sql"]).expect(0).out;
    assert_eq!(fixture.count_objects(), "0");
    assert_eq!(fixture.run_sql("SELECT to_regnamespace('postrider') IS NULL"), "t");

    // The script does all that init does.
    home.write("init.sql", script);
    let mut psql = std::process::Command::new(Version::V15.find_program("psql").expect("psql"));
    psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-d", &fixture.database.url(), "-f"]);
    let done = psql.arg(home.path("init.sql")).output().expect("started");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    assert_eq!(fixture.list_problems(), [""; 0]);
    let text = home.postrider(&["init"]).expect(0).out;
    assert_has(&text, &["postgres-changes postrider.changes is ready"]);
    assert_eq!(text.matches(note).count(), 1, "{text}");
}

#[test]
#[ignore = "needs: postgres"]
fn rows_and_changes_arrive_and_every_view_shows_the_slot() {
    let fixture = Fixture::create(Version::V18, &ORDERS.replace("'secret'", "\n\n'file:column'"));
    fixture.home.write("column", "secret");
    let relay = fixture.home.start(&["run", "--init"]);
    let admin = parse_address(&relay.wait_for_line("metrics and health at"));
    let rows = fixture.wait_for_events("orders.read", 3);
    assert!(rows.iter().any(|row| row["after"] == json!({"id": 1, "note": "old"})), "{rows:?}");
    fixture.run_sql("UPDATE orders SET note = 'new' WHERE id = 2; DELETE FROM orders WHERE id = 3");
    assert_eq!(fixture.wait_for_events("orders.update", 1)[0]["after"]["note"], "new");
    assert_eq!(fixture.wait_for_events("orders.delete", 1)[0]["key"], json!({"id": 3}));

    let status = fixture.wait_for_checkpoint(5);
    let slot = fixture
        .run_sql("SELECT slot_name FROM pg_replication_slots WHERE database = current_database()");
    let sink = &status["log"]["consumers"][0];
    assert_eq!((&sink["slot"], &sink["state"]), (&json!(slot), &json!("active")), "{status}");
    assert!(sink["lagBytes"].is_u64() && status["consumers"][0]["pending"].is_null(), "{status}");
    assert_eq!(status["warnings"], json!([]));
    let text = fixture.home.postrider(&["status", "--check"]).expect(0).out;
    assert_has(&text, &["WAL lag ", &slot]);
    assert!(!text.contains("pending 0"), "{text}");

    eventually("the relay is ready", || {
        (send_http(admin, "GET /readyz", "").0 == 200).then_some(())
    });
    let uncounted = ["_pending_", "_lag_seconds", "_catch_ups_", "_unknown_", "_mirror_", "_read_"];
    let of_others = ["_rows_", "_cosmos_", "_expires", "_servicebus_"];
    check_metrics(admin, &[&uncounted[..], &of_others].concat());
    // The shipped alerts read these two.
    let metrics = eventually("the slot is shown as read", || {
        Some(send_http(admin, "GET /metrics", "").1)
            .filter(|all| all.contains("wal_slot_state 0\n"))
    });
    assert!(!metrics.contains("postrider_wal_retained_bytes NaN"), "{metrics}");
    let overview = eventually("the console shows the slot", || {
        Some(send_http(admin, "GET /", "").1).filter(|page| page.contains(&slot))
    });
    assert_has(&overview, &["Replication slots", "WAL lag"]);
    let settings: Value =
        serde_json::from_str(&send_http(admin, "GET /api/v1/configuration", "").1).expect("JSON");
    let entry = settings["sections"][1].to_string();
    assert_has(&entry, &["source.table[0]", "public.orders"]);
    assert!(!entry.contains("secret"), "a text from a file is hidden: {entry}");
    let (code, refusal) = send_http(admin, "GET /tail", "");
    assert!(code == 400 && refusal.contains("stores no events"), "{code} {refusal}");
    assert_eq!(fixture.list_problems(), [""; 0]);
    fixture.stop(relay);
    assert_eq!(fixture.list_problems(), ["relays.running"]);
}

#[test]
#[ignore = "needs: postgres"]
fn a_reload_adds_and_removes_tables() {
    let fixture = Fixture::create(Version::V18, ORDERS);
    let home = &fixture.home;
    let url = fixture.database.url();
    let relay = home.start(&["run", "--init"]);
    fixture.wait_for_events("orders.read", 3);
    fixture.configure(&url, &format!("{ORDERS}{ITEMS}"));
    home.postrider(&["init"]).expect(0);
    assert_has(&home.postrider(&["reload"]).expect(0).out, &["tables changed"]);
    fixture.wait_for_events("items.read", 1);

    fixture.configure(&url, ITEMS);
    home.postrider(&["init"]).expect(0);
    home.postrider(&["reload"]).expect(0);
    fixture.run_sql("INSERT INTO orders VALUES (4); INSERT INTO items VALUES (2)");
    fixture.wait_for_events("items.insert", 1);

    // Tables are not taken without the other keys, which need a restart.
    fixture.configure(&url, &format!("table_events = true\n{ORDERS}{ITEMS}"));
    let answer = home.postrider(&["reload"]).expect(1).out;
    assert_has(&answer, &["a restart is needed for source.table, source.table_events"]);
    let history = home.postrider(&["history", "--json"]).expect(0).json_lines();
    let details = history.iter().filter_map(|entry| entry["detail"].as_str()?.split(';').next());
    let mut setups: Vec<_> = details.filter(|one| one.contains("configuration")).collect();
    setups.dedup();
    assert_eq!(setups.len(), 3, "each list of tables has its own fingerprint: {history:?}");
    fixture.stop(relay);
    assert!(fixture.list_events("orders.insert").is_empty());
}

#[test]
#[ignore = "needs: postgres"]
fn a_snapshot_is_estimated_requested_shown_and_awaited() {
    let fixture = Fixture::create(Version::V15, &format!("snapshot = 'never'\n{ORDERS}"));
    let home = &fixture.home;
    let relay = home.start(&["run", "--init"]);
    eventually("a change arrives", || {
        fixture.run_sql("UPDATE orders SET note = 'new' WHERE id = 1");
        fixture.list_events("orders.update").pop()
    });
    fixture.wait_for_checkpoint(1);
    fixture.stop(relay);

    let text = home.postrider(&["snapshot", "public.orders", "--dry-run"]).expect(0).out;
    assert_has(&text, &["about 3 rows", "short transactions", "not requested for sink jsonl"]);
    home.postrider(&["snapshot", "public.items"]).expect(1).expect_stderr(&["public.items"]);
    home.postrider(&["snapshot", "public.orders", "--where", "nope > 1"])
        .expect(1)
        .expect_stderr(&["nope"]);
    home.postrider(&["snapshot", "public.orders", "--sink", "nope"])
        .expect(1)
        .expect_stderr(&["nope"]);
    assert_eq!(fixture.read_status()["log"]["consumers"][0]["snapshots"], json!([]));

    let request = ["snapshot", "public.orders", "--where", "id > 1", "--reason", "why", "--json"];
    let done = home.postrider(&request).expect(0).expect_stderr(&["no relay is running"]).json();
    assert_eq!((&done["state"], &done["sinks"]), (&json!("requested"), &json!(["jsonl"])));
    let waiting = &fixture.read_status()["log"]["consumers"][0]["snapshots"][0];
    assert_eq!((&waiting["table"], &waiting["rows"]), (&json!("public.orders"), &json!(0)));
    assert_has(&home.postrider(&["status"]).expect(0).out, &["snapshots 1", "SNAPSHOT OF"]);
    let history = home.postrider(&["history"]).expect(0).out;
    assert_has(&history, &["table public.orders, sink jsonl, where id > 1", "why"]);

    let _relay = home.start(&["run"]);
    fixture.wait_for_events("orders.read", 2);
    fixture.wait_for_checkpoint(3);
    let has_first = || fixture.list_events("orders.read").iter().any(|row| row["key"]["id"] == 1);
    assert!(!has_first());
    let text = home.postrider(&["snapshot", "public.orders", "--wait"]).expect(0).out;
    assert_has(&text, &["finished for sink jsonl"]);
    assert!(has_first());
}

/// Also seeds the causes that only this source has, one at a time.
#[test]
#[ignore = "slow, needs: postgres"]
fn status_the_doctor_and_the_log_warn_of_a_copy_of_a_protected_table() {
    let keys = format!("{ORDERS}[[source.table]]\nname = 'public.orders_*'\n");
    let fixture = Fixture::create(Version::V18, &keys);
    let home = &fixture.home;
    home.postrider(&["init"]).expect(0);
    // This role may not publish tables, which must not hide the more serious reason.
    let role = fixture.database.name();
    fixture.run_sql(&format!(
        "CREATE ROLE {role} LOGIN REPLICATION; SELECT postrider.grant_relay('{role}');
         GRANT SELECT ON orders TO {role}; CREATE TABLE orders_old (LIKE orders INCLUDING ALL)"
    ));
    fixture.configure(&fixture.database.url_as(role, None), &keys);
    let warning = ["may hold protected columns", "secret", "first add the table to `exclude`"];
    for command in ["status", "doctor"] {
        assert_has(&home.postrider(&[command, "--json"]).out, &warning);
    }
    let relay = home.start(&["run"]);
    assert_has(&relay.wait_for_line("changes_table_not_published"), &warning);
    fixture.stop(relay);
}

#[test]
#[ignore = "needs: postgres"]
fn the_log_warns_of_a_new_table_without_a_replica_identity() {
    let fixture = Fixture::create(Version::V18, "[[source.table]]\nname = 'public.*'\n");
    fixture.home.postrider(&["init"]).expect(0);
    let relay = fixture.home.start(&["run"]);
    fixture.run_sql("CREATE TABLE tag (name text)");
    let warning = relay.wait_for_line("changes_table_not_published");
    assert_has(&warning, &["public.tag", "need a replica identity"]);
    fixture.stop(relay);
}

#[test]
#[ignore = "needs: postgres"]
fn the_doctor_names_each_missing_right_and_the_least_rights_deliver() {
    let fixture = Fixture::create(Version::V18, ORDERS);
    let home = &fixture.home;
    let role = fixture.database.name();
    let expect_check = |id: &str| {
        let report = home.postrider(&["doctor", "--json"]).json();
        let mut checks = report["checks"].as_array().expect("checks").iter();
        assert!(checks.any(|check| check["id"] == id && check["remedy"].is_string()), "{report}");
    };
    home.postrider(&["init"]).expect(0);
    fixture.run_sql("DROP PUBLICATION postrider_changes_inserts");
    expect_check("tables.publications");
    home.postrider(&["run"]).expect(3).expect_stderr(&["run postrider init"]);
    home.postrider(&["init"]).expect(0);

    fixture.run_sql(&format!("CREATE ROLE {role} LOGIN; SELECT postrider.grant_relay('{role}')"));
    let url = fixture.database.url_as(role, None);
    fixture.configure(&url, ORDERS);
    expect_check("wal.replication-right");
    fixture.run_sql(&format!("ALTER ROLE {role} REPLICATION"));
    expect_check("snapshot.rights");
    fixture.run_sql(&format!("GRANT SELECT ON orders TO {role}"));
    fixture.configure(&url, &format!("{ORDERS}{VISITS}"));
    expect_check("tables.unpublished");
    fixture.run_sql("ALTER TABLE visits REPLICA IDENTITY DEFAULT");
    expect_check("tables.entry");
    fixture.configure(&url, "[[source.table]]\nname = 'public.nope'");
    expect_check("tables.entry");
    fixture.configure(&url, ORDERS);
    assert_eq!(fixture.list_problems(), [""; 0]);

    let relay = home.start(&["run"]);
    fixture.wait_for_events("orders.read", 3);
    fixture.run_sql("INSERT INTO orders VALUES (4)");
    fixture.wait_for_events("orders.insert", 1);
    fixture.wait_for_checkpoint(4);
    home.postrider(&["snapshot", "public.orders", "--wait"]).expect(0);
    fixture.stop(relay);

    let file = std::fs::read_to_string(home.path("postrider.toml")).expect("the file");
    home.write("postrider.toml", file.replace("[[sink]]", "[[sink]]\nname = 'other'"));
    expect_check("slot.stray");
    fixture.drop_slots();
    expect_check("tables.slot");
    assert_eq!(fixture.read_status()["log"]["state"], "missing");
    home.postrider(&["consumers", "remove", "jsonl", "--yes"]).expect(0);
    assert_eq!(fixture.read_status()["log"]["consumers"], json!([]));
    fixture.run_sql(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
}

#[test]
#[ignore = "needs: postgres"]
fn a_removal_refuses_while_changes_wait_and_then_leaves_only_the_tables() {
    let fixture = Fixture::create(Version::V18, ORDERS);
    let home = &fixture.home;
    let remove = ["init", "--remove", "--yes"];
    let relay = home.start(&["run", "--init"]);
    fixture.wait_for_events("orders.read", 3);
    fixture.wait_for_checkpoint(3);
    home.postrider(&remove).expect(1).expect_stderr(&["relays are running"]);
    fixture.stop(relay);
    fixture.run_sql("INSERT INTO orders VALUES (4)");
    home.postrider(&remove).expect(1).expect_stderr(&["would lose undelivered changes of jsonl;"]);

    let relay = home.start(&["run"]);
    let commit = fixture.wait_for_events("orders.insert", 1)[0]["lsn"].as_str().map(str::to_owned);
    eventually("the checkpoint has passed the commit", || {
        let status = fixture.read_status();
        let place = status["log"]["consumers"][0]["place"].as_str()?;
        let commit = commit.as_ref()?;
        (fixture.run_sql(&format!("SELECT '{place}'::pg_lsn > '{commit}'")) == "t").then_some(())
    });
    fixture.stop(relay);
    fixture.run_sql("INSERT INTO items VALUES (2)");
    let done = home.postrider(&[&remove[..], &["--json"]].concat()).expect(0).json();
    assert_eq!((&done["lost"], &done["warnings"]), (&json!([]), &json!([])));
    assert_eq!(fixture.count_objects(), "0");
    assert_eq!(fixture.run_sql("SELECT count(*) FROM orders"), "4");
}

#[test]
fn a_file_names_the_line_of_a_wrong_entry_and_commands_of_an_outbox_refuse() {
    let home = Home::new();
    let write = |rest: &str| {
        let source = "[source]\nkind = 'postgres-changes'\nurl = 'postgres://localhost/none'";
        home.write("postrider.toml", format!("{source}\n{rest}\n{SINK}"));
    };
    for (rest, problem) in [
        ("", "1:2: source.table: is missing"),
        ("partitions = 2", "4:1: source.partitions: unknown key"),
        (&format!("{ORDERS}{ITEMS}hid = ['a']"), "9:1: source.table[1].hid: unknown key"),
        (&format!("{ORDERS}{ITEMS}hide = 'a,b'"), "9:8: source.table[1].hide: found a string"),
        (&format!("{ORDERS}{ITEMS}operations = ['a']"), "9:14: source.table[1].operations: "),
        (&format!("{ITEMS}operations = []"), "source.table[0].operations: an empty list"),
        (
            &format!("envelope = 'debezium'\n{ITEMS}changed_only = true"),
            "7:16: source.table[0].changed_only: needs",
        ),
        (&format!("{ITEMS}columns = []"), "name it in `exclude`"),
        (&format!("{ITEMS}{ITEMS}hide = ['a']"), "source.table[1].name: this entry can never"),
        (&format!("{ITEMS}[serve]\nopen = true"), "stores no events; remove [serve]"),
    ] {
        write(rest);
        let done = home.postrider(&["config", "check"]).expect(2).expect_stderr(&[problem]);
        assert_eq!(done.err.matches(problem).count(), 1, "{}", done.err);
    }
    write(&format!("hash_secret = '{}'\n{ITEMS}", "s".repeat(32)));
    let checked = home.postrider(&["config", "check"]).expect(0).out;
    assert_has(&checked, &["source.hash_secret: the configuration file holds this secret"]);
    for command in
        [&["tail"][..], &["replay", "--from", "oldest"], &["verify"], &["prune"], &["probe"]]
    {
        home.postrider(command).expect(2).expect_stderr(&[command[0], "stores no events"]);
    }
    let outbox = Home::with_outbox();
    for command in [["snapshot", "a.b"], ["init", "--tables"]] {
        let done = outbox.postrider(&[&command[..], &["--source", "app.db"]].concat());
        done.expect(2).expect_stderr(&["works only with kind = \"postgres-changes\""]);
    }
}

const ALL: &str = "[[source.table]]\nname = 'public.orders'\n";

#[test]
#[ignore = "needs: postgres"]
fn a_relay_with_an_old_file_waits_and_does_not_loosen_the_stored_entries() {
    let fixture = Fixture::create(Version::V15, ALL);
    let home = &fixture.home;
    let url = fixture.database.url();
    std::fs::copy(home.path("postrider.toml"), home.path("relay.toml")).expect("a copy");
    let relay = home.start(&["--config", "relay.toml", "run", "--init"]);
    fixture.wait_for_events("orders.read", 3);
    fixture.wait_for_checkpoint(3);

    fixture.configure(&url, ORDERS);
    assert!(fixture.list_problems().contains(&"tables.stored".to_owned()));
    home.postrider(&["init"]).expect(0);
    fixture.run_sql("INSERT INTO orders VALUES (4, 'new', 's')");
    relay.wait_for_line("which the last init or reload does not allow");
    assert_has(&home.postrider(&["reload"]).expect(1).out, &["give it the right file"]);
    assert!(fixture.list_events("orders.insert").is_empty());

    std::fs::copy(home.path("postrider.toml"), home.path("relay.toml")).expect("a copy");
    home.postrider(&["reload"]).expect(0);
    let row = &fixture.wait_for_events("orders.insert", 1)[0]["after"];
    assert_eq!(row, &json!({"id": 4, "note": "new"}));
}

#[test]
#[ignore = "needs: postgres"]
fn a_reload_that_needs_a_restart_holds_the_rows_until_then() {
    let fixture = Fixture::create(Version::V15, ALL);
    let home = &fixture.home;
    let url = fixture.database.url();
    let relay = home.start(&["run", "--init"]);
    fixture.wait_for_events("orders.read", 3);
    fixture.wait_for_checkpoint(3);
    let secret = format!("hash_secret = '{}'", "k".repeat(32));
    fixture.configure(&url, &format!("{secret}\n{ALL}hash = ['secret']"));
    assert_has(&home.postrider(&["reload"]).expect(1).out, &["a restart is needed"]);
    fixture.run_sql("INSERT INTO orders VALUES (4, 'new', 's')");
    relay.wait_for_line("which the last init or reload does not allow");
    fixture.stop(relay);
    let relay = home.start(&["run"]);
    assert_ne!(fixture.wait_for_events("orders.insert", 1)[0]["after"]["secret"], "s");
    fixture.wait_for_checkpoint(4);
    fixture.stop(relay);

    // A restart alone does not loosen the entries; a reload of the unchanged file does.
    fixture.configure(&url, ALL);
    fixture.run_sql("INSERT INTO orders VALUES (5, 'new', 's')");
    let relay = home.start(&["run"]);
    relay.wait_for_line("which the last init or reload does not allow");
    home.postrider(&["reload"]).expect(0);
    assert_eq!(fixture.wait_for_events("orders.insert", 2)[1]["after"]["secret"], "s");
}

#[test]
#[ignore = "needs: postgres"]
fn a_snapshot_finds_the_routes_that_capture_tables_and_asks_first() {
    let fixture = Fixture::create(Version::V18, "");
    let url = fixture.database.url();
    let config = format!(
        "[admin]\nlisten = 'off'\n\
         [[route]]\nname = 'shop'\n[route.source]\nkind = 'postgres-changes'\nurl = '{url}'\n\
         [[route.source.table]]\nname = 'public.orders'\n\
         [[route.sink]]\nkind = 'jsonl'\npath = 'events.jsonl'\n\
         [[route]]\nname = 'audit'\n[route.source]\nkind = 'sqlite'\nurl = 'audit.db'\n\
         [[route.sink]]\nkind = 'jsonl'\npath = 'audit.jsonl'\n"
    );
    let home = &fixture.home;
    home.write("postrider.toml", config);
    let _relay = home.start(&["run", "--init"]);
    fixture.wait_for_events("orders.read", 3);
    eventually("the first snapshot has ended", || {
        let status = home.postrider(&["status", "--route", "shop", "--json"]).expect(0).json();
        (status["log"]["consumers"][0]["snapshots"] == json!([])).then_some(())
    });
    let unnamed = home.postrider(&["snapshot", "public.orders", "--yes"]).expect(2);
    unnamed.expect_stderr(&["request 1 snapshot in 1 of 2 routes"]);
    home.postrider(&["snapshot", "public.orders", "--all-members", "--yes"]).expect(0);
    fixture.wait_for_events("orders.read", 6);
}

#[test]
#[ignore = "needs: postgres"]
fn the_doctor_warns_of_a_delete_that_debeziums_schema_cannot_read() {
    let fixture = Fixture::create(Version::V18, &format!("envelope = 'debezium_schemas'\n{ITEMS}"));
    fixture.home.postrider(&["init"]).expect(0);
    for (change, is_warned) in [
        ("ADD note text", false),
        ("ADD name text NOT NULL DEFAULT ''", true),
        ("REPLICA IDENTITY FULL", false),
    ] {
        fixture.run_sql(&format!("ALTER TABLE items {change}"));
        let report = fixture.home.postrider(&["doctor", "--json"]).out;
        assert_eq!(report.contains("a delete has null"), is_warned, "{change}: {report}");
    }
}
