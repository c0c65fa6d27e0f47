//! An approval ends when the file, a rename or a restore makes it mean something else.

use super::*;

/// Makes every record look like one from a dump of another database.
const RESTORE: &str = "UPDATE postrider.change_setup
    SET state = jsonb_set(state::jsonb, '{place}', '\"other\"')::json WHERE relation <> 0";

async fn start(tables: &str, config: ChangesConfig) -> (Fixture, TestConsumer) {
    let fixture = Fixture::new(tables).await;
    let mut consumer = fixture.start(config).await;
    consumer.take(1).await;
    consumer.finish_snapshots().await;
    (fixture, consumer)
}

/// Reads until the row with this `id` has come. No event may have the `private` text.
async fn expect_no_leak(consumer: &mut TestConsumer, id: &str, private: &str) {
    while !consumer.replica.contains_key(id) {
        consumer.step().await.unwrap();
    }
    for event in consumer.entries.drain(..).map(|entry| parse(&entry)) {
        assert!(!event.to_string().contains(private), "{event}");
    }
}

#[tokio::test]
async fn a_column_that_a_reload_has_hidden_is_not_sent_by_an_older_file() {
    let (fixture, mut consumer) = start(PERSON, configure_hiding()).await;
    consumer.kill();
    let stricter = TableConfig::new("public.*").hide(texts(&["password", "name"]));
    consumer.source.replace_tables(configure([stricter]).tables).await.unwrap();
    consumer.source.replace_tables(configure_hiding().tables).await.unwrap();
    consumer.source.prepare().await.unwrap();
    fixture.sql.run("INSERT INTO person VALUES (2, 'Ada')").await;
    expect_no_leak(&mut consumer, "2", "Ada").await;
    assert!(consumer.list_attention().await.concat().contains("[\"name\"]"));
}

#[tokio::test]
async fn a_renamed_table_is_sent_only_while_it_keeps_its_hash() {
    let entries = |table: &str| {
        configure([TableConfig::new(table).hash(texts(&["name"])), TableConfig::new("public.*")])
    };
    let (fixture, mut consumer) = start(PERSON, entries("public.person").hash_secret("k")).await;
    consumer.kill();
    let swap = "ALTER TABLE person RENAME TO old; CREATE TABLE person (LIKE old INCLUDING ALL);
        CREATE TABLE next (LIKE old INCLUDING ALL); INSERT INTO old VALUES (2, 'Ada')";
    fixture.sql.run(swap).await;
    consumer.source.prepare().await.unwrap();
    expect_no_leak(&mut consumer, "2", "Ada").await;

    consumer.kill();
    consumer.source.replace_tables(entries("public.next").tables).await.unwrap();
    consumer.source.prepare().await.unwrap();
    fixture.sql.run("INSERT INTO old VALUES (3, 'Ada'); INSERT INTO next VALUES (4, 'Ada')").await;
    expect_no_leak(&mut consumer, "4", "Ada").await;
    assert!(consumer.list_attention().await.concat().contains("--approve public.old"));
}

#[tokio::test]
async fn after_a_restore_no_column_gets_an_approval_by_its_name() {
    let tables = format!("{PERSON}; ALTER TABLE person ADD note text");
    let replace = "ALTER TABLE person DROP note, ADD note text DEFAULT 'PRIVATE';
        INSERT INTO person VALUES (2)";
    for is_replaced_first in [true, false] {
        let (fixture, mut consumer) = start(&tables, configure_hiding()).await;
        if is_replaced_first {
            fixture.sql.run(replace).await;
            expect_no_leak(&mut consumer, "2", "PRIVATE").await;
        }
        consumer.kill();
        fixture.sql.run(&format!("{RESTORE}; INSERT INTO person VALUES (3, 'Bob')")).await;
        expect_no_leak(&mut consumer, "3", "PRIVATE").await;
        assert_eq!(consumer.replica["3"]["name"], "Bob");
        if !is_replaced_first {
            fixture.sql.run(replace).await;
            expect_no_leak(&mut consumer, "2", "PRIVATE").await;
        }
    }
}

#[tokio::test]
async fn a_relay_starts_with_init_after_a_hidden_column_was_dropped() {
    let config = configure([TableConfig::new("public.person").hide(texts(&["password"]))]);
    let (fixture, mut consumer) = start(PERSON, config).await;
    consumer.kill();
    fixture.sql.run("ALTER TABLE person DROP password; INSERT INTO person VALUES (2)").await;
    consumer.source.prepare_unattended().await.unwrap();
    assert_eq!(consumer.take_ops(1).await, ["insert 2"]);
}
