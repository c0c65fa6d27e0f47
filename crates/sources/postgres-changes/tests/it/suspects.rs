//! Public columns that resemble a hidden column under a new name.
//!
//! Invariant: such a column arrives with all its values once it is approved.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use serde_json::{Value, json};

use crate::support::*;

const TABLES: &str = "CREATE TABLE client (id int PRIMARY KEY, ssn text);
    CREATE TABLE login (id int PRIMARY KEY, password text);
    INSERT INTO client VALUES (1, 'secret')";

fn hide(table: &str, columns: &[&str]) -> TableConfig {
    TableConfig::new(table).hide(texts(columns))
}

async fn start(entry: TableConfig) -> (Fixture, TestConsumer) {
    let fixture = Fixture::with(Options::new(Version::V15), TABLES).await;
    let mut consumer = fixture.start(configure([entry])).await;
    assert_eq!(consumer.take_ops(1).await, ["read 1"]);
    consumer.finish_snapshots().await;
    (fixture, consumer)
}

/// Does what `postrider reload` and `postrider init --approve` do.
async fn apply(consumer: &mut TestConsumer, entries: impl IntoIterator<Item = TableConfig>) {
    consumer.kill();
    consumer.source.set_tables(configure(entries).tables).unwrap();
    approve_all(&consumer.source).await;
}

/// Reads until `row` arrives. Only the same row without its new column may come first.
async fn take_until(consumer: &mut TestConsumer, row: Value) {
    loop {
        let after = consumer.take(1).await[0]["after"].take();
        if after == row {
            return;
        }
        assert_eq!(after, json!({"id": 1}));
    }
}

#[tokio::test]
async fn a_column_that_replaces_a_hidden_one_is_reported_until_it_is_approved() {
    let pattern = hide("public.*", &["password", "ssn"]);
    let (fixture, mut consumer) = start(pattern.clone()).await;
    fixture.sql.run("ALTER TABLE client DROP ssn, ADD city text").await;
    fixture.sql.run("UPDATE client SET city = 'Oslo'").await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1}));
    let attention = consumer.list_attention().await.concat();
    assert!(attention.contains("approved the columns [\"city\"]"), "{attention}");

    apply(&mut consumer, [pattern]).await;
    take_until(&mut consumer, json!({"id": 1, "city": "Oslo"})).await;
    consumer.finish_snapshots().await;
    assert_eq!(consumer.list_attention().await, [""; 0]);
}

#[tokio::test]
async fn a_renamed_hidden_column_is_not_reported_as_a_public_one() {
    let (fixture, mut consumer) = start(hide("public.*", &["password", "ssn"])).await;
    fixture.sql.run("ALTER TABLE client RENAME ssn TO tax; UPDATE client SET id = id").await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1}));
    consumer.finish_snapshots().await;
    assert_eq!(consumer.list_attention().await, [""; 0]);
}

#[tokio::test]
async fn a_new_column_with_the_former_name_of_a_hidden_one_is_sent_once_it_is_approved() {
    let (fixture, mut consumer) = start(hide("public.client", &["ssn"])).await;
    fixture.sql.run("ALTER TABLE client RENAME ssn TO tax; ALTER TABLE client ADD ssn text").await;
    apply(&mut consumer, [hide("public.client", &["tax"])]).await;
    fixture.sql.run("UPDATE client SET ssn = 'public'").await;
    while consumer.replica["1"] != json!({"id": 1, "ssn": "public"}) {
        assert!(!consumer.take(1).await[0].to_string().contains("secret"));
    }
    consumer.finish_snapshots().await;
    assert_eq!(consumer.list_attention().await, [""; 0]);
}
