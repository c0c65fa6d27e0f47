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
