//! The flat envelope.
//!
//! Invariant: docs/changes/debezium.md promises what these tests expect.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::Envelope;
use serde_json::{Value, json};

use super::configure_like_debezium;
use crate::support::{Fixture, ITEMS, parse};

#[tokio::test(flavor = "multi_thread")]
async fn a_flat_row_has_only_what_is_known_and_no_member_twice() {
    let setup = format!(
        "{ITEMS} ALTER TABLE items ADD __op text, ADD __op_ text;
        INSERT INTO items VALUES (1, NULL, repeat('x', 3000), 'own', 'other')"
    );
    let fixture = Fixture::with(Options::new(Version::V15), &setup).await;
    let config = configure_like_debezium(&["items"]).envelope(Envelope::Flat);
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    let mut entries = consumer.take_entries(1).await;
    fixture.sql.run("UPDATE items SET n = 1; UPDATE items SET id = 2").await;
    entries.extend(consumer.take_entries(5).await);
    fixture.sql.run("TRUNCATE items").await;
    entries.extend(consumer.take_entries(1).await);
    let tombstone = entries.remove(3);
    assert_eq!(tombstone.event().unwrap().key().as_str(), r#"{"id":1}"#);
    assert!(tombstone.payload().is_empty());
    let strip = |mut row: Value| {
        let members = row.as_object_mut().unwrap();
        assert_eq!(members.remove("__table").unwrap(), "items");
        assert!(members.remove("__lsn").unwrap().is_u64());
        assert!(members.remove("__source_ts_ms").unwrap().is_u64());
        row
    };
    let row = |id: u32, n: Value, op: &str, (name, value): (&str, Value)| {
        json!({"id": id, "n": n, name: value, "__op__": "own", "__op_": "other", "__op": op,
            "__deleted": "false"})
    };
    let big = || ("big", json!("x".repeat(3000)));
    let unchanged = || ("__unchanged", json!(["big"]));
    let expected = [
        row(1, Value::Null, "r", big()),
        row(1, json!(1), "u", unchanged()),
        json!({"id": 1, "__op": "d", "__deleted": "true"}),
        row(2, json!(1), "c", unchanged()),
        row(2, json!(1), "r", big()),
        json!({"__op": "t", "__deleted": "true"}),
    ];
    assert_eq!(Vec::from_iter(entries.iter().map(parse).map(strip)), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flat_row_has_the_members_of_its_schema_and_no_unchanged_value_is_null() {
    let setup = "CREATE TABLE items (id int PRIMARY KEY, __op int, big text, list float8[]);
        ALTER TABLE items ALTER big SET STORAGE EXTERNAL, ALTER list SET STORAGE EXTERNAL;
        INSERT INTO items VALUES (1, 0, repeat('x', 3000), array_fill(1, ARRAY[1000]))";
    for has_tombstones in [true, false] {
        let fixture = Fixture::new(setup).await;
        let config = configure_like_debezium(&["items"]).envelope(Envelope::FlatSchemas);
        let mut consumer = fixture.start(config.tombstones(has_tombstones)).await;
        consumer.finish_snapshots().await;
        fixture.sql.run("UPDATE items SET __op = 1").await;
        let events = consumer.take(3).await;
        for event in &events {
            assert_eq!(event["schema"]["name"], "shop.public.items.Value");
            let fields = event["schema"]["fields"].as_array().unwrap();
            let row = event["payload"].as_object().unwrap();
            assert_eq!(fields.len(), row.len());
            assert!(fields.iter().all(|one| !row[one["field"].as_str().unwrap()].is_null()));
        }
        assert_eq!(events[1]["payload"]["big"], "__debezium_unavailable_value");
        assert_eq!(events[1]["payload"].get("list"), None);
        assert_eq!(events[2]["payload"]["list"], events[0]["payload"]["list"]);
        fixture.sql.run("DELETE FROM items; TRUNCATE items").await;
        let entries = consumer.take_entries(2).await;
        assert_eq!(entries[0].payload().is_empty(), has_tombstones);
        assert!(has_tombstones || parse(&entries[0])["payload"]["__deleted"] == "true");
        assert_eq!(parse(&entries[1])["payload"]["__op"], "t");
    }
}
