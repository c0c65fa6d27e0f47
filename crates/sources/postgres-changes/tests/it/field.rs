//! Failures that users of other tools have reported.
//!
//! Invariant: each test repeats the conditions of its report.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use serde_json::json;

use crate::support::*;

async fn wait_for_free_slot(fixture: &Fixture) {
    fixture.sql.wait_until("NOT EXISTS (SELECT FROM pg_replication_slots WHERE active)").await;
}

#[tokio::test]
async fn rows_that_share_a_log_record_resume_one_by_one() {
    let fixture = Fixture::new(ITEMS).await;
    let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
    fixture.sql.run("COPY items (id) FROM PROGRAM 'seq 350'").await;
    while consumer.entries.len() < 350 {
        consumer.step().await.unwrap();
        consumer.kill();
    }
    assert_eq!(
        consumer.take_ops(350).await,
        Vec::from_iter((1..=350).map(|id| format!("insert {id}")))
    );
}

#[tokio::test]
async fn the_first_change_after_a_restart_is_neither_skipped_nor_repeated() {
    let fixture = Fixture::new(ITEMS).await;
    let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
    // It begins before all others and commits after them.
    let early = connect(&fixture.database.url()).await;
    early.run("BEGIN; INSERT INTO items VALUES (0)").await;
    for id in 1..=4 {
        consumer.kill();
        fixture.sql.run(&format!("INSERT INTO items VALUES ({id})")).await;
        assert_eq!(consumer.take_ops(1).await, [format!("insert {id}")]);
    }
    consumer.kill();
    early.run("COMMIT").await;
    assert_eq!(consumer.take_ops(1).await, ["insert 0"]);
}

#[tokio::test]
async fn a_slot_that_was_made_again_under_its_name_is_a_gap() {
    let fixture = Fixture::new(ITEMS).await;
    let mut consumer = fixture.start(configure([items()])).await;
    consumer.kill();
    wait_for_free_slot(&fixture).await;
    let slot = fixture.sql.read("SELECT slot_name FROM pg_replication_slots").await;
    fixture.sql.run(&format!("SELECT pg_drop_replication_slot('{slot}')")).await;
    fixture.sql.run("INSERT INTO items VALUES (1)").await;
    fixture
        .sql
        .run(&format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"))
        .await;
    assert!(consumer.find_error().await.chain().contains("has missed changes"));
}

#[tokio::test]
async fn an_inherited_row_is_read_once_and_under_its_own_table() {
    let fixture = Fixture::new(
        "CREATE TABLE parent (id int PRIMARY KEY);
        CREATE TABLE child (PRIMARY KEY (id)) INHERITS (parent);
        INSERT INTO parent VALUES (1); INSERT INTO child VALUES (2)",
    )
    .await;
    let mut consumer = fixture.start(configure([TableConfig::new("public.*")])).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("DELETE FROM parent WHERE id = 2").await;
    let events = consumer.take(3).await;
    let mut found =
        Vec::from_iter(events.iter().map(|one| format!("{} {}", summarise(one), one["table"])));
    found[..2].sort();
    let expected =
        [r#"read 1 "public.parent""#, r#"read 2 "public.child""#, r#"delete 2 "public.child""#];
    assert_eq!(found, expected);
}

#[tokio::test]
async fn a_key_that_is_stored_out_of_line_is_never_missing() {
    let fixture = Fixture::new(
        "CREATE TABLE items (id text PRIMARY KEY, n int, data bytea NOT NULL);
        ALTER TABLE items ALTER id SET STORAGE EXTERNAL, ALTER data SET STORAGE EXTERNAL;
        INSERT INTO items VALUES (repeat('k', 2500), 0, repeat('x', 9000)::bytea)",
    )
    .await;
    let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
    fixture.sql.run("UPDATE items SET n = 1").await;
    let event = consumer.take(1).await.remove(0);
    assert_eq!(event["after"], json!({"id": "k".repeat(2500), "n": 1}));
    assert_eq!([&event["op"], &event["unchanged"]], [&json!("update"), &json!(["data"])]);
}

#[tokio::test]
async fn similar_and_hostile_names_stay_apart() {
    let tables = [r#"a_b.c"#, r#"a.b_c"#, "a.\"x\"\"; DROP TABLE a.b_c; --\n{schema}\""];
    let create = |table| {
        format!(
            "CREATE TABLE {table} (id int PRIMARY KEY, \"\"\"'\\\" text);
            INSERT INTO {table} VALUES (1);"
        )
    };
    let fixture = Fixture::new(&format!(
        "CREATE SCHEMA a; CREATE SCHEMA a_b; {}",
        tables.map(create).concat()
    ))
    .await;
    let mut consumer = fixture.start(configure([TableConfig::new("a*.*")])).await;
    let entries = consumer.take_entries(3).await;
    let topics = entries.iter().map(|entry| entry.event().unwrap().topic().to_string());
    let expected = ["a.b_c", "a.x\"; DROP TABLE a.b_c; --_{schema}", "a_b.c"].map(String::from);
    assert_eq!(std::collections::BTreeSet::from_iter(topics), expected.into());
    assert_eq!(parse(&entries[0])["after"], json!({"id": 1, "\"'\\": null}));
}

#[tokio::test]
#[ignore = "slow"]
async fn many_snapshots_end_beside_one_that_fails() {
    let create =
        |n| format!("CREATE TABLE t{n} (id int PRIMARY KEY); INSERT INTO t{n} VALUES ({n});");
    let fixture = Fixture::new(&(0..=20).map(create).collect::<String>()).await;
    let mut consumer = fixture
        .start(configure([TableConfig::new("public.*")]).snapshot(SnapshotMode::Never))
        .await;
    let holder = connect(&fixture.database.url()).await;
    consumer.kill();
    for n in 0..=20 {
        consumer.source.request_snapshot(&format!("public.t{n}"), None, None).await.unwrap();
    }
    holder.run("BEGIN; LOCK t0").await;
    assert!(!consumer.take_ops(20).await.contains(&"read 0".to_owned()));
    holder.run("COMMIT").await;
    assert_eq!(consumer.take_ops(1).await, ["read 0"]);
}

#[tokio::test]
async fn a_publication_that_is_younger_than_the_slot_is_mended_by_a_snapshot() {
    for version in Version::ALL {
        let fixture = Fixture::with(Options::new(version), ITEMS).await;
        let mut consumer =
            fixture.start(configure([items()]).snapshot(SnapshotMode::WhenNeeded)).await;
        consumer.finish_snapshots().await;
        consumer.kill();
        wait_for_free_slot(&fixture).await;
        fixture.sql.run("DROP PUBLICATION postrider_outbox").await;
        fixture.sql.run("INSERT INTO items VALUES (1)").await;
        consumer.source.prepare().await.unwrap();
        assert_eq!(consumer.take_ops(1).await, ["read 1"]);
    }
}
