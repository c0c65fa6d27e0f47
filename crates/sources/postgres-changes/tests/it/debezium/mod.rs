//! Debezium's envelope, where it goes beyond what Debezium itself can be compared with.
//!
//! Invariant: docs/changes/debezium.md promises what these tests expect.

mod flat;
mod forms;
mod java;

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::{ChangesConfig, Envelope, TableConfig};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use serde_json::json;

use crate::support::{Fixture, configure, parse};

/// Returns the settings for these tables, with the topics that Debezium would use.
fn configure_like_debezium(tables: &[&str]) -> ChangesConfig {
    let entry = |name| TableConfig::new(format!("public.{name}")).topic("shop.{schema}.{table}");
    configure(tables.iter().map(entry))
}

#[tokio::test(flavor = "multi_thread")]
async fn without_schemas_each_key_is_plain_json_and_tombstones_can_be_turned_off() {
    let setup = "CREATE TABLE notes (id text PRIMARY KEY); INSERT INTO notes VALUES ('a')";
    let config = configure_like_debezium(&["notes"]).envelope(Envelope::Debezium).tombstones(false);
    let fixture = Fixture::with(Options::new(Version::V15), setup).await;
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    let mut events = consumer.take_entries(1).await;
    fixture
        .sql
        .run(
            "DELETE FROM notes; INSERT INTO notes VALUES (chr(127)), (repeat('x', 2000));
        TRUNCATE notes",
        )
        .await;
    events.extend(consumer.take_entries(4).await);
    let keys: Vec<_> = events.iter().map(|entry| entry.event().unwrap().key().as_str()).collect();
    assert_eq!(keys[..3], [r#"{"id":"a"}"#, r#"{"id":"a"}"#, r#"{"id":"\u007f"}"#]);
    assert!(keys[3].starts_with("\"sha256:"), "{}", keys[3]);
    assert_eq!(keys[4], "\"public.notes\"");
    let payloads: Vec<_> = events.iter().map(parse).collect();
    assert_eq!(Vec::from_iter(payloads.iter().map(|one| &one["op"])), ["r", "d", "c", "c", "t"]);
    let read_sequence = |payload: &serde_json::Value| {
        let pair: [String; 2] =
            serde_json::from_str(payload["source"]["sequence"].as_str().unwrap()).unwrap();
        pair.map(|number| number.parse::<u64>().unwrap())
    };
    assert!(payloads.iter().map(read_sequence).is_sorted_by(|one, next| one < next));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_is_read_again_if_an_unchanged_value_has_no_placeholder() {
    let setup = "CREATE EXTENSION vector;
        CREATE TABLE items (id int PRIMARY KEY, n int, embedding vector);
        INSERT INTO items VALUES (1, 0, array_fill(1, ARRAY[1536]))";
    let config = configure_like_debezium(&["items"]).envelope(Envelope::Debezium);
    let fixture = Fixture::with(Options::new(Version::V18), setup).await;
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    consumer.take_entries(1).await;
    fixture.sql.run("UPDATE items SET n = 1").await;
    let events: Vec<_> = consumer.take(2).await;
    assert_eq!(events[0]["after"], json!({"id": 1, "n": 1, "embedding": null}));
    assert_eq!(events[1]["after"], json!({"id": 1, "n": 1, "embedding": vec![1.0; 1536]}));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_standby_is_refused_with_the_remedy() {
    let fixture =
        Fixture::with(Options::new(Version::V18), "CREATE TABLE notes (id int PRIMARY KEY)").await;
    fixture.open(configure_like_debezium(&["notes"])).await.prepare().await.unwrap();
    let standby = fixture.server.start_standby().unwrap();
    let url = standby.url("postgres", fixture.database.name());
    let text = PostgresStore::open(PostgresConfig::new(url)).await.err().unwrap().chain();
    assert!(text.contains("(a standby)") && text.contains("connect to the primary"), "{text}");
}

#[test]
fn settings_that_debeziums_consumers_would_misread_are_refused() {
    let config = || configure_like_debezium(&["notes"]).envelope(Envelope::Debezium);
    let mut trimmed = config();
    trimmed.tables.0[0].changed_only = true;
    for (config, key) in [(config().table_events(true), "table_events"), (trimmed, "changed_only")]
    {
        assert!(config.check("changes").unwrap_err().chain().contains(key), "{key}");
    }
}
