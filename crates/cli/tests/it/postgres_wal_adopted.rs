//! An application's own table, read from PostgreSQL's log by the binary.
//!
//! Invariant: a row that is deleted in the transaction that made it is delivered.

use std::collections::HashSet;
use std::time::Duration;

use postrider_servers::postgres::{Database, Options, Version};
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Home, RunningProcess, eventually};

/// Adopted by the database's owner, and read by a role that may do no more than a relay.
const TABLE: &str = "create schema app;
    create table app.outboxevent (id uuid primary key default gen_random_uuid(),
        aggregatetype text not null, aggregateid text not null, type text not null, payload jsonb);
    select postrider.adopt_table('app.outboxevent', add_columns => true);
    create role courier login replication;
    select postrider.grant_relay('courier')";

fn configure(home: &Home, url: &str, outbox: &str) {
    home.write(
        "postrider.toml",
        format!(
            "[source]\nkind = \"postgres-wal\"\nurl = \"{url}\"\n{outbox}\n\n\
             [[sink]]\nkind = \"jsonl\"\npath = \"events.jsonl\"\nfrom = \"oldest\"\n\n\
             [admin]\nlisten = \"127.0.0.1:0\"\n"
        ),
    );
}

/// As Debezium's users write it: nothing stays in the table.
fn insert_and_delete(database: &Database, event_type: &str) {
    let sql = format!(
        "begin; insert into app.outboxevent (aggregatetype, aggregateid, type, payload)
            values ('order', '42', '{event_type}', '{{\"order\": 42}}');
         delete from app.outboxevent; commit"
    );
    database.psql(&sql).expect("written");
}

fn read_events(home: &Home) -> Vec<serde_json::Value> {
    let text = home.read_lines("events.jsonl");
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn read_types(home: &Home) -> Vec<String> {
    let own = |event: &serde_json::Value| event["type"].as_str().expect("a text").to_owned();
    read_events(home).iter().map(own).collect()
}

fn wait_for_types(home: &Home, expected: &[&str]) {
    eventually("all is delivered", || (read_types(home).len() >= expected.len()).then_some(()));
    assert_eq!(read_types(home), expected);
}

fn read_status(home: &Home) -> serde_json::Value {
    home.postrider(&["status", "--json"]).expect(0).json()
}

fn stop(relay: RunningProcess) {
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
#[ignore = "needs: postgres"]
fn debeziums_table_is_read_and_what_is_deleted_at_once_is_delivered() {
    for version in Version::ALL {
        let server = Options::new(version).launch().expect("a server");
        let database = server.create_database().expect("a database");
        let home = Home::new();
        configure(&home, &database.url(), "");
        home.postrider(&["init"]).expect(0);
        database.psql(TABLE).expect("adopted");
        configure(&home, &database.url(), "outbox = \"outboxevent\"");
        home.postrider(&["init"]).expect(0);
        configure(&home, &database.url_as("courier", None), "outbox = \"outboxevent\"");
        let relay = home.start(&["run"]);
        eventually("the slot is read", || {
            (read_status(&home)["log"]["state"] == "active").then_some(())
        });
        insert_and_delete(&database, "First");
        insert_and_delete(&database, "Second");
        wait_for_types(&home, &["First", "Second"]);
        let first = &read_events(&home)[0];
        assert_eq!((&first["key"], &first["topic"]), (&"42".into(), &"order".into()));
        assert_eq!(first["data"].to_string(), "{\"order\":42}");
        let advice = read_status(&home)["advice"].to_string();
        assert!(advice.contains("deletes no rows from it"), "{advice}");
        assert!(!advice.contains("lock the key first"), "that is the feed's: {advice}");
        stop(relay);
        // What the slot took along is read from the table's kept rows.
        insert_and_delete(&database, "Third");
        let drop = "select 1 / count(pg_drop_replication_slot(slot_name)) from pg_replication_slots
            where database = current_database() and not temporary";
        eventually("the slot is dropped", || database.psql(drop).ok());
        let relay = home.start(&["run"]);
        wait_for_types(&home, &["First", "Second", "Third"]);
        stop(relay);
        eventually("the slot is dropped", || database.psql(drop).ok());
    }
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_table_whose_columns_changed_is_refused_with_the_remedy() {
    let server = Options::new(Version::V18).launch().expect("a server");
    let database = server.create_database().expect("a database");
    let home = Home::new();
    configure(&home, &database.url(), "");
    home.postrider(&["init"]).expect(0);
    database.psql(TABLE).expect("adopted");
    configure(&home, &database.url(), "outbox = \"outboxevent\"");
    home.postrider(&["init"]).expect(0);
    database.psql("alter table app.outboxevent rename payload to body").expect("renamed");
    let remedy =
        "adopt_table('app.outboxevent', '{\"payload\":\"a_column\"}', true, 'outboxevent')";
    home.postrider(&["run"]).expect(3).expect_stderr(&["has no column for", "payload", remedy]);
}

/// Returns a relay that reads the slot of an adopted table.
fn start_streaming(home: &Home, database: &Database) -> RunningProcess {
    configure(home, &database.url(), "");
    home.postrider(&["init"]).expect(0);
    database.psql(TABLE).expect("adopted");
    configure(home, &database.url(), "outbox = \"outboxevent\"");
    home.postrider(&["init"]).expect(0);
    let relay = home.start(&["run"]);
    eventually("the slot is read", || {
        (read_status(home)["log"]["state"] == "active").then_some(())
    });
    insert_and_delete(database, "First");
    wait_for_types(home, &["First"]);
    relay
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_row_without_a_key_is_logged() {
    let server = Options::new(Version::V18).launch().expect("a server");
    let database = server.create_database().expect("a database");
    let home = Home::new();
    let relay = start_streaming(&home, &database);
    let keyless = "alter table app.outboxevent alter aggregateid drop not null;
        insert into app.outboxevent (aggregatetype, type, payload) values ('order', 'T', '{}')";
    database.psql(keyless).expect("written");
    let line = relay.wait_for_line("has no valid key; storing it as a dead letter");
    assert!(line.contains("position") && line.contains("key is missing"), "{line}");
    stop(relay);
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_stopped_walsender_is_signalled_and_logged_once() {
    let server = Options::new(Version::V18).launch().expect("a server");
    let database = server.create_database().expect("a database");
    let home = Home::new();
    let relay = start_streaming(&home, &database);
    let pid = database.psql("select active_pid from pg_replication_slots").expect("a reader");
    let pid = Pid::from_raw(pid.parse().expect("a number")).expect("a process");
    kill_process(pid, Signal::STOP).expect("stopped");
    let lines = ["closing the previous connection", "is read by another process"];
    for line in lines {
        relay.wait_for_line(line);
    }
    // Time for more attempts, which come at least once in two seconds.
    std::thread::sleep(Duration::from_secs(5));
    let seen = relay.output();
    kill_process(pid, Signal::CONT).expect("continued");
    assert_eq!(seen.matches(lines[0]).count(), 1, "{seen}");
    // Once by the stream and once by the sink's reader.
    assert!(seen.matches(lines[1]).count() <= 2, "{seen}");
    insert_and_delete(&database, "Second");
    wait_for_types(&home, &["First", "Second"]);
    stop(relay);
}

/// Writes two events of this type. Their ids are numbers.
fn insert_numbered(database: &Database, event_type: &str) {
    let sql = format!(
        "insert into numbered (key, topic, type, payload)
         select '42', 'order', '{event_type}', '{{}}' from generate_series(1, 2)"
    );
    database.psql(&sql).expect("written");
}

#[test]
#[ignore = "needs: postgres"]
fn no_event_gets_an_earlier_id_after_the_numbers_restart() {
    const RESTART: &str = "truncate numbered restart identity";
    const STOPPED: &str = "would repeat earlier event ids; run `postrider init`";
    let server = Options::new(Version::V15).launch().expect("a server");
    for add_columns in [true, false] {
        let database = server.create_database().expect("a database");
        let home = Home::new();
        configure(&home, &database.url(), "");
        home.postrider(&["init"]).expect(0);
        let role = format!("courier_{add_columns}");
        let table = format!(
            "create table numbered (id integer generated by default as identity primary key,
                key text, topic text, type text, payload jsonb);
             select postrider.adopt_table('numbered', add_columns => {add_columns});
             create role {role} login replication; select postrider.grant_relay('{role}')"
        );
        database.psql(&table).expect("adopted");
        let init = || {
            configure(&home, &database.url(), "outbox = \"numbered\"");
            home.postrider(&["init"]).expect(0);
            configure(&home, &database.url_as(&role, None), "outbox = \"numbered\"");
        };
        let mut expected = Vec::new();
        let mut receive = |types: &[&'static str]| {
            expected.extend(types.iter().flat_map(|name| [*name; 2]));
            wait_for_types(&home, &expected);
        };
        init();
        let relay = home.start(&["run"]);
        insert_numbered(&database, "First");
        receive(&["First"]);
        // Neither of these draws a number twice.
        database.psql("truncate numbered; alter table numbered alter id type bigint").expect("ok");
        let again = format!("select postrider.adopt_table('numbered', '{{}}', {add_columns})");
        database.psql(&again).expect("adopted");
        insert_numbered(&database, "Continued");
        receive(&["Continued"]);

        database.psql(RESTART).expect("truncated");
        insert_numbered(&database, "Running");
        relay.wait_for_line(STOPPED);
        receive(&[]);
        assert!(
            home.postrider(&["status", "--json"]).json().to_string().contains("postrider init")
        );
        init();
        receive(&["Running"]);
        stop(relay);

        // Pending rows from before and after a restart have the same numbers.
        for name in ["Before", "After"] {
            database.psql(RESTART).expect("truncated");
            insert_numbered(&database, name);
        }
        let relay = home.start(&["run"]);
        relay.wait_for_line(STOPPED);
        init();
        insert_numbered(&database, "Last");
        receive(&["Before", "After", "Last"]);
        stop(relay);
        let events = read_events(&home);
        let ids: HashSet<_> = events.iter().map(|event| event["id"].to_string()).collect();
        assert_eq!(ids.len(), events.len());
    }
}
