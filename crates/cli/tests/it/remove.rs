//! `init --remove`: what it refuses, what it removes, and what it leaves.

use postrider_servers::postgres::{Database, Options, Version, shared};
use postrider_store_sqlite::rusqlite::Connection;
use rustix::process::Signal;

use crate::harness::{Home, RunningProcess, eventually};

const REMOVE: &[&str] = &["init", "--remove", "--yes"];
const FORCE: &[&str] = &["init", "--remove", "--yes", "--force"];
const APPEND: &str = "SELECT postrider.append('k', 't', 'T', '{}')";

/// Names every object that is not the system's.
const OBJECTS: &str = "SELECT pg_describe_object(class, oid, 0) FROM (
        SELECT tableoid, oid FROM pg_class UNION SELECT tableoid, oid FROM pg_proc
        UNION SELECT tableoid, oid FROM pg_type UNION SELECT tableoid, oid FROM pg_trigger
        UNION SELECT tableoid, oid FROM pg_publication
        UNION SELECT tableoid, oid FROM pg_namespace WHERE nspname NOT LIKE 'pg%'
    ) AS o (class, oid) WHERE oid >= 16384 ORDER BY 1";

fn configure(kind: &str, url: &str, keys: &str) -> Home {
    let home = Home::new();
    let config = format!(
        "[source]\nkind = '{kind}'\nurl = '{url}'\n{keys}\n[admin]\nlisten = 'off'\n\
         [[sink]]\nkind = 'jsonl'\npath = 'events.jsonl'\nfrom = 'oldest'\n"
    );
    home.write("postrider.toml", config);
    home
}

fn init(kind: &str, url: &str, keys: &str) -> Home {
    let home = configure(kind, url, keys);
    home.postrider(&["init"]).expect(0);
    home
}

/// Starts a relay, and waits until it has delivered `count` events.
fn deliver(home: &Home, count: usize) -> RunningProcess {
    let relay = home.start(&["run"]);
    eventually("the events are delivered", || {
        let text = std::fs::read_to_string(home.path("events.jsonl")).ok()?;
        (text.lines().count() >= count).then_some(())
    });
    relay
}

fn stop(relay: RunningProcess) {
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[track_caller]
fn query(database: &Database, sql: &str) -> String {
    database.psql(sql).expect("executed")
}

#[test]
fn sqlite_loses_only_postriders_objects_and_only_when_nothing_forbids_it() {
    let home = init("sqlite", "app.db", "");
    let connection = Connection::open(home.path("app.db")).expect("opened");
    let execute = |sql: &str| connection.execute_batch(sql).expect("executed");
    let list = || -> String {
        let sql = "SELECT group_concat(name) FROM sqlite_schema WHERE name NOT LIKE 'sqlite%'";
        connection.query_row(sql, [], |row| row.get(0)).expect("listed")
    };
    execute("CREATE TABLE postrider_outbox_archive (n)");
    let before = list();
    home.append(&[("a", "First")]);
    home.postrider(REMOVE).expect(1).expect_stderr(&["undelivered events of jsonl: at least 1"]);
    let relay = deliver(&home, 1);
    home.postrider(FORCE).expect(1).expect_stderr(&["relays are running"]);
    let other_group =
        configure("sqlite", &home.path("app.db").to_string_lossy(), "[relay]\ngroup = 'b'");
    other_group.postrider(FORCE).expect(1).expect_stderr(&["relays are running"]);
    stop(relay);
    home.postrider(&["init", "--remove"]).expect(2).expect_stderr(&["Delete sqlite", "add --yes"]);
    execute("CREATE VIEW mine AS SELECT * FROM \"Postrider_Outbox\"");
    home.postrider(FORCE).expect(1).expect_stderr(&["view \"mine\" depends on"]);
    execute("DROP VIEW mine; INSERT INTO postrider_inbox VALUES ('c', zeroblob(16), 0)");
    home.postrider(FORCE).expect(1).expect_stderr(&["DELETE FROM postrider_inbox"]);
    execute("DELETE FROM postrider_inbox");
    let sql = home.postrider(&["init", "--remove", "--sql"]).expect(0).out;
    assert_eq!(list(), before);

    assert!(home.postrider(REMOVE).expect(0).out.contains("is removed"));
    assert_eq!(list(), "postrider_outbox_archive");
    assert!(home.postrider(REMOVE).expect(0).out.contains("does not exist"));
    home.postrider(&["init"]).expect(0);
    execute(&sql);
    assert_eq!(list(), "postrider_outbox_archive");
}

#[test]
fn events_in_partitions_that_were_raised_while_no_relay_ran_count_as_undelivered() {
    let home = init("sqlite", "app.db", "partitions = 1");
    home.append(&[("a", "First")]);
    stop(deliver(&home, 1));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let config = postrider_store_sqlite::SqliteConfig::new(home.path("app.db"));
        let store = postrider_store_sqlite::SqliteStore::open(config).await.expect("opened");
        store.raise_partitions(2).await.expect("raised");
    });
    home.append(&[("a", "Second")]);
    home.postrider(REMOVE).expect(1).expect_stderr(&["at least 1", "--force"]);
    let answer = home.postrider(&[FORCE, &["--json"]].concat()).expect(0).json();
    assert_eq!(answer["lost"][0], "undelivered events of jsonl: at least 1");
}

fn remove_two_outboxes(version: Version) {
    let database = shared(version).expect("a server");
    let sql = |sql: &str| query(&database, sql);
    sql("CREATE TABLE orders (id integer PRIMARY KEY)");
    let empty = sql(OBJECTS);
    let first = init("postgres-feed", &database.url(), "outbox = 'outbox_eu'");
    let with_first = sql(OBJECTS);
    let second = init("postgres-feed", &database.url(), "");
    sql("SELECT postrider.setup_feed('orders'); INSERT INTO orders VALUES (1);
        SELECT postrider.outbox_eu_append('k', 't', 'T', '{}')");
    second.postrider(REMOVE).expect(1).expect_stderr(&["undelivered events of jsonl: at least 1"]);
    let relay = deliver(&second, 1);
    let script = second.postrider(&["init", "--remove", "--sql"]).expect(0).out;
    let refusal = database.psql(&script).expect_err("a relay runs");
    assert!(format!("{refusal:#}").contains("relays are running"), "{refusal:#}");
    stop(relay);
    sql("INSERT INTO postrider.dead_letter (outbox, consumer, partition, position, state, reason,
        attempts, appended_ms, payload, malformed) VALUES ('outbox', 'jsonl', '0/8',
        decode(repeat('01', 16), 'hex'), 'parked', '', 1, 0, '', 'damaged')");
    second.postrider(REMOVE).expect(1).expect_stderr(&["would lose dead letters: 1;"]);
    sql("CREATE VIEW mine AS SELECT * FROM postrider.outbox");
    second.postrider(FORCE).expect(1).expect_stderr(&["view public.mine depends on"]);
    sql("DROP VIEW mine");
    second.postrider(FORCE).expect(0);
    assert_eq!(sql(OBJECTS), with_first);
    let tables = sql("SELECT attrelid::regclass FROM pg_attribute JOIN pg_class ON oid = attrelid
        WHERE attname = 'outbox' AND relkind = 'r'");
    for table in tables.lines() {
        assert_eq!(sql(&format!("SELECT count(*) FROM {table} WHERE outbox = 'outbox'")), "0");
    }
    second.postrider(&["init"]).expect(0);
    sql(&script);

    stop(deliver(&first, 1));
    sql("INSERT INTO postrider.inbox VALUES ('c', gen_random_uuid())");
    first.postrider(FORCE).expect(1).expect_stderr(&["DELETE FROM \"postrider\".inbox"]);
    assert_eq!(sql(OBJECTS), with_first);
    sql("DELETE FROM postrider.inbox");
    first.postrider(REMOVE).expect(0);
    assert!(first.postrider(REMOVE).expect(0).out.contains("does not exist"));
    assert_eq!(sql(OBJECTS), empty);
}

#[test]
#[ignore = "needs: postgres"]
fn postgres_15_keeps_the_shared_objects_until_the_last_outbox_goes() {
    remove_two_outboxes(Version::V15);
}

#[test]
#[ignore = "needs: postgres"]
fn postgres_18_keeps_the_shared_objects_until_the_last_outbox_goes() {
    remove_two_outboxes(Version::V18);
}

#[test]
#[ignore = "needs: postgres"]
fn adopted_tables_and_other_objects_in_the_schema_stay() {
    let database = shared(Version::V15).expect("a server");
    let sql = |sql: &str| query(&database, sql);
    sql("CREATE SCHEMA postrider; CREATE TABLE postrider.mine (n integer);
        CREATE FUNCTION postrider.outbox_read() RETURNS integer RETURN 1;
        CREATE TABLE a (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text NOT NULL,
            aggregateid text NOT NULL, type text NOT NULL, payload jsonb);
        CREATE TABLE b (LIKE a INCLUDING ALL, n bigint GENERATED ALWAYS AS IDENTITY UNIQUE)");
    let before = sql(OBJECTS);
    let own = init("postgres-feed", &database.url(), "");
    sql("SELECT postrider.adopt_table('a', add_columns => true);
        SELECT postrider.adopt_table('b', '{\"number\": \"n\"}', add_columns => false)");
    own.postrider(REMOVE).expect(0);
    for table in ["a", "b"] {
        let insert = format!(
            "INSERT INTO {table} (aggregatetype, aggregateid, type, payload)
            VALUES ('t', 'k', 'T', '1')"
        );
        sql(&insert);
        let home = configure("postgres-feed", &database.url(), &format!("outbox = '{table}'"));
        home.postrider(FORCE).expect(0);
        sql(&insert);
        assert_eq!(sql(&format!("SELECT count(*) FROM {table}")), "2");
    }
    sql("ALTER TABLE a DROP COLUMN postrider_xid, DROP COLUMN postrider_seq");
    assert_eq!(sql(OBJECTS), before);
}

#[test]
#[ignore = "needs: postgres"]
fn names_that_need_quoting_are_removed_and_a_schema_of_another_name_stays() {
    let database = shared(Version::V15).expect("a server");
    query(&database, "CREATE SCHEMA \"a$d\"\"%s\"");
    let before = query(&database, OBJECTS);
    let keys = "schema = 'a$d\"%s'\noutbox = \"o'$%\"\npublication = \"p'\"\nslot = 'unused'";
    init("postgres-wal", &database.url(), keys).postrider(REMOVE).expect(0);
    assert_eq!(query(&database, OBJECTS), before);
}

#[test]
#[ignore = "needs: postgres"]
fn the_slot_and_the_publication_go_unless_they_are_anothers() {
    let server = Options::new(Version::V15).launch().expect("a server");
    let database = server.create_database().expect("a database");
    let sql = |sql: &str| query(&database, sql);
    let slots = || sql("SELECT slot_name FROM pg_replication_slots");
    let empty = sql(OBJECTS);
    let read_log = |home: &Home| {
        sql(APPEND);
        let relay = deliver(home, 1);
        let is = |active: &str| {
            sql("SELECT active FROM pg_replication_slots WHERE confirmed_flush_lsn IS NOT NULL")
                == active
        };
        eventually("the slot is read", || is("t").then_some(()));
        stop(relay);
        eventually("the slot is free", || is("f").then_some(()));
    };
    let home = init("postgres-wal", &database.url(), "");
    read_log(&home);
    sql(APPEND);
    home.postrider(REMOVE).expect(1).expect_stderr(&["undelivered events of jsonl: at least 1"]);
    sql("CREATE VIEW mine AS SELECT * FROM postrider.outbox");
    home.postrider(FORCE).expect(1).expect_stderr(&["mine"]);
    sql("DROP VIEW mine");
    // This outbox has the same default names for both.
    let other = configure("postgres-wal", &database.url(), "schema = 'other'");
    let out = other.postrider(REMOVE).expect(0).out;
    let slot = sql("SELECT 'postrider_outbox_db' || oid FROM pg_database
        WHERE datname = current_database()");
    assert!(out.contains(&format!("slot {slot} has no reader")), "{out}");
    assert!(!out.contains("pg_drop_replication_slot") && !out.contains("DROP"), "{out}");
    assert_eq!(slots(), slot);
    assert_eq!(sql("SELECT pubname FROM pg_publication"), "postrider_outbox");
    home.postrider(FORCE).expect(0);
    assert_eq!((slots(), sql(OBJECTS)), (String::new(), empty.clone()));

    let home = init("postgres-wal", &database.url(), "");
    read_log(&home);
    sql("DROP SCHEMA postrider CASCADE");
    let out = home.postrider(REMOVE).expect(0).out;
    assert!(out.contains("publication postrider_outbox stays"), "{out}");
    assert_eq!(slots(), slot);
}

#[test]
#[ignore = "needs: postgres"]
fn a_slot_stays_unless_it_is_proven_to_be_the_outboxs_own() {
    let server = Options::new(Version::V15).launch().expect("a server");
    let database = server.create_database().expect("a database");
    let sql = |sql: &str| query(&database, sql);
    let count = || {
        sql("SELECT (SELECT count(*) FROM pg_replication_slots) || ' and ' || count(*)
            FROM pg_publication")
    };
    let create_slot =
        || sql("SELECT pg_create_logical_replication_slot('postrider_outbox', 'pgoutput')");
    let remove_other = |keys: &str| {
        let out = configure("postgres-wal", &database.url(), keys).postrider(FORCE).expect(0).out;
        assert!(out.contains("slot postrider_outbox has no reader"), "{out}");
    };
    let home = init("postgres-wal", &database.url(), "messages = 'm'");
    create_slot();
    remove_other("schema = 'mistyped'\nmessages = 'm'");
    init("postgres-feed", &database.url(), "schema = 'other'");
    remove_other("schema = 'other'");
    assert_eq!(count(), "1 and 1");
    home.postrider(FORCE).expect(0);
    assert_eq!(count(), "0 and 0");

    create_slot();
    remove_other("");
    sql("CREATE PUBLICATION postrider_outbox FOR ALL TABLES");
    remove_other("");
    assert_eq!(count(), "1 and 1");
}

#[test]
#[ignore = "needs: postgres"]
fn postgres_keeps_an_append_that_commits_while_the_removal_waits() {
    let database = shared(Version::V15).expect("a server");
    let sql = |sql: &str| query(&database, sql);
    let home = init("postgres-feed", &database.url(), "");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            sql("DO $$ BEGIN PERFORM postrider.append('k', 't', 'T', '{}');
                FOR i IN 1..3000 LOOP
                    EXIT WHEN EXISTS (SELECT FROM pg_locks
                        WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)));
                    PERFORM pg_sleep(0.04);
                END LOOP; END $$")
        });
        let sleepers = "SELECT count(*) FROM pg_stat_activity
            WHERE datname = current_database() AND wait_event = 'PgSleep'";
        eventually("the append is open", || (sql(sleepers) == "1").then_some(()));
        home.postrider(REMOVE).expect(1).expect_stderr(&["events were appended"]);
    });
    assert_eq!(sql("SELECT count(*) FROM postrider.outbox"), "1");
}

#[test]
fn sqlite_keeps_an_append_that_commits_while_the_removal_waits() {
    // Nothing shows that the removal waits. A commit that comes too early is counted, and refused.
    let mut pause = std::time::Duration::ZERO;
    eventually("the append commits after the count", || {
        let home = init("sqlite", "app.db", "");
        let connection = Connection::open(home.path("app.db")).expect("opened");
        let append = "BEGIN IMMEDIATE; INSERT INTO postrider_outbox
            (partition, at_ms, id, key, topic, type, content_type, payload)
            SELECT first_partition, 1, randomblob(16), 'k', 't', 'T', 'a/b', x'00'
            FROM postrider_state";
        connection.execute_batch(append).expect("appended");
        pause += std::time::Duration::from_millis(400);
        let refused = std::thread::scope(|scope| {
            let removal = scope.spawn(|| home.postrider(REMOVE));
            std::thread::sleep(pause);
            connection.execute_batch("COMMIT").expect("committed");
            removal.join().expect("ended")
        });
        connection.execute_batch("DELETE FROM postrider_outbox").expect("the outbox stays");
        refused.err.contains("events were appended").then_some(())
    });
}

#[test]
#[ignore = "needs: postgres"]
fn a_failure_to_list_the_slots_is_only_a_warning() {
    let database = shared(Version::V15).expect("a server");
    let home = init("postgres-feed", &database.url(), "");
    query(&database, "ALTER VIEW pg_replication_slots RENAME COLUMN active TO hidden");
    let out = home.postrider(REMOVE).expect(0).out;
    assert!(out.contains("is removed") && out.contains("list the slots"), "{out}");
}

#[test]
#[ignore = "needs: postgres"]
fn newer_compatible_tables_are_neither_removed_nor_given_another_outbox() {
    let database = shared(Version::V15).expect("a server");
    let home = init("postgres-feed", &database.url(), "");
    query(
        &database,
        "INSERT INTO postrider.migration (part, version) VALUES ('', 999), ('outbox', 999);
        INSERT INTO postrider.compatibility VALUES (999, 1)",
    );
    home.postrider(&["status"]).expect(0);
    home.postrider(FORCE).expect(1).expect_stderr(&["999", "install the newer program"]);
    let second = configure("postgres-feed", &database.url(), "outbox = 'second'");
    second
        .postrider(&["run", "--init"])
        .expect(4)
        .expect_stderr(&["can't create outbox \"second\"", "999"]);
}

#[cfg(feature = "sqlserver")]
#[test]
fn sql_server_is_left_to_its_owner() {
    let home = configure("sqlserver", "Server=db;User ID=a;Password=b", "");
    home.postrider(REMOVE)
        .expect(1)
        .expect_stderr(&["drop the schema yourself", "docs/upgrade.md"]);
}
