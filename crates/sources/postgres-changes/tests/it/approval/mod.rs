//! A source that protects anything sends only what a person has approved, and stops for nothing.

mod composites;
mod filters;
mod migrations;
mod names;
mod opening;
mod script;
mod withdrawal;

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use postrider_store_postgres::{PostgresConfig, PostgresStore, SchemaOnOpen};
use serde_json::json;

use crate::support::*;

const PERSON: &str = "CREATE TABLE person (id int PRIMARY KEY, name text, password text);
    INSERT INTO person VALUES (1, 'Ada', 'hunter2')";

fn configure_hiding() -> ChangesConfig {
    configure([TableConfig::new("public.*").hide(texts(&["password"]))])
}

async fn start(tables: &str, config: ChangesConfig) -> (Fixture, TestConsumer) {
    let fixture = Fixture::new(tables).await;
    let mut consumer = fixture.start(config).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    (fixture, consumer)
}

/// Reads until the row with this `id` has come. No event may have the `private` text.
async fn expect_no_leak(consumer: &mut TestConsumer, id: &str, private: &str) {
    while !consumer.replica.contains_key(id) {
        consumer.step().await.unwrap();
    }
    for event in consumer.entries.drain(..).map(|entry| parse(&entry)) {
        assert!(!event.to_string().contains(private), "{event}");
    }
}

#[tokio::test]
async fn a_new_column_is_left_out_until_a_person_approves_it_and_then_arrives_in_a_snapshot() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_hiding()).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("ALTER TABLE person ADD city text DEFAULT 'Oslo'").await;

    // Neither a restart with a file that protects nothing, nor `init`, nor `reload` approves it.
    let lax = fixture.open(configure([TableConfig::new("public.*")])).await;
    lax.prepare_unattended().await.unwrap();
    consumer.source.prepare_unattended().await.unwrap();
    consumer.source.replace_tables(configure_hiding().tables).await.unwrap();
    consumer.source.prepare().await.unwrap();
    consumer.kill();
    fixture.sql.run("UPDATE person SET name = 'Grace'").await;
    let event = consumer.take(1).await.remove(0);
    assert_eq!(
        (&event["op"], &event["after"]),
        (&json!("update"), &json!({"id": 1, "name": "Grace"}))
    );
    let attention = consumer.list_attention().await.concat();
    assert!(attention.contains("[\"city\"]") && attention.contains("--approve public.person"));

    consumer.source.approve_tables(&texts(&["person"])).await.unwrap();
    let event = consumer.take(1).await.remove(0);
    assert_eq!((&event["op"], &event["after"]["city"]), (&json!("read"), &json!("Oslo")));
    consumer.finish_snapshots().await;
    assert_eq!(consumer.list_attention().await, [""; 0]);
}

#[tokio::test]
async fn the_first_change_after_an_approval_has_the_column() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_hiding().snapshot(SnapshotMode::Never)).await;
    for column in ["city", "street", "floor"] {
        fixture.sql.run(&format!("ALTER TABLE person ADD {column} text")).await;
        fixture.sql.run(&format!("UPDATE person SET {column} = 'before'")).await;
        assert_eq!(consumer.take(1).await[0]["after"].get(column), None);
        approve_all(&consumer.source).await;
        fixture.sql.run(&format!("UPDATE person SET {column} = 'after'")).await;
        assert_eq!(consumer.take(1).await[0]["after"][column], "after");
    }
}

#[tokio::test]
async fn a_column_is_known_by_its_identity_and_a_later_init_approves_what_is_newly_named() {
    let fixture = Fixture::new(&format!("{PERSON}; CREATE TABLE note (id int PRIMARY KEY)")).await;
    let list = |names: &[&str]| TableConfig::new("public.person").columns(texts(names));
    let mut consumer = fixture.start(configure([list(&["name"])])).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    let swap =
        "ALTER TABLE person RENAME name TO given; ALTER TABLE person RENAME password TO name;
        ALTER TABLE person ADD city text DEFAULT 'Oslo'; UPDATE person SET id = 1;
        INSERT INTO note VALUES (7)";
    fixture.sql.run(swap).await;
    let tables = configure([list(&["name", "given", "city"]), TableConfig::new("public.note")]);
    consumer.source.replace_tables(tables.tables).await.unwrap();
    consumer.source.prepare().await.unwrap();
    let expected = json!({"id": 1, "given": "Ada", "city": "Oslo"});
    while consumer.replica.get("1") != Some(&expected) || !consumer.replica.contains_key("7") {
        let event = consumer.take(1).await.remove(0);
        assert!(!event.to_string().contains("hunter2"), "{event}");
    }
    assert!(consumer.list_attention().await.concat().contains("[\"name\"]"));
}

#[tokio::test]
async fn a_partition_under_its_own_name_has_the_approval_of_its_table() {
    let tables = "CREATE TABLE person (id int PRIMARY KEY, name text, password text)
            PARTITION BY RANGE (id);
        CREATE TABLE low (password text, name text, id int PRIMARY KEY);
        ALTER TABLE person ATTACH PARTITION low FOR VALUES FROM (0) TO (10);
        INSERT INTO person VALUES (1, 'Ada', 'hunter2')";
    let fixture = Fixture::new(tables).await;
    let mut consumer = fixture.start(configure_hiding().partition_name(PartitionName::Leaf)).await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1, "name": "Ada"}));
    consumer.finish_snapshots().await;
    let migration = "ALTER TABLE person ADD city text DEFAULT 'Oslo';
        CREATE TABLE high PARTITION OF person DEFAULT; INSERT INTO person VALUES (11, 'Bob', 'x')";
    fixture.sql.run(migration).await;
    while !consumer.replica.contains_key("11") {
        consumer.take(1).await;
    }
    assert_eq!(consumer.replica["11"], json!({"id": 11, "name": "Bob"}));
    approve_all(&consumer.source).await;
    while consumer.replica.values().any(|row| row["city"] != "Oslo") {
        assert!(consumer.take(1).await[0]["after"].get("password").is_none());
    }
}

#[tokio::test]
async fn a_new_table_holds_up_no_other_and_gets_a_snapshot_when_it_is_approved() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_hiding()).await;
    consumer.take(1).await;
    fixture.sql.run("CREATE TABLE note (id int PRIMARY KEY); INSERT INTO note VALUES (7)").await;
    consumer.source.prepare().await.unwrap();
    fixture.sql.run("ALTER TABLE person DROP password; UPDATE person SET name = 'Grace'").await;
    assert_eq!(consumer.take(1).await[0]["after"]["name"], "Grace");
    assert!(consumer.list_attention().await.concat().contains("public.note"));
    approve_all(&consumer.source).await;
    assert_eq!(consumer.take(1).await[0]["after"]["id"], 7);
}

#[tokio::test]
async fn a_delete_from_before_the_rename_of_the_key_arrives() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_hiding()).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("DELETE FROM person; ALTER TABLE person RENAME id TO person_id").await;
    approve_all(&consumer.source).await;
    consumer.kill();
    assert_eq!(consumer.take(1).await[0]["op"], "delete");
}

#[tokio::test]
async fn a_column_that_replaces_an_unapproved_one_gets_only_its_own_values() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_hiding()).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE person ADD city text; UPDATE person SET city = 'PRIVATE'").await;
    let replace = "ALTER TABLE person DROP city, ADD city text; UPDATE person SET city = 'Oslo'";
    fixture.sql.run(replace).await;
    approve_all(&consumer.source).await;
    let mut take_until = async |op: &str, city: &str| loop {
        let event = consumer.take(1).await.remove(0);
        assert!(!event.to_string().contains("PRIVATE"), "{event}");
        if event["op"] == op && event["after"]["city"] == city {
            break;
        }
    };
    take_until("read", "Oslo").await;
    fixture.sql.run("UPDATE person SET city = 'Rome'").await;
    take_until("update", "Rome").await;
}

#[tokio::test]
async fn an_unlisted_column_that_had_the_name_of_its_successor_is_not_sent() {
    let fixture = Fixture::new(
        "CREATE TABLE person (id int PRIMARY KEY, password text);
        INSERT INTO person VALUES (1, 'PRIVATE')",
    )
    .await;
    let configure_for =
        |columns: &[&str]| configure([TableConfig::new("public.person").columns(texts(columns))]);
    let mut consumer = fixture.start(configure_for(&["id"])).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE person RENAME password TO email; UPDATE person SET id = 1").await;
    fixture.sql.run("ALTER TABLE person DROP email, ADD email text DEFAULT 'public'").await;
    consumer.source.set_tables(configure_for(&["id", "email"]).tables).unwrap();
    approve_all(&consumer.source).await;
    let events = consumer.take(2).await;
    assert_eq!(events[0]["after"].to_string(), r#"{"id":1}"#);
    assert_eq!(events[1]["after"]["email"], "public");
}

#[tokio::test]
async fn an_untouched_column_arrives_while_unlisted_ones_come_and_go() {
    let fixture = Fixture::new("CREATE TABLE note (old text, id int PRIMARY KEY, body text)").await;
    let entry = TableConfig::new("public.note").columns(texts(&["id", "body"]));
    let mut consumer = fixture.start(configure([entry]).snapshot(SnapshotMode::Never)).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("ALTER TABLE note DROP old, ADD new text").await;
    fixture.sql.run("INSERT INTO note VALUES (1, 'public', 'PRIVATE')").await;
    let event = consumer.take(1).await.remove(0);
    assert_eq!(event["after"], json!({ "id": 1, "body": "public" }));
}

/// A commit that waits for a standby is in the log, and the catalog does not show it yet.
#[tokio::test]
async fn a_column_that_an_invisible_commit_has_replaced_is_not_sent() {
    let options = Options::new(Version::V18).setting("synchronous_standby_names = 'absent'");
    let fixture = Fixture::with(options.setting("synchronous_commit = local"), PERSON).await;
    let mut consumer = fixture.start(configure_hiding()).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    let writer = connect(&fixture.database.url()).await;
    let write = writer.run(
        "SET synchronous_commit = on; ALTER TABLE person DROP name, DROP password,
            ADD name text DEFAULT 'PRIVATE', ADD password text;
        UPDATE person SET id = 1",
    );
    let read = async {
        let error = loop {
            match consumer.read().await {
                Ok(batch) => consumer.confirm(batch).await.unwrap(),
                Err(error) => break error,
            }
            assert_eq!(consumer.entries.front().map(parse), None);
        };
        assert!(error.chain().contains("not visible yet"), "{error}");
        let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        fixture.sql.run(&format!("SELECT pg_cancel_backend(pid) {waiting}")).await;
    };
    tokio::join!(write, read);
}

#[tokio::test]
async fn a_refused_column_is_not_sent_when_its_table_is_dropped() {
    let fixture = Fixture::new("CREATE TABLE note (id int PRIMARY KEY, body text)").await;
    let mut consumer = fixture.start(configure([TableConfig::new("public.*")]).strict(true)).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("ALTER TABLE note DROP body, ADD body text").await;
    fixture.sql.run("INSERT INTO note VALUES (1, 'PRIVATE')").await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1}));
    consumer.finish_snapshots().await;
    consumer.kill();
    consumer.entries.clear();
    fixture.sql.run("INSERT INTO note VALUES (2, 'PRIVATE'); DROP TABLE note").await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 2}));
}

#[tokio::test]
async fn deletes_that_were_left_out_are_reported_if_no_truncate_may_be_sent() {
    let fixture =
        Fixture::new("CREATE TABLE note (old int PRIMARY KEY); INSERT INTO note VALUES (1), (2)")
            .await;
    let entry = TableConfig::new("public.*").operations(texts(&["insert", "update", "delete"]));
    let mut consumer = fixture.start(configure([entry]).strict(true)).await;
    consumer.take(2).await;
    consumer.finish_snapshots().await;
    let rekey = "ALTER TABLE note DROP CONSTRAINT note_pkey, ADD id serial PRIMARY KEY";
    fixture.sql.run(&format!("{rekey}; DELETE FROM note WHERE old = 1")).await;
    let has_left_out = "SELECT count(*) FROM postrider.change_state
        WHERE state ->> 'needs_truncate' = 'true'";
    while fixture.sql.read(has_left_out).await == "0" {
        consumer.step().await.unwrap();
    }
    assert_eq!(consumer.entries.front().map(parse), None);
    approve_all(&consumer.source).await;
    assert_eq!(consumer.take(1).await[0]["op"], "read");
    consumer.finish_snapshots().await;
    let report = consumer.source.report().await.unwrap();
    assert!(report.sinks[0].stale_tables[0].causes[0].contains("deletes were left out"));
}

#[tokio::test]
async fn a_value_that_was_written_under_a_temporary_name_arrives_in_a_snapshot() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_hiding()).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE person ADD next text; UPDATE person SET next = 'Grace'").await;
    fixture.sql.run("ALTER TABLE person DROP name; ALTER TABLE person RENAME next TO name").await;
    approve_all(&consumer.source).await;
    let last = consumer.take(2).await.remove(1);
    assert_eq!((&last["op"], &last["after"]["name"]), (&"read".into(), &"Grace".into()));
}

#[tokio::test]
async fn a_hidden_column_of_another_table_hides_no_renamed_column() {
    let fixture =
        Fixture::new(&format!("{PERSON}; CREATE TABLE card (pin int PRIMARY KEY, cvv int)")).await;
    let entry = TableConfig::new("public.*").hide(texts(&["password", "cvv"]));
    let config = configure([entry]).snapshot(SnapshotMode::Never);
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture
        .sql
        .run("UPDATE person SET name = 'Grace'; ALTER TABLE person RENAME name TO given")
        .await;
    approve_all(&consumer.source).await;
    assert_eq!(consumer.take(1).await[0]["after"].to_string(), r#"{"id":1,"name":"Grace"}"#);
}

#[tokio::test]
async fn a_relays_role_approves_nothing() {
    let (fixture, consumer) = start(PERSON, configure_hiding()).await;
    let role = "CREATE ROLE approver LOGIN REPLICATION; SELECT postrider.grant_relay('approver')";
    fixture.sql.run(&format!("{role}; ALTER TABLE person ADD pin text")).await;
    let database = PostgresConfig::new(fixture.database.url_as("approver", None));
    let store = PostgresStore::open(database.on_open(SchemaOnOpen::Require)).await.unwrap();
    let source = PostgresChanges::new(store, configure_hiding()).unwrap();
    source.prepare().await.unwrap();
    let refusal = source.approve_tables(&texts(&["person"])).await.unwrap_err();
    assert!(refusal.chain().contains("may not approve"), "{refusal}");
    assert!(consumer.list_attention().await.concat().contains("[\"pin\"]"));
}

#[tokio::test]
async fn a_sink_that_is_behind_sends_no_value_from_before_the_approval() {
    let (fixture, mut consumer) = start(PERSON, configure_hiding()).await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE person ADD city text; UPDATE person SET city = 'PRIVATE'").await;
    fixture.sql.run("UPDATE person SET city = 'Oslo'").await;
    approve_all(&consumer.source).await;
    fixture.sql.run("INSERT INTO person (id, city) VALUES (2, 'Rome')").await;
    expect_no_leak(&mut consumer, "2", "PRIVATE").await;
    assert_eq!(consumer.replica["2"]["city"], "Rome");
    while consumer.replica["1"]["city"] != "Oslo" {
        consumer.take(1).await;
    }
}

#[tokio::test]
async fn a_long_transaction_does_not_prolong_the_doubt_about_a_column() {
    let tables = format!("{PERSON}; ALTER TABLE person ADD nick text DEFAULT 'Bob'");
    let (fixture, mut consumer) = start(&tables, configure_hiding()).await;
    let long = connect(&fixture.database.url()).await;
    long.run("BEGIN; SELECT pg_current_xact_id()").await;
    let migration = "ALTER TABLE person DROP password; ALTER TABLE person RENAME nick TO given;
        ALTER TABLE person ADD city text";
    fixture.sql.run(migration).await;
    let mut has_value = false;
    for id in 2..6 {
        fixture.sql.run(&format!("INSERT INTO person VALUES ({id})")).await;
        let inserted = loop {
            let event = consumer.take(1).await.remove(0);
            if event["op"] == "insert" {
                break event;
            }
        };
        has_value = inserted["after"]["given"] == "Bob";
    }
    assert!(has_value, "each write still needs a snapshot");
}

#[tokio::test]
async fn the_last_changes_of_a_table_arrive_if_it_loses_a_column_before_it_is_dropped() {
    let tables = format!("{PERSON}; CREATE TABLE note (id int PRIMARY KEY)");
    for (migration, row) in [
        ("DROP name", json!({"id": 2})),
        ("DROP age", json!({"id": 2, "name": "Bob"})),
        // The log does not tell whether `password` has taken its neighbour's name.
        ("DROP password", json!({"id": 2})),
        ("DROP name, DROP age; ALTER TABLE person RENAME password TO name", json!({"id": 2})),
    ] {
        let more = "ALTER TABLE person ALTER name SET DEFAULT 'Bob', ADD age int";
        let (fixture, mut consumer) = start(&format!("{tables}; {more}"), configure_hiding()).await;
        consumer.kill();
        let last = "INSERT INTO person VALUES (2); DROP TABLE person; INSERT INTO note VALUES (7)";
        fixture.sql.run(&format!("ALTER TABLE person {migration}; {last}")).await;
        let mut after = consumer.take(1).await.remove(0)["after"].take();
        after.as_object_mut().unwrap().remove("age");
        assert_eq!(after, row, "{migration}");
    }
}

#[tokio::test]
async fn a_waiting_column_is_named_while_the_entry_has_an_error() {
    let config = configure([TableConfig::new("public.person").hide(texts(&["password"]))]);
    let (fixture, consumer) = start(PERSON, config).await;
    fixture.sql.run("ALTER TABLE person DROP password, ADD pin text").await;
    let attention = consumer.list_attention().await.concat();
    assert!(attention.contains("has no column") && attention.contains("[\"pin\"]"), "{attention}");
}
