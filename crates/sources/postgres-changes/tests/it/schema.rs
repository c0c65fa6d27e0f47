//! Tables that change their columns, names, keys and partitions while they are read.
//!
//! Invariant: a change is sent once, also across a restart.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use serde_json::json;

use crate::support::*;

const PARTITIONED: &str = "CREATE TABLE items (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF items FOR VALUES FROM (0) TO (10);
    CREATE TABLE high (n int, id int PRIMARY KEY);
    INSERT INTO items VALUES (1, 1); INSERT INTO high VALUES (2, 12)";

#[tokio::test]
async fn each_change_of_the_schema_is_sent_once_between_its_events() {
    for version in [Version::V15, Version::V18] {
        let fixture = Fixture::with(Options::new(version), ITEMS).await;
        let config = configure([items()]).snapshot(SnapshotMode::Never).table_events(true);
        let mut consumer = fixture.start(config).await;
        let steps = [
            ("", "items VALUES (1, 1, 'a')", json!({"id": 1, "n": 1, "big": "a"})),
            ("items DROP big", "items VALUES (2, 2)", json!({"id": 2, "n": 2})),
            ("items ADD m int DEFAULT 7", "items VALUES (3, 3)", json!({"id": 3, "n": 3, "m": 7})),
            ("items RENAME n TO k", "items VALUES (4, 4)", json!({"id": 4, "k": 4, "m": 7})),
            ("items ALTER m TYPE text", "items VALUES (5, 5)", json!({"id": 5, "k": 5, "m": "7"})),
            ("items RENAME TO things", "things VALUES (6, 6)", json!({"id": 6, "k": 6, "m": "7"})),
            (
                "things DROP CONSTRAINT items_pkey, ADD PRIMARY KEY (k)",
                "things VALUES (7, 8)",
                json!({"id": 7, "k": 8, "m": "7"}),
            ),
        ];
        // All is written first, so the catalog is ahead of the stream.
        for (change, insert, _) in &steps {
            let change = if change.is_empty() { "" } else { &format!("ALTER TABLE {change};") };
            fixture.sql.run(&format!("{change} INSERT INTO {insert}; ANALYZE")).await;
        }
        let events = consumer.take(14).await;
        for (pair, (change, _, row)) in events.chunks(2).zip(&steps) {
            assert_eq!((&pair[0]["op"], &pair[1]["after"]), (&json!("schema"), row), "{change}");
        }
        assert_eq!(events[8]["columns"][2], json!({"name": "m", "type": "text"}));
        assert_eq!(
            [&events[10]["old_table"], &events[11]["table"]],
            ["public.items", "public.things"]
        );
        assert_eq!([&events[12]["key"], &events[13]["key"]], [&json!(["k"]), &json!({"k": 8})]);
        consumer.kill();
        fixture.sql.run("DELETE FROM things WHERE k = 8").await;
        assert_eq!(consumer.take_ops(1).await, ["delete"]);
    }
}

#[tokio::test]
async fn a_renamed_column_stays_hidden() {
    let fixture = Fixture::new(&format!("{ITEMS} ALTER TABLE items REPLICA IDENTITY FULL")).await;
    let mut consumer = fixture.start(configure([items().hide(texts(&["big"]))])).await;
    consumer.finish_snapshots().await;
    fixture
        .sql
        .run("ALTER TABLE items RENAME big TO huge; INSERT INTO items VALUES (1, 1, 'secret')")
        .await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1, "n": 1}));
    consumer.kill();
    consumer.source.request_snapshot("public.items", None, None).await.unwrap();
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1, "n": 1}));
    assert!(consumer.list_attention().await[0].contains("has no column \"big\""));
}

#[tokio::test]
async fn a_column_stays_hidden_when_another_one_takes_its_name() {
    let fixture = Fixture::new(&format!("{ITEMS} ALTER TABLE items REPLICA IDENTITY FULL")).await;
    let mut consumer = fixture.start(configure([items().hide(texts(&["big"]))])).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("ALTER TABLE items RENAME big TO old; ALTER TABLE items ADD big text").await;
    fixture.sql.run("INSERT INTO items VALUES (1, 1, 'secret', 'secret')").await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1, "n": 1}));
}

#[tokio::test]
async fn a_key_in_another_form_causes_no_deletes_and_a_first_key_brings_a_snapshot() {
    let fixture = Fixture::new(
        "CREATE TABLE items (id numeric(4, 1)); ALTER TABLE items REPLICA IDENTITY FULL;
        INSERT INTO items VALUES (1.5)",
    )
    .await;
    let mut consumer = fixture.start(configure([items().find_deletes(true)])).await;
    assert_eq!(consumer.take_ops(1).await, ["read"]);
    consumer.finish_snapshots().await;
    for (change, id) in [("ADD PRIMARY KEY (id)", "1.5"), ("ALTER id TYPE numeric(4, 2)", "1.50")] {
        fixture.sql.run(&format!("ALTER TABLE items {change}; UPDATE items SET id = id")).await;
        let expected = ["update", "read"].map(|op| format!("{op} \"{id}\""));
        assert_eq!(consumer.take_ops(2).await, expected);
        consumer.finish_snapshots().await;
        assert_eq!(consumer.entries.front().map(parse), None);
    }
}

#[tokio::test]
async fn rows_that_change_without_an_event_are_read_again() {
    let fixture = Fixture::new(PARTITIONED).await;
    let config = configure([items().find_deletes(true)]);
    let mut consumer = fixture.start(config).await;
    for sql in [
        "ALTER TABLE items ATTACH PARTITION high FOR VALUES FROM (10) TO (20)",
        "ALTER TABLE items ADD m int DEFAULT 7",
        "ALTER TABLE items DETACH PARTITION low",
        "TRUNCATE high",
    ] {
        consumer.finish_snapshots().await;
        fixture.sql.run(sql).await;
        let rows = fixture.read_rows("items").await;
        let follow = async {
            while consumer.replica != rows {
                consumer.step().await.unwrap();
            }
        };
        tokio::time::timeout(PATIENCE, follow).await.expect(sql);
    }
}

#[tokio::test]
async fn a_partitions_events_have_the_name_of_its_root_or_its_own() {
    for (name, expected) in [
        (PartitionName::Root, ["public.items"; 4]),
        (PartitionName::Leaf, ["public.low", "public.high", "public.low", "public.high"]),
    ] {
        let attach = "; ALTER TABLE items ATTACH PARTITION high FOR VALUES FROM (10) TO (20)";
        let fixture =
            Fixture::with(Options::new(Version::V15), &[PARTITIONED, attach].concat()).await;
        let mut consumer = fixture.start(configure([items()]).partition_name(name)).await;
        consumer.finish_snapshots().await;
        fixture.sql.run("UPDATE items SET id = 11 WHERE id = 1").await;
        let mut events = consumer.take(4).await;
        events[..2].sort_by_key(|event| event["key"]["id"].as_u64());
        assert_eq!(Vec::from_iter(events.iter().map(|event| event["table"].clone())), expected);
        assert_eq!(consumer.replica, fixture.read_rows("items").await);
    }
}

/// PostgreSQL 18 refuses updates of such a table unless its generated columns are published.
#[tokio::test]
async fn a_generated_column_is_sent_where_the_server_publishes_it() {
    let table =
        "CREATE TABLE items (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED);
        ALTER TABLE items REPLICA IDENTITY FULL; INSERT INTO items VALUES (1)";
    for (version, row) in
        [(Version::V15, json!({"id": 1})), (Version::V18, json!({"id": 1, "twice": 2}))]
    {
        let fixture = Fixture::with(Options::new(version), table).await;
        let mut consumer = fixture.start(configure([items()])).await;
        consumer.finish_snapshots().await;
        fixture.sql.run("UPDATE items SET id = 1").await;
        let events = consumer.take(2).await;
        assert_eq!([&events[0]["after"], &events[1]["after"]], [&row, &row]);
    }
}
