//! A filter goes on using the columns with which its table was approved.

use postrider_core::ConsumerName;

use super::*;

const TABLES: &str = "CREATE TABLE person (id int PRIMARY KEY, name text, shown bool);
    ALTER TABLE person REPLICA IDENTITY FULL;
    INSERT INTO person VALUES (1, 'Ada', true), (2, 'PRIVATE', false), (3, 'Bob', true)";

fn configure_filtering() -> ChangesConfig {
    configure([TableConfig::new("public.person").filter("shown")])
}

#[tokio::test]
async fn a_new_sink_does_not_filter_on_a_column_that_has_taken_the_name() {
    let (fixture, mut consumer) = start(TABLES, configure_filtering()).await;
    consumer.kill();
    let migration = "ALTER TABLE person RENAME shown TO is_public;
        ALTER TABLE person ADD shown bool DEFAULT true";
    fixture.sql.run(migration).await;
    consumer.source.prepare().await.unwrap();
    consumer.name = ConsumerName::new("second").unwrap();
    consumer.replica.clear();
    expect_no_leak(&mut consumer, "3", "PRIVATE").await;
}

#[tokio::test]
async fn a_table_whose_filter_column_is_replaced_waits_until_it_is_approved() {
    let note = "CREATE TABLE note (id int PRIMARY KEY)";
    let mut config = configure_filtering();
    config.tables.0.push(TableConfig::new("public.note"));
    let (fixture, mut consumer) = start(&format!("{TABLES}; {note}"), config).await;
    fixture.sql.run("ALTER TABLE person DROP shown, ADD shown bool DEFAULT true").await;
    consumer.source.prepare().await.unwrap();
    fixture.sql.run("UPDATE person SET id = id; INSERT INTO note VALUES (7)").await;
    expect_no_leak(&mut consumer, "7", "PRIVATE").await;
    assert!(consumer.list_attention().await.concat().contains("--approve public.person"));

    consumer.kill();
    let fill = "UPDATE person SET id = id; UPDATE person SET shown = id <> 2";
    fixture.sql.run(&format!("{fill}; INSERT INTO person VALUES (4, 'Cy', true)")).await;
    approve_all(&consumer.source).await;
    expect_no_leak(&mut consumer, "4", "PRIVATE").await;
}
