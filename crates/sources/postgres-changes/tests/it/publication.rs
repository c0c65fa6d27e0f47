//! What `init` publishes, and tables that are added and removed while a consumer reads.
//!
//! Invariant: after each plan, the application can still update and delete.

use postrider_source_postgres_changes::*;
use postrider_store_postgres::PostgresConfig;

use crate::support::*;

#[tokio::test]
async fn a_table_without_a_key_keeps_its_updates_and_gets_advice() {
    let fixture = Fixture::new("CREATE TABLE log (n int); INSERT INTO log VALUES (0)").await;
    // Otherwise the reader would soon publish the table again by itself, which ends the advice.
    let config = configure([TableConfig::new("public.*")]).capture_new_tables(false);
    let plan = plan_tables(&PostgresConfig::new(fixture.database.url()), &config).await.unwrap();
    assert!(plan.skipped[0].contains(r#"ALTER TABLE "public"."log" REPLICA IDENTITY FULL"#));
    assert_eq!(fixture.sql.read("SELECT count(*) FROM pg_publication").await, "0");
    fixture.publish_inserts("public.log").await;
    let mut consumer = fixture.start(config).await;
    assert_eq!(consumer.take(1).await[0]["after"]["n"], 0);
    fixture.sql.run("UPDATE log SET n = 1; DELETE FROM log; INSERT INTO log VALUES (2)").await;
    let entry = consumer.take_entries(1).await.remove(0);
    assert_eq!(
        (entry.key().unwrap().as_str(), &parse(&entry)["after"]["n"]),
        ("public.log", &2.into())
    );
    fixture.sql.run("ALTER TABLE log REPLICA IDENTITY FULL").await;
    assert!(consumer.list_attention().await[0].contains("run postrider init"));
    consumer.source.prepare().await.unwrap();
    // The copy has missed the update and the delete.
    assert_eq!(consumer.take_ops(2).await, ["truncate", "read"]);
    fixture.sql.run("UPDATE log SET n = 3").await;
    assert_eq!(consumer.take(1).await[0]["before"]["n"], 2);
}

#[tokio::test]
async fn settings_that_would_break_the_application_or_miss_changes_are_refused() {
    let others = "CREATE TABLE log (n int); CREATE UNLOGGED TABLE cache (id int PRIMARY KEY);
        CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY LIST (id);
        CREATE TABLE part PARTITION OF parts DEFAULT; ALTER TABLE parts REPLICA IDENTITY FULL;
        CREATE TABLE virtual (id int PRIMARY KEY, v int GENERATED ALWAYS AS (id) VIRTUAL);
        CREATE TABLE keyed (id int NOT NULL UNIQUE) PARTITION BY LIST (id);
        CREATE TABLE unkeyed PARTITION OF keyed DEFAULT;
        ALTER TABLE keyed REPLICA IDENTITY USING INDEX keyed_id_key;
        ALTER TABLE virtual REPLICA IDENTITY FULL; CREATE PUBLICATION theirs";
    let fixture = Fixture::new(&[ITEMS, others].concat()).await;
    let table = |name: &str| configure([TableConfig::new(name)]);
    for (config, words) in [
        (configure([items().filter("n > 0")]), "replica identity"),
        (configure([items().filter("size > 0")]), "\"size\" does not exist"),
        (configure([items().hide(texts(&["id"]))]), "part of the table's key"),
        (configure([items().hide(texts(&["bog"]))]), "has no column"),
        (configure([items()]).publication("theirs"), "was not created for this source"),
        (
            configure([TableConfig::new("public.log").operations(texts(&["delete"]))]),
            "replica identity",
        ),
        (table("public.itms"), "there is no table"),
        (table("postrider.checkpoint"), "there is no table"),
        (table("public.cache"), "SET LOGGED"),
        (table("public.parts"), r#"ALTER TABLE "public"."part" REPLICA IDENTITY FULL"#),
        (table("public.keyed"), r#""unkeyed" REPLICA IDENTITY USING INDEX "unkeyed_id_key""#),
        (table("public.virtual"), "generated column"),
    ] {
        let error = fixture.open(config).await.prepare().await.unwrap_err().chain();
        assert!(error.contains(words), "{words}: {error}");
        assert_eq!(fixture.sql.read("SELECT count(*) FROM pg_publication").await, "1");
    }
    fixture.sql.run("ALTER TABLE unkeyed REPLICA IDENTITY USING INDEX unkeyed_id_key").await;
    fixture.open(table("public.keyed")).await.prepare().await.unwrap();
    fixture.sql.run("INSERT INTO keyed VALUES (1); DELETE FROM keyed").await;
}

#[tokio::test]
async fn an_added_table_waits_for_the_writers_that_its_publication_missed() {
    let more = "CREATE TABLE more (id int PRIMARY KEY); INSERT INTO items VALUES (1)";
    let fixture = Fixture::new(&[ITEMS, more].concat()).await;
    let items = || items().filter("id > 0").hide(texts(&["big"]));
    let mut consumer = fixture.start(configure([items()])).await;
    assert_eq!(consumer.take_ops(1).await, ["read 1"]);
    let writer = connect(&fixture.database.url()).await;
    writer.run("BEGIN; INSERT INTO more VALUES (2)").await;
    consumer
        .source
        .set_tables(TableConfigs(vec![items(), TableConfig::new("public.more")]))
        .unwrap();
    consumer.source.prepare().await.unwrap();
    while !consumer.list_attention().await.iter().any(|text| text.contains("still open")) {
        consumer.step().await.unwrap();
    }
    writer.run("COMMIT").await;
    assert_eq!(consumer.take_ops(1).await, ["read 2"], "and the first table is not read again");
    consumer.source.set_tables(TableConfigs(vec![items()])).unwrap();
    consumer.source.prepare().await.unwrap();
    fixture.sql.run("INSERT INTO more VALUES (3); INSERT INTO items VALUES (4)").await;
    assert_eq!(consumer.take_ops(1).await, ["insert 4"]);
}

#[tokio::test]
async fn a_publication_that_left_changes_out_is_reported_and_followed_by_a_snapshot() {
    let fixture = Fixture::new(ITEMS).await;
    let mut consumer = fixture.start(configure([items()])).await;
    consumer.finish_snapshots().await;
    let sql =
        "ALTER PUBLICATION postrider_outbox SET (publish = 'delete'); INSERT INTO items VALUES (1)";
    fixture.sql.run(sql).await;
    assert!(consumer.find_error().await.chain().contains("has different options"));
    consumer.source.prepare().await.unwrap();
    consumer.kill();
    assert_eq!(consumer.take_ops(1).await, ["read 1"]);
}
