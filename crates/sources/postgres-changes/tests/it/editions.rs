//! A source keeps the tables, topics, keys and hashes of the edition that it started with.

use postrider_core::{Checkpoints, Leases, Secret};
use postrider_source_postgres_changes::*;

use crate::support::{Fixture, TestConsumer, configure, parse, texts};

/// The first stored format has no edition, and no `lists` in a table's state.
const TO_FIRST_FORMAT: &str = "DELETE FROM postrider.change_setup;
    UPDATE postrider.change_state SET state = (state::jsonb - 'lists')::json";
const PUBLISHED: &str = "SELECT string_agg(prrelid::regclass::text, ' '
    ORDER BY prrelid::regclass::text COLLATE \"C\") FROM pg_publication_rel";
const TWINS: &str = r#"CREATE TABLE "订单" (id int PRIMARY KEY);
    CREATE TABLE "客户" (id int PRIMARY KEY);"#;

/// Starts a sink under the first edition, and leaves its state in the first format.
async fn start_in_first_format(fixture: &Fixture, config: ChangesConfig) -> TestConsumer {
    let mut consumer = fixture.start(config.edition(1)).await;
    consumer.finish_snapshots().await;
    consumer.entries.clear();
    consumer.kill();
    fixture.sql.wait_until("SELECT NOT bool_or(active) FROM pg_replication_slots").await;
    fixture.sql.run(TO_FIRST_FORMAT).await;
    consumer
}

/// Runs `init` with these settings, and restarts the sink.
async fn upgrade(fixture: &Fixture, consumer: &mut TestConsumer, config: ChangesConfig) {
    consumer.kill();
    consumer.source = fixture.open(config).await;
    consumer.source.prepare().await.unwrap();
}

/// Returns the topic and the key of the next event.
async fn take_address(consumer: &mut TestConsumer) -> String {
    let entry = consumer.take_entries(1).await.remove(0);
    let event = entry.event().unwrap();
    format!("{} {}", event.topic(), event.key())
}

#[tokio::test]
async fn a_child_stays_unsent_and_is_named_until_the_owner_opts_in() {
    let fixture = Fixture::new(
        "CREATE TABLE person (id int PRIMARY KEY); CREATE SCHEMA hr;
        CREATE TABLE hr.staff (salary int, PRIMARY KEY (id)) INHERITS (person);
        INSERT INTO hr.staff VALUES (100, 250000)",
    )
    .await;
    let config = || configure([TableConfig::new("public.person")]);
    let mut consumer = start_in_first_format(&fixture, config()).await;
    for id in 1..3 {
        upgrade(&fixture, &mut consumer, config()).await;
        fixture.sql.run(&format!("INSERT INTO person VALUES ({id})")).await;
        assert_eq!(consumer.take_ops(1).await, [format!("insert {id}")]);
        assert_eq!(fixture.sql.read(PUBLISHED).await, "person");
    }
    let report = consumer.source.report().await.unwrap();
    assert!(report.uncaptured_tables[0].problem.contains("hr.staff"));
    upgrade(&fixture, &mut consumer, config().edition(2)).await;
    assert_eq!(consumer.take_ops(1).await, ["read 100"]);
    upgrade(&fixture, &mut consumer, config()).await;
    assert_eq!(fixture.sql.read(PUBLISHED).await, "hr.staff person", "the choice is stored");
}

#[tokio::test]
async fn topics_and_keys_stay_even_without_init_and_for_tables_that_had_no_row() {
    let tables = r#"CREATE TABLE "Order Lines" (a int, b int, PRIMARY KEY (b, a));
        CREATE TABLE price (sku text NOT NULL UNIQUE); ALTER TABLE price REPLICA IDENTITY FULL;
        INSERT INTO price VALUES ('old');"#;
    let fixture = Fixture::new(&[TWINS, tables].concat()).await;
    let config = || configure([TableConfig::new("public.*")]).envelope(Envelope::Debezium);
    let mut consumer = start_in_first_format(&fixture, config()).await;
    for id in 1..3 {
        consumer.kill();
        consumer.source = fixture.open(config()).await;
        let inserts = format!(
            r#"INSERT INTO "Order Lines" VALUES ({id}, 9); INSERT INTO "订单" VALUES ({id});
            INSERT INTO "客户" VALUES ({id}); INSERT INTO price VALUES ('{id}')"#
        );
        fixture.sql.run(&inserts).await;
        let expected = [
            format!(r#"public.Order Lines {{"a":{id},"b":9}}"#),
            format!(r#"public.订单 {{"id":{id}}}"#),
            format!(r#"public.客户 {{"id":{id}}}"#),
        ];
        for address in expected {
            assert_eq!(take_address(&mut consumer).await, address);
        }
        let keyless = take_address(&mut consumer).await;
        assert!(keyless.starts_with("public.price") && !keyless.contains("sku"), "{keyless}");
        consumer.finish_snapshots().await;
        assert!(consumer.entries.is_empty(), "no row is sent again");
    }
}

#[tokio::test]
async fn a_secret_keeps_its_first_reading_until_it_is_replaced() {
    let fixture = Fixture::new(
        "CREATE TABLE customer (id int PRIMARY KEY, mail text);
        INSERT INTO customer VALUES (1, 'a')",
    )
    .await;
    let entry = TableConfig::new("public.customer").hash(texts(&["mail"]));
    let config = |secret: Secret| configure([entry.clone()]).hash_secret(secret);
    let mut consumer = start_in_first_format(&fixture, config("\u{feff}key".into())).await;
    let first = consumer.replica["1"]["mail"].clone();
    for (verbatim, is_kept) in [("\u{feff}key", true), ("${KEY}", false)] {
        upgrade(&fixture, &mut consumer, config(Secret::new("key").with_verbatim(verbatim))).await;
        fixture.sql.run("UPDATE customer SET mail = 'a'").await;
        let event = parse(&consumer.take_entries(1).await[0]);
        assert_eq!(event["after"]["mail"] == first, is_kept, "{verbatim}");
    }
}

#[tokio::test]
async fn init_moves_a_filter_to_the_relay_in_the_first_edition_too() {
    let fixture = Fixture::new("CREATE TABLE orders (id int PRIMARY KEY)").await;
    let config = || configure([TableConfig::new("public.orders").filter("id < 100")]);
    let mut consumer = start_in_first_format(&fixture, config()).await;
    fixture.restrict("orders WHERE (id < 100)").await;
    upgrade(&fixture, &mut consumer, config()).await;
    assert_eq!(fixture.sql.read("SELECT count(prqual) FROM pg_publication_rel").await, "0");
    fixture.sql.run("INSERT INTO orders VALUES (100), (1)").await;
    assert_eq!(consumer.take(1).await[0]["key"]["id"], 1);
}

#[tokio::test]
async fn the_edition_outlasts_the_removal_of_the_last_sink() {
    let fixture = Fixture::new(TWINS).await;
    let config = || configure([TableConfig::new("public.*")]).envelope(Envelope::Debezium);
    let consumer = start_in_first_format(&fixture, config()).await;
    consumer.source.store().release(&consumer.lease).await.unwrap();
    let source = fixture.open(config()).await;
    assert!(source.remove_consumer(&consumer.name, None).await.unwrap());
    source.prepare().await.expect("the topics differ in edition 1");
}

#[tokio::test]
async fn sinks_of_two_editions_need_the_setting() {
    let fixture = Fixture::new("CREATE TABLE orders (id int PRIMARY KEY)").await;
    let config = || configure([TableConfig::new("public.orders")]);
    start_in_first_format(&fixture, config()).await;
    let later = "INSERT INTO postrider.change_state SELECT outbox, 'later', relation,
        (state::jsonb || '{\"lists\": null}')::json
        FROM postrider.change_state WHERE relation <> 0";
    fixture.sql.run(later).await;
    let error = fixture.open(config()).await.prepare().await.unwrap_err().chain();
    assert!(error.contains("set edition = 1"), "{error}");
    fixture.open(config().edition(1)).await.prepare().await.unwrap();
}

#[tokio::test]
async fn two_tables_never_get_one_topic_by_accident() {
    let fixture = Fixture::new(TWINS).await;
    let all = TableConfig::new("public.*");
    let config = |entries: Vec<_>| configure(entries).envelope(Envelope::Debezium);
    let error = fixture.open(config(vec![all.clone()])).await.prepare().await.unwrap_err().chain();
    assert!(["订单", "客户", "`topic`"].iter().all(|part| error.contains(part)), "{error}");

    let entries = vec![TableConfig::new("public.客户").topic("customers"), all.clone()];
    fixture.sql.run("CREATE TABLE other (id int PRIMARY KEY)").await;
    let mut consumer = fixture.start(config(entries.clone())).await;
    consumer.finish_snapshots().await;
    fixture.sql.run(r#"ALTER TABLE other RENAME TO "库存"; INSERT INTO "库存" VALUES (1)"#).await;
    let error = consumer.find_error().await.chain();
    assert!(error.contains("would share the topic") && consumer.entries.is_empty(), "{error}");

    let own = vec![TableConfig::new("public.库存").topic("stock")];
    upgrade(&fixture, &mut consumer, config([own, entries].concat())).await;
    assert_eq!(take_address(&mut consumer).await, r#"stock {"id":1}"#);
    fixture.open(config(vec![all.topic("shared")])).await.prepare().await.expect("on purpose");
}

const SERIAL: &str = "CREATE TABLE t (id serial, tag text, PRIMARY KEY (id, tag));
    INSERT INTO t VALUES (1, '😀')";

fn configure_with_schemas() -> ChangesConfig {
    configure([TableConfig::new("public.t")]).envelope(Envelope::DebeziumSchemas)
}

#[tokio::test]
async fn a_key_gets_debeziums_default_and_escapes_only_when_the_owner_opts_in() {
    let fixture = Fixture::new(SERIAL).await;
    let mut consumer = fixture.start(configure_with_schemas().edition(2)).await;
    consumer.finish_snapshots().await;
    let old = take_address(&mut consumer).await;
    assert!(!old.contains(r#""default":"#) && old.contains('😀'), "{old}");
    // A source of edition 2 may have no stored edition.
    fixture.sql.run("DELETE FROM postrider.change_setup WHERE kind = 'edition'").await;
    upgrade(&fixture, &mut consumer, configure_with_schemas()).await;
    fixture.sql.run("UPDATE t SET id = 1").await;
    assert_eq!(take_address(&mut consumer).await, old);
    upgrade(&fixture, &mut consumer, configure_with_schemas().edition(3)).await;
    fixture.sql.run("UPDATE t SET id = 1").await;
    let new = old.replace(r#""field":"id""#, r#""default":0,"field":"id""#);
    assert_eq!(take_address(&mut consumer).await, new.replace('😀', r"\uD83D\uDE00"));
}

#[tokio::test]
async fn a_key_keeps_the_defaults_that_it_was_first_sent_with() {
    let fixture = Fixture::new(SERIAL).await;
    let mut consumer = fixture.start(configure_with_schemas()).await;
    consumer.finish_snapshots().await;
    let first = take_address(&mut consumer).await;
    assert!(first.contains(r#""optional":false,"default":0,"field":"id""#), "{first}");
    consumer.kill();
    fixture.sql.run("ALTER TABLE t ALTER id DROP DEFAULT, ALTER tag SET DEFAULT 'a'").await;
    fixture.sql.run("UPDATE t SET id = 1").await;
    assert_eq!(take_address(&mut consumer).await, first);
}
