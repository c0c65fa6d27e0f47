//! Strict mode sends only what a person has approved, and loses nothing while it waits.

mod migrations;
mod names;

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;

use crate::support::*;

const PERSON: &str = "CREATE TABLE person (id int PRIMARY KEY, name text, password text);
    INSERT INTO person VALUES (1, 'Ada', 'hunter2')";

fn configure_strictly() -> ChangesConfig {
    configure([TableConfig::new("public.*").hide(texts(&["password"]))]).strict(true)
}

#[tokio::test]
async fn a_new_column_waits_for_a_person_and_then_arrives() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_strictly()).await;
    consumer.take(1).await;
    fixture.sql.run("ALTER TABLE person ADD city text; UPDATE person SET city = 'Oslo'").await;
    let error = consumer.find_error().await;
    assert_eq!(error.code_id(), Some("tables.unapproved"));
    assert!(consumer.list_attention().await.concat().contains("\"city\""));

    // Neither a restart nor a file without strict mode approves it.
    let lax = fixture.open(configure_strictly().strict(false)).await;
    lax.prepare_unattended().await.unwrap();
    consumer.source.prepare_unattended().await.unwrap();
    consumer.source.replace_tables(configure_strictly().tables).await.unwrap();
    consumer.kill();
    assert_eq!(consumer.find_error().await.code_id(), Some("tables.unapproved"));

    consumer.source.prepare().await.unwrap();
    consumer.kill();
    let event = consumer.take(1).await.remove(0);
    assert_eq!((&event["op"], &event["after"]["city"]), (&"update".into(), &"Oslo".into()));
}

#[tokio::test]
async fn a_new_table_holds_up_no_other_and_gets_a_snapshot_when_it_is_approved() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_strictly()).await;
    consumer.take(1).await;
    fixture.sql.run("CREATE TABLE note (id int PRIMARY KEY); INSERT INTO note VALUES (7)").await;
    consumer.source.prepare_unattended().await.unwrap();
    fixture.sql.run("ALTER TABLE person DROP password; UPDATE person SET name = 'Grace'").await;
    assert_eq!(consumer.take(1).await[0]["after"]["name"], "Grace");
    assert!(consumer.list_attention().await.concat().contains("public.note"));
    consumer.source.prepare().await.unwrap();
    assert_eq!(consumer.take(1).await[0]["after"]["id"], 7);
}

#[tokio::test]
async fn a_delete_from_before_the_rename_of_the_key_arrives() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_strictly()).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("DELETE FROM person; ALTER TABLE person RENAME id TO person_id").await;
    consumer.source.prepare().await.unwrap();
    consumer.kill();
    assert_eq!(consumer.take(1).await[0]["op"], "delete");
}

#[tokio::test]
async fn a_column_that_replaces_an_unapproved_one_gets_only_its_own_values() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_strictly()).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE person ADD city text; UPDATE person SET city = 'PRIVATE'").await;
    let replace = "ALTER TABLE person DROP city, ADD city text; UPDATE person SET city = 'Oslo'";
    fixture.sql.run(replace).await;
    consumer.source.prepare().await.unwrap();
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
    let configure_for = |columns: &[&str]| {
        configure([TableConfig::new("public.person").columns(texts(columns))]).strict(true)
    };
    let mut consumer = fixture.start(configure_for(&["id"])).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE person RENAME password TO email; UPDATE person SET id = 1").await;
    fixture.sql.run("ALTER TABLE person DROP email, ADD email text DEFAULT 'public'").await;
    consumer.source.set_tables(configure_for(&["id", "email"]).tables).unwrap();
    consumer.source.prepare().await.unwrap();
    let events = consumer.take(2).await;
    assert_eq!(events[0]["after"].to_string(), r#"{"id":1}"#);
    assert_eq!(events[1]["after"]["email"], "public");
}

#[tokio::test]
async fn an_untouched_column_arrives_while_unlisted_ones_come_and_go() {
    let fixture = Fixture::new("CREATE TABLE note (old text, id int PRIMARY KEY, body text)").await;
    let entry = TableConfig::new("public.note").columns(texts(&["id", "body"]));
    let mut consumer =
        fixture.start(configure([entry]).strict(true).snapshot(SnapshotMode::Never)).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("ALTER TABLE note DROP old, ADD new text").await;
    fixture.sql.run("INSERT INTO note VALUES (1, 'public', 'PRIVATE')").await;
    let event = consumer.take(1).await.remove(0);
    assert_eq!(event["after"], serde_json::json!({ "id": 1, "body": "public" }));
}

/// A commit that waits for a standby is in the log, and the catalog does not show it yet.
#[tokio::test]
async fn a_column_that_an_invisible_commit_has_replaced_is_not_sent() {
    let options = Options::new(Version::V18).setting("synchronous_standby_names = 'absent'");
    let fixture = Fixture::with(options.setting("synchronous_commit = local"), PERSON).await;
    let mut consumer = fixture.start(configure_strictly()).await;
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
    assert_eq!(consumer.find_error().await.code_id(), Some("tables.unapproved"));
    fixture.sql.run("DROP TABLE note").await;
    consumer.kill();
    assert_eq!(consumer.take(1).await[0]["after"].to_string(), "{\"id\":1}");
}

#[tokio::test]
async fn deletes_that_were_left_out_are_reported_if_no_truncate_may_be_sent() {
    let fixture = Fixture::new(
        "CREATE TABLE note (old int, id int PRIMARY KEY); INSERT INTO note VALUES (0, 1), (0, 2)",
    )
    .await;
    let entry = TableConfig::new("public.*").operations(texts(&["insert", "update", "delete"]));
    let mut consumer = fixture.start(configure([entry]).strict(true)).await;
    consumer.take(2).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE note RENAME id TO brief; DELETE FROM note WHERE brief = 1").await;
    fixture.sql.run("ALTER TABLE note DROP old; ALTER TABLE note RENAME brief TO note_id").await;
    consumer.source.prepare().await.unwrap();
    assert_eq!(consumer.take(1).await[0]["op"], "read");
    consumer.finish_snapshots().await;
    let report = consumer.source.report().await.unwrap();
    assert!(report.sinks[0].stale_tables[0].causes[0].contains("deletes were left out"));
}

#[tokio::test]
async fn a_value_that_was_written_under_a_temporary_name_arrives_in_a_snapshot() {
    let fixture = Fixture::new(PERSON).await;
    let mut consumer = fixture.start(configure_strictly()).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE person ADD next text; UPDATE person SET next = 'Grace'").await;
    fixture.sql.run("ALTER TABLE person DROP name; ALTER TABLE person RENAME next TO name").await;
    consumer.source.prepare().await.unwrap();
    let last = consumer.take(2).await.remove(1);
    assert_eq!((&last["op"], &last["after"]["name"]), (&"read".into(), &"Grace".into()));
}

#[tokio::test]
async fn a_hidden_column_of_another_table_hides_no_renamed_column() {
    let fixture =
        Fixture::new(&format!("{PERSON}; CREATE TABLE card (pin int PRIMARY KEY, cvv int)")).await;
    let entry = TableConfig::new("public.*").hide(texts(&["password", "cvv"]));
    let config = configure([entry]).strict(true).snapshot(SnapshotMode::Never);
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    consumer.kill();
    fixture
        .sql
        .run("UPDATE person SET name = 'Grace'; ALTER TABLE person RENAME name TO given")
        .await;
    consumer.source.prepare().await.unwrap();
    assert_eq!(consumer.take(1).await[0]["after"].to_string(), r#"{"id":1,"name":"Grace"}"#);
}
