//! Tables that the entries match and that are not captured.
//!
//! Invariant: no relay publishes a table by itself here.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;

use crate::support::*;

async fn list_uncaptured(consumer: &TestConsumer) -> Vec<String> {
    let tables = consumer.source.report().await.unwrap().uncaptured_tables;
    let describe =
        |one: UncapturedTable| format!("{} {:?} {}", one.table, one.kind, one.is_required);
    tables.into_iter().map(describe).collect()
}

#[tokio::test]
async fn each_table_is_named_and_only_an_expected_one_is_required() {
    let tables = "CREATE TABLE exact (id int PRIMARY KEY); CREATE TABLE gone (id int PRIMARY KEY);
        CREATE TABLE log (id int)";
    let fixture = Fixture::with(Options::new(Version::V15), tables).await;
    fixture.publish_inserts("public.log").await;
    let config = configure(["public.exact", "public.gone", "public.*"].map(TableConfig::new));
    let source = fixture.open(config.capture_new_tables(false)).await;
    source.prepare().await.unwrap();
    let consumer = TestConsumer::new(source).await;
    assert_eq!(list_uncaptured(&consumer).await, [""; 0]);
    let migration = "DROP TABLE exact, gone; CREATE TABLE exact (id int PRIMARY KEY);
        CREATE TABLE new (id int PRIMARY KEY); CREATE UNLOGGED TABLE cache (id int);
        ALTER TABLE log ADD PRIMARY KEY (id)";
    fixture.sql.run(migration).await;
    let expected = [
        "public.cache Unsupported false",
        "public.exact Unpublished true",
        "public.gone Missing false",
        "public.log Partial false",
        "public.new Unpublished false",
    ];
    assert_eq!(list_uncaptured(&consumer).await, expected);
    let attention = consumer.list_attention().await.concat();
    let named = ["cache", "exact", "gone", "log", "new"].map(|name| format!("\"public.{name}\""));
    assert_eq!(named.map(|name| attention.contains(&name)), [false, true, true, true, true]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_name_that_was_captured_is_required_until_it_is_captured_again() {
    let table = "CREATE TABLE item (id int PRIMARY KEY);";
    let fixture = Fixture::with(Options::new(Version::V15), &[ITEMS, table].concat()).await;
    let config = configure([TableConfig::new("public.*")]).capture_new_tables(false);
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("DROP TABLE item").await;
    let former = "SELECT count(*) FROM postrider.change_state
        WHERE json_array_length(state -> 'former_names') > 0";
    while fixture.sql.read(former).await == "0" {
        consumer.step().await.unwrap();
    }
    assert_eq!(list_uncaptured(&consumer).await, [""; 0]);
    consumer.kill();
    let writes = "INSERT INTO item VALUES (1); INSERT INTO items VALUES (2)";
    fixture.sql.run(&[table, writes].concat()).await;
    assert_eq!(consumer.take_ops(1).await, ["insert 2"]);
    assert_eq!(list_uncaptured(&consumer).await, ["public.item Unpublished true"]);
    consumer.source.prepare().await.unwrap();
    assert_eq!(list_uncaptured(&consumer).await, [""; 0]);
    assert_eq!(consumer.take_ops(2).await, ["truncate", "read 1"]);
    assert_eq!(fixture.sql.read(former).await, "0");
}

#[tokio::test]
async fn a_table_without_an_identity_is_refused_or_a_problem_unless_only_inserts_are_wanted() {
    let fixture = Fixture::new("CREATE TABLE items (id int NOT NULL UNIQUE)").await;
    let all = fixture.open(configure([items()])).await;
    let refusal = all.prepare().await.unwrap_err().chain();
    let cure = "ALTER TABLE \"public\".\"items\" REPLICA IDENTITY USING INDEX \"items_id_key\"";
    assert!(refusal.contains(cure), "{refusal}");
    let inserts = fixture.start(configure([only_inserts("public.items")])).await;
    assert_eq!(inserts.list_attention().await, [""; 0]);

    fixture.sql.run(cure).await;
    all.prepare().await.unwrap();
    let list_problems = async || all.advice(&all.report().await.unwrap()).await.unwrap().attention;
    assert!(list_problems().await.is_empty());
    fixture.sql.run("ALTER TABLE items REPLICA IDENTITY DEFAULT").await;
    all.prepare().await.unwrap();
    fixture.sql.run("DELETE FROM items").await;
    assert!(list_problems().await[0].contains("updates and deletes are not sent"));
}
