//! Snapshots of many tables, of unusual keys, and with few rights.
//!
//! Invariant: each row of a quiet table is sent exactly once.

use std::collections::BTreeMap;

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::support::*;

/// Requests a snapshot of each table, all at one moment.
pub(crate) const REQUEST_ALL: &str =
    "INSERT INTO postrider.snapshot_request (outbox, consumer, relation)
    SELECT outbox, consumer, relation FROM postrider.change_state WHERE relation <> 0";

fn all_tables() -> TableConfig {
    TableConfig::new("public.*")
}

/// Returns the sorted `id`s that each table's snapshot has sent.
fn list_ids(consumer: &TestConsumer) -> BTreeMap<String, Vec<u64>> {
    let mut tables = BTreeMap::<String, Vec<u64>>::new();
    for event in consumer.entries.iter().map(parse).filter(|event| event["op"] == "read") {
        let ids = tables.entry(event["table"].as_str().unwrap().to_owned()).or_default();
        ids.push(event["after"]["id"].as_u64().unwrap());
    }
    tables.values_mut().for_each(|ids| ids.sort_unstable());
    tables
}

fn assert_complete(consumer: &TestConsumer, tables: usize, rows: u64) {
    let sent = list_ids(consumer);
    assert_eq!(sent.len(), tables, "{:?}", sent.keys());
    for (table, ids) in sent {
        assert!(ids.iter().copied().eq(1..=rows), "{table} has sent {} rows", ids.len());
    }
}

/// Publishes the tables, and returns a consumer whose role has only these grants.
async fn start_with_grants(fixture: &Fixture, entry: TableConfig, grants: &str) -> TestConsumer {
    let config = configure([entry]);
    fixture.open(config.clone()).await.prepare().await.unwrap();
    let role = "CREATE ROLE relay LOGIN REPLICATION; SELECT postrider.grant_relay('relay')";
    fixture.sql.run(&format!("{role}; {grants}")).await;
    let store = PostgresStore::open(PostgresConfig::new(fixture.database.url_as("relay", None)));
    let source = PostgresChanges::new(store.await.unwrap(), config).unwrap();
    let mut consumer = TestConsumer::new(source).await;
    consumer.step().await.unwrap();
    consumer
}

async fn has_rights_advice(consumer: &TestConsumer) -> bool {
    let report = consumer.source.report().await.unwrap();
    let advice = consumer.source.advice(&report).await.unwrap();
    advice.weaker.iter().any(|text| text.contains("this role can't read"))
}

#[tokio::test]
async fn small_tables_share_a_mark_and_one_that_is_locked_delays_no_other() {
    let sql = "DO $$ BEGIN FOR n IN 1..24 LOOP
        EXECUTE format('CREATE TABLE t%s (id int %s); INSERT INTO t%1$s VALUES (1)',
            n, CASE WHEN n % 4 > 0 THEN 'PRIMARY KEY' END);
        END LOOP; END $$";
    let fixture = Fixture::with(Options::new(Version::V15), sql).await;
    let config = configure([only_inserts("public.*")]).snapshot(SnapshotMode::Never);
    let mut consumer = fixture.start(config).await;
    fixture.sql.run(crate::snapshot::GATE).await;
    let blocker = connect(&fixture.database.url()).await;
    blocker.run("BEGIN; LOCK TABLE t2").await;
    fixture.sql.run(REQUEST_ALL).await;
    while list_ids(&consumer).len() < 23 {
        consumer.step().await.unwrap();
    }
    let marks: u32 = fixture.sql.read("SELECT last_value FROM marks").await.parse().unwrap();
    assert!(marks < 23, "{marks} marks");
    blocker.run("COMMIT").await;
    consumer.finish_snapshots().await;
    assert_complete(&consumer, 24, 1);
}

#[tokio::test]
async fn grants_on_the_columns_that_are_sent_are_enough() {
    let sql = "CREATE TABLE items (id int PRIMARY KEY, n int, big text, secret text);
        ALTER TABLE items ALTER big SET STORAGE EXTERNAL;
        INSERT INTO items VALUES (1, 1, repeat('x', 9000), 's'), (2, 2, '', 's')";
    let fixture = Fixture::with(Options::new(Version::V15), sql).await;
    let entry = items().hide(texts(&["secret"])).find_deletes(true);
    let mut consumer =
        start_with_grants(&fixture, entry, "GRANT SELECT (id, n) ON items TO relay").await;
    assert!(has_rights_advice(&consumer).await);
    fixture.sql.run("GRANT SELECT (big) ON items TO relay").await;
    assert!(!has_rights_advice(&consumer).await);
    assert_eq!(consumer.take_ops(2).await, ["read 1", "read 2"]);
    consumer.finish_snapshots().await;
    fixture.sql.run("UPDATE items SET id = 3 WHERE id = 1").await;
    assert_eq!(consumer.take_ops(3).await, ["delete 1", "insert 3", "read 3"]);
    let source = consumer.source.clone();
    let refused = source.request_snapshot("public.items", Some("secret = 's'"), None).await;
    assert!(refused.unwrap_err().chain().contains("permission denied"));
    source.request_snapshot("public.items", Some("n = 2"), None).await.unwrap();
    assert_eq!(consumer.take_ops(1).await, ["read 2"]);
}

#[tokio::test]
async fn a_table_without_a_key_is_read_with_grants_on_columns_with_or_without_ctid() {
    let sql = "CREATE TABLE plain (id int, secret text); CREATE TABLE placed (LIKE plain);
        CREATE TABLE parted (LIKE plain) PARTITION BY RANGE (id);
        CREATE SCHEMA parts; CREATE TABLE parts.rest PARTITION OF parted DEFAULT;
        CREATE TABLE parts.low PARTITION OF parted FOR VALUES FROM (0) TO (300);
        INSERT INTO plain SELECT g, repeat('s', 200) FROM generate_series(1, 1000) AS g;
        INSERT INTO placed TABLE plain; INSERT INTO parted TABLE plain";
    let fixture = Fixture::with(Options::new(Version::V15), sql).await;
    let grants = "GRANT SELECT (id) ON plain TO relay;
        GRANT SELECT (id, ctid) ON placed, parted TO relay";
    let mut consumer =
        start_with_grants(&fixture, only_inserts("public.*").columns(texts(&["id"])), grants).await;
    consumer.finish_snapshots().await;
    assert_complete(&consumer, 3, 1_000);
    assert!(!has_rights_advice(&consumer).await);
}

#[tokio::test]
async fn a_parents_scan_has_no_row_of_its_children() {
    let sql = "CREATE TABLE parent (id int, pad text); CREATE TABLE child () INHERITS (parent);
        INSERT INTO parent SELECT g, repeat('x', 200) FROM generate_series(1, 600) AS g;
        INSERT INTO child TABLE ONLY parent";
    let fixture = Fixture::with(Options::new(Version::V15), sql).await;
    let mut consumer = fixture.start(configure([only_inserts("public.parent")])).await;
    consumer.finish_snapshots().await;
    assert_complete(&consumer, 2, 600);
}

/// The type of column `k`, its value for the number `g`, and the key.
const KEYS: [(&str, &str, &str); 13] = [
    ("daterange", "'[2026-01-01,)'", "PRIMARY KEY (id, k WITHOUT OVERLAPS)"),
    (
        "int4multirange",
        "int4multirange(int4range(g, g + 1))",
        "PRIMARY KEY (z, k WITHOUT OVERLAPS)",
    ),
    ("numrange", "numrange(g % 9, g)", "PRIMARY KEY (k, id)"),
    ("int4multirange", "int4multirange(int4range(-g, 0))", "PRIMARY KEY (k)"),
    ("citext", "(ARRAY['a', 'B'])[g % 2 + 1] || g", "PRIMARY KEY (z, k) INCLUDE (id)"),
    ("ltree", "text2ltree('a.' || g % 7 || '.' || g)", "PRIMARY KEY (k)"),
    ("citext[]", "ARRAY[(ARRAY['a', 'B'])[g % 2 + 1], NULL, g::text]", "PRIMARY KEY (k)"),
    ("word", "(ARRAY['a', 'B'])[g % 2 + 1] || g", "PRIMARY KEY (k)"),
    ("pair", "(g % 3, 'X' || g)::pair", "PRIMARY KEY (k)"),
    ("size", "(enum_range(NULL::size))[g % 2 + 1]", "PRIMARY KEY (k, id)"),
    ("char(9)", "g", "PRIMARY KEY (k)"),
    ("float8", "1 / g::float8", "PRIMARY KEY (k)"),
    ("jsonb", "jsonb_build_object('a', g)", "PRIMARY KEY (k)"),
];
const INDEXES: [&str; 5] =
    ["k DESC", "z, k DESC", "k text_pattern_ops", "k COLLATE \"POSIX\"", "k NULLS FIRST"];

#[tokio::test]
#[ignore = "slow"]
async fn on_18_any_key_gets_its_whole_snapshot() {
    let mut sql = "CREATE EXTENSION btree_gist; CREATE EXTENSION citext; CREATE EXTENSION ltree;
        CREATE DOMAIN word AS citext; CREATE TYPE pair AS (a int, b citext);
        CREATE TYPE size AS ENUM ('s', 'm');"
        .to_owned();
    let create = |name: &str, kind: &str, value: &str| {
        format!(
            "CREATE TABLE {name} (id int NOT NULL, z int NOT NULL, k {kind} NOT NULL);
            INSERT INTO {name} SELECT g, 0, {value} FROM generate_series(1, 300) AS g;"
        )
    };
    for (number, (kind, value, key)) in KEYS.iter().enumerate() {
        sql += &create(&format!("k{number}"), kind, value);
        sql += &format!("ALTER TABLE k{number} ADD {key};");
    }
    for (number, index) in INDEXES.iter().enumerate() {
        sql += &create(&format!("i{number}"), "text", "(ARRAY['a', 'B'])[g % 2 + 1] || g");
        sql += &format!(
            "CREATE UNIQUE INDEX x{number} ON i{number} ({index});
            ALTER TABLE i{number} REPLICA IDENTITY USING INDEX x{number};"
        );
    }
    let fixture = Fixture::new(&sql).await;
    let mut consumer = fixture.start(configure([all_tables()])).await;
    consumer.finish_snapshots().await;
    assert_complete(&consumer, KEYS.len() + INDEXES.len(), 300);
}

#[tokio::test]
#[ignore = "slow"]
async fn on_18_a_row_with_a_temporal_key_is_read_again_for_its_large_value() {
    let sql = "CREATE EXTENSION btree_gist; CREATE TYPE size AS ENUM ('s');
        CREATE TABLE items (id int, fit size, valid daterange, big text,
            PRIMARY KEY (id, fit, valid WITHOUT OVERLAPS));
        ALTER TABLE items ALTER big SET STORAGE EXTERNAL;
        INSERT INTO items VALUES (1, 's', '[2026-01-01,)', repeat('x', 9000))";
    let fixture = Fixture::new(sql).await;
    let mut consumer = fixture.start(configure([items()])).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("UPDATE items SET id = 2").await;
    assert_eq!(consumer.take_ops(4).await, ["read 1", "delete 1", "insert 2", "read 2"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn no_chunk_passes_the_rows_of_earlier_ones_again() {
    let sql = "CREATE EXTENSION citext;
        CREATE TABLE keyed (id int, word citext, PRIMARY KEY (word, id));
        INSERT INTO keyed SELECT g, 'same' FROM generate_series(1, 6000) AS g; ANALYZE keyed";
    let fixture = Fixture::with(Options::new(Version::V15), sql).await;
    let passed = "SELECT idx_tup_read FROM pg_stat_user_indexes WHERE relname = 'keyed'";
    let mut consumer = fixture.start(configure([all_tables()]).snapshot_rate(4_000)).await;
    consumer.finish_snapshots().await;
    assert_complete(&consumer, 1, 6_000);
    // A connection reports its counts when it ends.
    fixture.sql.wait_until(&format!("({passed}) >= 6000")).await;
    let rows: u32 = fixture.sql.read(passed).await.parse().unwrap();
    assert!(rows < 7_000, "{rows} rows were passed");
}

#[tokio::test]
async fn an_inherited_row_is_read_once_and_under_its_own_table() {
    let fixture = Fixture::new(
        "CREATE TABLE parent (id int PRIMARY KEY);
        CREATE TABLE child (PRIMARY KEY (id)) INHERITS (parent);
        INSERT INTO parent VALUES (1); INSERT INTO child VALUES (2)",
    )
    .await;
    let mut consumer = fixture.start(configure([TableConfig::new("public.*")])).await;
    consumer.finish_snapshots().await;
    fixture.sql.run("DELETE FROM parent WHERE id = 2").await;
    let events = consumer.take(3).await;
    let mut found =
        Vec::from_iter(events.iter().map(|one| format!("{} {}", summarise(one), one["table"])));
    found[..2].sort();
    let expected =
        [r#"read 1 "public.parent""#, r#"read 2 "public.child""#, r#"delete 2 "public.child""#];
    assert_eq!(found, expected);
}

#[tokio::test]
#[ignore = "slow"]
async fn many_snapshots_end_beside_one_that_fails() {
    let create =
        |n| format!("CREATE TABLE t{n} (id int PRIMARY KEY); INSERT INTO t{n} VALUES ({n});");
    let fixture = Fixture::new(&(0..=20).map(create).collect::<String>()).await;
    let mut consumer = fixture
        .start(configure([TableConfig::new("public.*")]).snapshot(SnapshotMode::Never))
        .await;
    let holder = connect(&fixture.database.url()).await;
    consumer.kill();
    for n in 0..=20 {
        consumer.source.request_snapshot(&format!("public.t{n}"), None, None).await.unwrap();
    }
    holder.run("BEGIN; LOCK t0").await;
    assert!(!consumer.take_ops(20).await.contains(&"read 0".to_owned()));
    holder.run("COMMIT").await;
    assert_eq!(consumer.take_ops(1).await, ["read 0"]);
}
