//! Public columns that the relay may mistake for a hidden column under a new name.
//!
//! Invariant: such a column arrives with all its values, or the report names it.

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
async fn a_hidden_column_that_stays_on_the_server_hides_no_new_column() {
    let entry = hide("public.client", &["ssn"]).apply_on(ApplyOn::Server);
    let (fixture, mut consumer) = start(entry.clone()).await;
    fixture.sql.run("ALTER TABLE client ADD city text").await;
    apply(&mut consumer, [entry]).await;
    fixture.sql.run("UPDATE client SET city = 'Oslo'").await;
    take_until(&mut consumer, json!({"id": 1, "city": "Oslo"})).await;
    assert_eq!(consumer.list_attention().await, [""; 0]);
}

#[tokio::test]
async fn a_move_to_the_server_ends_no_suspicion_and_is_reported() {
    let entry = hide("public.client", &["ssn"]);
    let (fixture, mut consumer) = start(entry.clone()).await;
    consumer.kill();
    let migration = "ALTER TABLE client RENAME ssn TO city; UPDATE client SET id = id;
        ALTER TABLE client RENAME city TO ssn; ALTER TABLE client ADD city text";
    fixture.sql.run(migration).await;
    apply(&mut consumer, [entry.apply_on(ApplyOn::Server)]).await;
    let change = consumer.take(1).await.remove(0);
    assert_eq!((&change["op"], &change["after"]), (&json!("update"), &json!({"id": 1})));
    let attention = consumer.list_attention().await.concat();
    assert!(attention.contains("column \"city\" is not sent"), "{attention}");
}

#[tokio::test]
async fn a_column_that_the_publication_keeps_back_is_reported_until_an_entry_decides() {
    let pattern = hide("public.*", &["password", "ssn"]).apply_on(ApplyOn::Server);
    let (fixture, mut consumer) = start(pattern.clone()).await;
    assert_eq!(consumer.list_attention().await, [""; 0]);
    fixture.sql.run("ALTER TABLE client ADD city text DEFAULT 'Oslo'").await;
    apply(&mut consumer, [pattern.clone()]).await;
    let attention = consumer.list_attention().await.concat();
    assert!(attention.contains("keeps column \"city\" back"), "{attention}");

    let own = hide("public.client", &["ssn"]).apply_on(ApplyOn::Server);
    apply(&mut consumer, [own.columns(texts(&["id", "city"])), pattern]).await;
    take_until(&mut consumer, json!({"id": 1, "city": "Oslo"})).await;
    assert_eq!(consumer.list_attention().await, [""; 0]);
}

#[tokio::test]
async fn a_column_that_is_hidden_on_suspicion_is_reported_until_an_entry_decides() {
    for is_private in [false, true] {
        let pattern = hide("public.*", &["password", "ssn"]);
        let (fixture, mut consumer) = start(pattern.clone()).await;
        fixture.sql.run("ALTER TABLE client DROP ssn, ADD city text").await;
        apply(&mut consumer, [pattern.clone()]).await;
        fixture.sql.run("UPDATE client SET city = 'Oslo'").await;
        assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1}));
        consumer.finish_snapshots().await;
        let attention = consumer.list_attention().await.concat();
        assert!(attention.contains("column \"city\" is not sent"), "{attention}");
        assert!(attention.contains("copy the matching entry with its `hash`"), "{attention}");

        if is_private {
            apply(&mut consumer, [hide("public.*", &["password", "ssn", "city"])]).await;
        } else {
            let own = TableConfig::new("public.client").columns(texts(&["id", "city"]));
            apply(&mut consumer, [own, pattern]).await;
            take_until(&mut consumer, json!({"id": 1, "city": "Oslo"})).await;
        }
        assert_eq!(consumer.list_attention().await, [""; 0]);
    }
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
async fn a_new_column_with_the_former_name_of_a_hidden_one_is_sent_or_reported() {
    let on_server = |column| hide("public.client", &[column]).apply_on(ApplyOn::Server);
    let (fixture, mut consumer) = start(on_server("ssn")).await;
    fixture.sql.run("ALTER TABLE client RENAME ssn TO tax; ALTER TABLE client ADD ssn text").await;
    apply(&mut consumer, [on_server("tax")]).await;
    fixture.sql.run("UPDATE client SET ssn = 'public'").await;
    assert_eq!(consumer.take(1).await[0]["after"], json!({"id": 1}));
    consumer.finish_snapshots().await;
    let attention = consumer.list_attention().await.concat();
    assert!(attention.contains("column \"ssn\" is not sent"), "{attention}");

    apply(&mut consumer, [on_server("tax").columns(texts(&["id", "ssn"]))]).await;
    take_until(&mut consumer, json!({"id": 1, "ssn": "public"})).await;
    assert_eq!(consumer.list_attention().await, [""; 0]);
}
