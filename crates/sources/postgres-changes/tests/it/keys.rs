//! Which columns are a table's key, and what an old row shows.
//!
//! Invariant: a null in an event is SQL's NULL, and a copy by key ends with the table's rows.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use postrider_store_postgres::PostgresConfig;
use serde_json::{Value, json};

use crate::support::*;

async fn create(tables: &str) -> Fixture {
    Fixture::with(Options::new(Version::V15), tables).await
}

fn stream_only(rule: TableConfig) -> ChangesConfig {
    configure([rule]).snapshot(SnapshotMode::Never)
}

async fn plan(fixture: &Fixture, config: &ChangesConfig) -> Vec<PlannedTable> {
    plan_tables(&PostgresConfig::new(fixture.database.url()), config).await.unwrap().tables
}

async fn take_member(consumer: &mut TestConsumer, count: usize, name: &str) -> Value {
    consumer.take(count).await.iter().map(|event| event[name].clone()).collect()
}

/// Reads everything that has happened so far, and the snapshots that it causes.
async fn settle(fixture: &Fixture, consumer: &mut TestConsumer, id: i32) {
    fixture.sql.run(&format!("INSERT INTO items (id) VALUES ({id})")).await;
    while !consumer.replica.contains_key(&id.to_string()) {
        consumer.step().await.unwrap();
    }
    consumer.finish_snapshots().await;
}

/// Returns the statements of a remedy.
fn find_statements(text: &str) -> &str {
    let statements = &text[text.find("ALTER TABLE").expect(text)..];
    statements.split("; then").next().unwrap()
}

const PARTITIONED: &str = "CREATE TABLE items (id int PRIMARY KEY, a text, b text)
        PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF items FOR VALUES FROM (0) TO (10);";
/// Its columns have another order.
const HIGH: &str = "CREATE TABLE high (b text, a text, id int NOT NULL);
    ALTER TABLE items ATTACH PARTITION high FOR VALUES FROM (10) TO (20);";
const FULL: &str =
    "ALTER TABLE items REPLICA IDENTITY FULL; ALTER TABLE low REPLICA IDENTITY FULL;";

#[tokio::test]
async fn an_old_row_has_what_its_partition_logged_at_the_time() {
    let fixture = create(&[PARTITIONED, FULL].concat()).await;
    let deletes = items().operations(texts(&["delete"]));
    let mut consumer = fixture.start(stream_only(deletes)).await;
    consumer.kill();
    fixture.sql.run(HIGH).await;
    for sql in [
        "INSERT INTO items SELECT unnest(ARRAY[1, 2, 3, 11, 12, 13]), 'x'",
        "DELETE FROM items WHERE id = 11; DELETE FROM items WHERE id = 1",
        "ALTER TABLE high REPLICA IDENTITY FULL; DELETE FROM items WHERE id = 12",
        "ALTER TABLE items REPLICA IDENTITY DEFAULT; DELETE FROM items WHERE id = 2",
        "ALTER TABLE low REPLICA IDENTITY DEFAULT; DELETE FROM items WHERE id = 3",
        "DELETE FROM items WHERE id = 13",
    ] {
        fixture.sql.run(sql).await;
    }
    let full = |id: i32| json!({"id": id, "a": "x", "b": null});
    let wanted = json!([{"id": 11}, full(1), full(12), full(2), {"id": 3}, full(13)]);
    assert_eq!(take_member(&mut consumer, 6, "before").await, wanted);
}

#[tokio::test]
async fn a_unique_index_keys_the_snapshot_and_tombstones_and_stays_the_key() {
    let setup = "CREATE TABLE items (code text NOT NULL UNIQUE, a int NOT NULL);
        ALTER TABLE items REPLICA IDENTITY FULL; INSERT INTO items VALUES ('x', 1)";
    let fixture = create(setup).await;
    let mut consumer = fixture.start(configure([items()]).envelope(Envelope::Debezium)).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("CREATE UNIQUE INDEX a_first ON items (a); UPDATE items SET a = 2").await;
    fixture.sql.run("DELETE FROM items").await;
    let entries = consumer.take_entries(4).await;
    assert!(entries.iter().all(|entry| entry.key().unwrap().as_str() == r#"{"code":"x"}"#));
    assert_eq!(
        Vec::from_iter(entries[..3].iter().map(|one| parse(one)["op"].take())),
        ["r", "u", "d"]
    );
    assert!(entries[3].payload().is_empty());
}

#[tokio::test]
async fn each_envelope_picks_its_key_and_none_picks_a_hidden_one() {
    let setup = "CREATE TABLE a_two (x int NOT NULL, y int NOT NULL);
        CREATE UNIQUE INDEX older ON a_two (x); CREATE UNIQUE INDEX newer ON a_two (y);
        CREATE TABLE b_nullable (x int UNIQUE);
        CREATE TABLE c_equal_nulls (x int UNIQUE NULLS NOT DISTINCT);
        CREATE TABLE d_unfit (x int NOT NULL); CREATE UNIQUE INDEX ON d_unfit (x) WHERE x > 0;
        CREATE UNIQUE INDEX ON d_unfit (x, abs(x));
        CREATE TABLE e_hidden (secret int NOT NULL UNIQUE, x int NOT NULL);
        CREATE TABLE f_unlisted (secret int PRIMARY KEY DEFERRABLE, x int NOT NULL UNIQUE);
        CREATE TABLE g_wide (id int PRIMARY KEY, x int NOT NULL);
        CREATE UNIQUE INDEX wide ON g_wide (id, x);
        ALTER TABLE g_wide REPLICA IDENTITY USING INDEX wide;
        CREATE TABLE h_other (id int PRIMARY KEY, x int NOT NULL UNIQUE);
        ALTER TABLE h_other REPLICA IDENTITY USING INDEX h_other_x_key";
    let fixture = create(setup).await;
    let config = configure([
        only_inserts("public.e_hidden").hide(texts(&["secret"])),
        only_inserts("public.f_unlisted").columns(texts(&["x"])),
        TableConfig::new("public.g_wide"),
        TableConfig::new("public.h_other"),
        only_inserts("public.*"),
    ]);
    for (envelope, wanted) in [
        (Envelope::Native, ["x", "", "x", "", "", "x", "id x", "x"]),
        (Envelope::Debezium, ["y", "x", "x", "", "", "x", "id", "x"]),
    ] {
        let tables = plan(&fixture, &config.clone().envelope(envelope)).await;
        assert_eq!(Vec::from_iter(tables.iter().map(|table| table.key.join(" "))), wanted);
        let is_shared = tables[1].notes.iter().any(|note| note.contains("rows can share the key"));
        assert_eq!(is_shared, envelope == Envelope::Debezium);
    }
}

#[tokio::test]
async fn the_advised_statements_give_each_partition_its_identity() {
    let setup = r#"CREATE SCHEMA "S"; CREATE TABLE items (id int NOT NULL) PARTITION BY LIST (id);
        CREATE TABLE middle PARTITION OF items DEFAULT PARTITION BY LIST (id);
        CREATE TABLE "S"."a ""b" PARTITION OF middle DEFAULT;
        CREATE UNIQUE INDEX "By Id" ON items (id); INSERT INTO items VALUES (1)"#;
    let fixture = create(setup).await;
    let note = fixture.open(configure([items()])).await.prepare().await.unwrap_err().chain();
    assert!(note.contains(r#""public"."items" REPLICA IDENTITY USING INDEX "By Id""#), "{note}");
    fixture.sql.run(find_statements(&note)).await;
    let mut consumer = fixture.start(stream_only(items())).await;
    fixture.sql.run("DELETE FROM items").await;
    assert_eq!(consumer.take_ops(1).await, ["delete 1"]);
}

#[tokio::test]
async fn a_named_key_must_exist_and_be_in_the_replica_identity() {
    let fixture = create(&[PARTITIONED, "INSERT INTO items VALUES (1, 'x')"].concat()).await;
    let named = |name| items().key(texts(&[name]));
    let refuse = async |rule| fixture.open(configure([rule])).await.prepare().await.unwrap_err();
    assert!(refuse(named("c")).await.chain().contains("`key` names column \"c\""));
    let inserts = configure([named("a").operations(texts(&["insert"]))]);
    assert_eq!(plan(&fixture, &inserts).await[0].key, ["a"]);
    fixture.sql.run(find_statements(&refuse(named("a")).await.chain())).await;
    let mut consumer = fixture.start(stream_only(named("a"))).await;
    fixture.sql.run("UPDATE items SET id = 2; UPDATE items SET a = NULL; DELETE FROM items").await;
    let wanted = json!([{"a": "x"}, {"a": "x"}, {"a": null}, {"a": null}]);
    assert_eq!(take_member(&mut consumer, 4, "key").await, wanted);
}

#[tokio::test]
async fn a_copy_keeps_its_rows_when_a_deferrable_key_is_shifted() {
    let setup = "CREATE TABLE items (id int PRIMARY KEY DEFERRABLE INITIALLY DEFERRED, n int);
        ALTER TABLE items REPLICA IDENTITY FULL;
        INSERT INTO items SELECT n, n FROM generate_series(1, 4) AS n";
    let fixture = create(setup).await;
    let config = configure([items()]);
    assert!(plan(&fixture, &config).await[0].notes[0].contains("is deferrable"));
    let mut consumer = fixture.start(config).await;
    consumer.finish_snapshots().await;
    assert_eq!(consumer.replica.len(), 4);
    consumer.entries.clear();
    fixture.sql.run("UPDATE items SET id = id + 1").await;
    // The relay is killed between the insert of a key and its delete.
    consumer.take(2).await;
    consumer.kill();
    settle(&fixture, &mut consumer, 100).await;
    assert_eq!(consumer.replica, fixture.read_rows("items").await);
    fixture.sql.run("INSERT INTO items VALUES (3, -1); DELETE FROM items WHERE n = -1").await;
    settle(&fixture, &mut consumer, 101).await;
    assert_eq!(consumer.replica, fixture.read_rows("items").await);
}

#[tokio::test]
async fn debeziums_old_row_leaves_out_what_a_new_partition_did_not_log() {
    let fixture = create(&[PARTITIONED, FULL].concat()).await;
    let mut consumer = fixture.start(stream_only(items()).envelope(Envelope::Debezium)).await;
    fixture
        .sql
        .run(&[HIGH, "INSERT INTO items VALUES (11, 'x'); DELETE FROM items"].concat())
        .await;
    assert_eq!(take_member(&mut consumer, 2, "before").await, json!([null, {"id": 11}]));
}

#[tokio::test]
async fn a_delete_whose_key_the_log_lacks_is_a_dead_letter() {
    let fixture = create(&[PARTITIONED, FULL].concat()).await;
    let mut consumer = fixture.start(stream_only(items().key(texts(&["a"])))).await;
    fixture.sql.run(HIGH).await;
    let changes = "INSERT INTO items VALUES (11, 'x'); UPDATE items SET id = 12;
        DELETE FROM items";
    fixture.sql.run(changes).await;
    let entries = consumer.take_entries(3).await;
    let update = parse(&entries[1]);
    assert_eq!([&update["op"], &update["key"]], [&json!("update"), &json!({"a": "x"})]);
    assert!(entries[2].malformed_reason().unwrap().contains("the log lacks this row's key"));
    assert_eq!(parse(&entries[2])["before"], json!({"id": 12}));
    let attention = consumer.list_attention().await.join("\n");
    assert!(attention.contains(r#""public"."high" REPLICA IDENTITY FULL"#), "{attention}");
}

#[tokio::test]
async fn a_renamed_column_of_a_named_key_stops_the_sink_until_the_entry_is_corrected() {
    let fixture = create(&[PARTITIONED, FULL].concat()).await;
    let named = |name| items().key(texts(&[name]));
    let mut consumer = fixture.start(stream_only(named("a"))).await;
    fixture.sql.run("INSERT INTO items VALUES (1, 'x')").await;
    consumer.take(1).await;
    consumer.kill();
    fixture.sql.run("INSERT INTO items VALUES (2, 'y')").await;
    fixture.sql.run("ALTER TABLE items RENAME a TO c; INSERT INTO items VALUES (3, 'z')").await;
    assert!(consumer.find_error().await.chain().contains("`key` names column \"a\""));
    consumer.source.set_tables(TableConfigs(vec![named("c")])).unwrap();
    consumer.source.prepare().await.unwrap();
    consumer.kill();
    assert_eq!(take_member(&mut consumer, 2, "key").await, json!([{"a": "y"}, {"c": "z"}]));
}

/// The stored state is like that of a release which took no key from a unique index.
#[tokio::test]
async fn a_quiet_table_whose_events_had_no_key_gets_one_and_a_snapshot() {
    let fixture = create("CREATE TABLE items (id int NOT NULL)").await;
    let mut consumer = fixture.start(configure([only_inserts("public.items")])).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("INSERT INTO items VALUES (1)").await;
    assert_eq!(take_member(&mut consumer, 1, "key").await, json!([null]));
    consumer.kill();
    fixture.sql.run("CREATE UNIQUE INDEX ON items (id)").await;
    assert_eq!(consumer.take_ops(1).await, ["read 1"]);
}

#[tokio::test]
async fn a_key_that_is_named_later_brings_a_snapshot_with_nulls_and_duplicates() {
    let setup = "CREATE TABLE items (id int, n int); ALTER TABLE items REPLICA IDENTITY FULL";
    let fixture = create(setup).await;
    let mut consumer = fixture.start(configure([items()])).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("INSERT INTO items VALUES (1, 1), (NULL, 2), (1, 3)").await;
    consumer.take(3).await;
    consumer.source.set_tables(TableConfigs(vec![items().key(texts(&["id"]))])).unwrap();
    consumer.source.prepare().await.unwrap();
    assert_eq!(consumer.take_ops(3).await, ["read 1", "read null", "read 1"]);
    fixture.sql.run("DELETE FROM items WHERE n = 2").await;
    assert_eq!(consumer.take_ops(1).await, ["delete null"]);
}

#[tokio::test]
async fn a_copy_keeps_its_rows_when_a_deferrable_key_with_a_null_is_swapped() {
    let setup = "CREATE TABLE items (id int UNIQUE NULLS NOT DISTINCT DEFERRABLE, n int);
        ALTER TABLE items REPLICA IDENTITY FULL; INSERT INTO items VALUES (1, 1), (NULL, 2)";
    let fixture = create(setup).await;
    let mut consumer = fixture.start(configure([items()])).await;
    consumer.finish_snapshots().await;
    assert_eq!(consumer.take_ops(2).await, ["read 1", "read null"]);
    for last in [100, 101] {
        fixture.sql.run("UPDATE items SET id = CASE WHEN id IS NULL THEN 1 END WHERE n > 0").await;
        settle(&fixture, &mut consumer, last).await;
        assert_eq!(consumer.replica, fixture.read_rows("items").await);
    }
}

#[tokio::test]
async fn a_shift_of_more_keys_than_are_read_singly_reads_the_table() {
    let setup = "CREATE TABLE items (id int PRIMARY KEY DEFERRABLE, n int);
        ALTER TABLE items REPLICA IDENTITY FULL;
        INSERT INTO items SELECT n, n FROM generate_series(1, 400) AS n";
    let fixture = create(setup).await;
    let mut consumer = fixture.start(stream_only(items()).order_key_changes(false)).await;
    fixture.sql.run("UPDATE items SET id = id + 1").await;
    settle(&fixture, &mut consumer, 1000).await;
    assert_eq!(consumer.replica, fixture.read_rows("items").await);
}
