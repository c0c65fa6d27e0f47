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
async fn a_new_sink_filters_on_the_approved_column_after_its_rename() {
    let (fixture, mut consumer) = start(TABLES, configure_filtering()).await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE person RENAME shown TO is_public").await;
    consumer.name = ConsumerName::new("second").unwrap();
    consumer.replica.clear();
    expect_no_leak(&mut consumer, "3", "PRIVATE").await;
}

#[tokio::test]
async fn a_table_whose_filter_column_gives_its_name_to_another_waits_until_it_is_approved() {
    let note = "CREATE TABLE note (id int PRIMARY KEY)";
    let mut config = configure_filtering();
    config.tables.0.push(TableConfig::new("public.note"));
    for sink in ["copy", "second"] {
        let (fixture, mut consumer) = start(&format!("{TABLES}; {note}"), config.clone()).await;
        consumer.kill();
        consumer.name = ConsumerName::new(sink).unwrap();
        // Row 2 is private by the old column only, and row 4 by the new one only.
        let migration = "ALTER TABLE person ADD new bool DEFAULT true;
            ALTER TABLE person RENAME shown TO old; ALTER TABLE person RENAME new TO shown;
            INSERT INTO person VALUES (4, 'PRIVATE', true, false)";
        fixture.sql.run(migration).await;
        consumer.source.prepare().await.unwrap();
        fixture.sql.run("INSERT INTO note VALUES (7)").await;
        expect_no_leak(&mut consumer, "7", "PRIVATE").await;
        assert!(consumer.list_attention().await.concat().contains("--approve public.person"));

        let fill = "UPDATE person SET shown = false WHERE id = 2;
            INSERT INTO person VALUES (5, 'Cy', false, true)";
        fixture.sql.run(fill).await;
        approve_all(&consumer.source).await;
        expect_no_leak(&mut consumer, "5", "PRIVATE").await;
        let rows = "INSERT INTO person VALUES (6, 'PRIVATE', true, false), (8, 'Di', false, true)";
        fixture.sql.run(rows).await;
        expect_no_leak(&mut consumer, "8", "PRIVATE").await;
    }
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

const DOCUMENTS: &str = "CREATE TABLE doc (id int PRIMARY KEY, private bool, body text);
    ALTER TABLE doc REPLICA IDENTITY FULL;
    INSERT INTO doc VALUES (1, false, 'open'), (2, true, 'PRIVATE')";

#[tokio::test]
async fn a_filter_that_moves_to_a_new_column_does_not_judge_the_changes_of_the_backfill() {
    let filter = |text| configure([TableConfig::new("public.doc").filter(text)]);
    for end in ["ALTER TABLE doc DROP private", "SELECT"] {
        let (fixture, mut consumer) = start(DOCUMENTS, filter("NOT private")).await;
        consumer.kill();
        fixture.sql.run("ALTER TABLE doc ADD visibility text NOT NULL DEFAULT 'public'").await;
        consumer.source.prepare().await.unwrap();
        fixture.sql.run("UPDATE doc SET visibility = 'private' WHERE private").await;
        fixture.sql.run(end).await;
        consumer.source.replace_tables(filter("visibility = 'public'").tables).await.unwrap();
        consumer.source.prepare().await.unwrap();
        fixture.sql.run("INSERT INTO doc (id, body) VALUES (3, 'open')").await;
        expect_no_leak(&mut consumer, "3", "PRIVATE").await;
        expect_no_leak(&mut consumer, "1", "PRIVATE").await;
    }
}

#[tokio::test]
async fn a_change_from_before_an_edit_of_the_filter_must_meet_both_and_is_not_lost() {
    let filter = |text| configure([TableConfig::new("public.doc").filter(text)]);
    let tables = format!("{DOCUMENTS}; ALTER TABLE doc ADD visibility text DEFAULT 'public'");
    for edits in [
        &["visibility = 'public'"][..],
        &["visibility <> 'private'"],
        &["coalesce(visibility = 'public', NOT private)"],
        &["NOT private AND visibility = 'public'", "visibility = 'public'"],
    ] {
        let (fixture, mut consumer) = start(&tables, filter("NOT private")).await;
        consumer.kill();
        fixture.sql.run("INSERT INTO doc VALUES (3, true, 'PRIVATE'), (4, false, 'open')").await;
        fixture.sql.run("UPDATE doc SET visibility = 'private' WHERE private").await;
        for edit in edits {
            consumer.source.replace_tables(filter(*edit).tables).await.unwrap();
        }
        // The application no longer fills the old column.
        fixture.sql.run("INSERT INTO doc (id, private, body) VALUES (5, true, 'open')").await;
        assert_eq!(consumer.take_ops(2).await, ["insert 4", "insert 5"], "{edits:?}");
        consumer.finish_snapshots().await;
        expect_no_leak(&mut consumer, "1", "PRIVATE").await;
    }
}

#[tokio::test]
async fn a_filter_that_gains_a_new_column_costs_no_change() {
    let filter = |text| configure([TableConfig::new("public.doc").filter(text)]);
    let (fixture, mut consumer) = start(DOCUMENTS, filter("NOT private")).await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE doc ADD rank int DEFAULT 1").await;
    fixture.sql.run("UPDATE doc SET body = 'edited'").await;
    consumer.source.replace_tables(filter("NOT private AND rank > 0").tables).await.unwrap();
    assert_eq!(consumer.take_ops(1).await, ["update 1"]);
}

#[tokio::test]
async fn a_pattern_does_not_send_the_filtered_rows_of_a_dropped_table() {
    let pattern = || TableConfig::new("public.*").hide(texts(&["password"]));
    let entry = TableConfig::new("public.doc").filter("NOT private");
    let tables = format!("{DOCUMENTS}; {PERSON}");
    let (fixture, mut consumer) = start(&tables, configure([entry, pattern()])).await;
    consumer.kill();
    fixture.sql.run("INSERT INTO doc VALUES (3, true, 'PRIVATE'); DROP TABLE doc").await;
    consumer.source = fixture.open(configure([pattern()])).await;
    consumer.source.prepare().await.unwrap();
    fixture.sql.run("INSERT INTO person VALUES (4)").await;
    expect_no_leak(&mut consumer, "4", "PRIVATE").await;
}
