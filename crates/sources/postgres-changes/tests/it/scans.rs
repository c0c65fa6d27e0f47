//! Snapshots of tables without an index to page by.
//!
//! Invariant: a consumer that keeps a table as a multiset, and empties it at each truncate, ends
//! with the table's rows. It never gets a delete of a row that it lacks, unless a scan was cut off.

use std::cell::Cell;

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use serde_json::Value;

use crate::support::*;

const BAG: &str = "CREATE TABLE bag (a int, b text); ALTER TABLE bag REPLICA IDENTITY FULL;";
const PARTITIONED_BAG: &str = "CREATE TABLE bag (a int, b text) PARTITION BY HASH (a);
    CREATE TABLE bag_0 PARTITION OF bag FOR VALUES WITH (MODULUS 2, REMAINDER 0);
    CREATE TABLE bag_1 PARTITION OF bag FOR VALUES WITH (MODULUS 2, REMAINDER 1);
    ALTER TABLE bag REPLICA IDENTITY FULL; ALTER TABLE bag_0 REPLICA IDENTITY FULL;
    ALTER TABLE bag_1 REPLICA IDENTITY FULL;";

/// Each row has many equals, and a page has about 30.
fn fill(rows: u32) -> String {
    format!(
        "INSERT INTO bag SELECT nullif(g % 50, 0), repeat('x', 200)
        FROM generate_series(1, {rows}) AS g;"
    )
}

fn bag() -> TableConfig {
    TableConfig::new("public.bag")
}

async fn launch(tables: &str) -> Fixture {
    Fixture::with(Options::new(Version::V15), tables).await
}

fn list_events(consumer: &TestConsumer) -> Vec<Value> {
    consumer.entries.iter().map(parse).filter(|event| event["table"] == "public.bag").collect()
}

fn count(consumer: &TestConsumer, op: &str) -> usize {
    list_events(consumer).iter().filter(|event| event["op"] == op).count()
}

/// Applies the events since the last truncate.
fn build_copy(consumer: &TestConsumer) -> Vec<String> {
    let events = list_events(consumer);
    let start = events.iter().rposition(|event| event["op"] == "truncate").unwrap_or(0);
    let mut rows = Vec::new();
    for event in &events[start..] {
        if event["before"].is_object() {
            let old = event["before"].to_string();
            let index = rows.iter().position(|row| *row == old);
            rows.swap_remove(index.unwrap_or_else(|| panic!("the copy lacks the row of {event}")));
        }
        rows.extend(event["after"].is_object().then(|| event["after"].to_string()));
    }
    rows.sort_unstable();
    rows
}

async fn read_bag(fixture: &Fixture, rows: &str) -> Vec<String> {
    let rows = format!("SELECT coalesce(json_agg(t), '[]') FROM ({rows}) AS t");
    let rows: Vec<Value> = serde_json::from_str(&fixture.sql.read(&rows).await).unwrap();
    let mut rows = Vec::from_iter(rows.iter().map(Value::to_string));
    rows.sort_unstable();
    rows
}

/// Reads until no snapshot is left, and the stream has passed all that is committed.
async fn assert_equal(fixture: &Fixture, consumer: &mut TestConsumer) {
    consumer.finish_snapshots().await;
    fixture.sql.run("INSERT INTO bag VALUES (-1, 'last')").await;
    while !consumer.entries.back().is_some_and(|entry| parse(entry)["after"]["b"] == "last") {
        consumer.step().await.unwrap();
    }
    assert!(build_copy(consumer) == read_bag(fixture, "TABLE bag").await, "the copy differs");
}

async fn wait_for_rows(consumer: &mut TestConsumer) {
    while count(consumer, "read") == 0 {
        consumer.step().await.unwrap();
    }
}

#[tokio::test]
async fn a_first_snapshot_has_only_rows_and_a_later_one_begins_with_a_truncate() {
    let fixture = launch(&format!("{BAG} {}", fill(3))).await;
    let mut consumer = fixture.start(configure([bag()])).await;
    assert_eq!(consumer.take_ops(3).await, ["read"; 3]);
    let source = consumer.source.clone();
    let error = source.request_snapshot("public.bag", Some("a = 1"), None).await.unwrap_err();
    assert!(error.chain().contains("without a condition"), "{error}");
    fixture.sql.run("DELETE FROM bag").await;
    source.request_snapshot("public.bag", None, None).await.unwrap();
    let events = consumer.take(4).await;
    assert_eq!((&events[3]["op"], &events[3]["xid"]), (&"truncate".into(), &Value::Null));
}

#[tokio::test]
async fn table_events_mark_the_begin_where_truncates_are_not_sent() {
    let fixture = launch(&format!("{BAG} {}", fill(1))).await;
    let config = configure([bag().operations(texts(&["insert"]))]).table_events(true);
    let mut consumer = fixture.start(config).await;
    assert_eq!(consumer.take_ops(4).await, ["schema", "snapshot_begin", "read", "snapshot_end"]);
    consumer.source.request_snapshot("public.bag", None, None).await.unwrap();
    assert_eq!(consumer.take_ops(3).await, ["snapshot_begin", "read", "snapshot_end"]);
}

#[tokio::test]
async fn other_tables_and_inserts_pass_a_scan_and_a_delete_waits_for_its_rows() {
    let fixture = launch(&format!("{ITEMS} {BAG} {}", fill(600))).await;
    let mut consumer = fixture.start(configure([bag(), items()]).snapshot_rate(400)).await;
    wait_for_rows(&mut consumer).await;
    let sql = "BEGIN; INSERT INTO items VALUES (1); INSERT INTO bag VALUES (7, 'new'); COMMIT;
        DELETE FROM bag WHERE a = 49";
    fixture.sql.run(sql).await;
    assert_equal(&fixture, &mut consumer).await;
    let ops = Vec::from_iter(consumer.entries.iter().map(|entry| summarise(&parse(entry))));
    let last_read = ops.iter().rposition(|op| op == "read");
    assert!(ops.iter().position(|op| op == "insert 1") < last_read);
    assert!(ops.iter().position(|op| op == "delete") > last_read);
    assert_eq!(["read", "delete", "truncate"].map(|op| count(&consumer, op)), [600, 12, 0]);
}

#[tokio::test]
async fn a_key_without_a_usable_index_gets_each_row_once() {
    let sql = "CREATE UNIQUE INDEX ON bag (a text_pattern_ops DESC, b COLLATE \"C\");
        ALTER TABLE bag REPLICA IDENTITY USING INDEX bag_a_b_idx;
        INSERT INTO bag SELECT g % 7, g FROM generate_series(1, 2000) AS g";
    let fixture =
        launch(&format!("CREATE TABLE bag (a text NOT NULL, b text NOT NULL); {sql}")).await;
    let mut consumer = fixture.start(configure([bag()])).await;
    consumer.finish_snapshots().await;
    assert_eq!(build_copy(&consumer), read_bag(&fixture, "TABLE bag").await);
    consumer.entries.clear();
    consumer.source.request_snapshot("public.bag", Some("a = '3'"), None).await.unwrap();
    consumer.finish_snapshots().await;
    assert_eq!(count(&consumer, "truncate"), 0);
    assert_eq!(build_copy(&consumer), read_bag(&fixture, "SELECT * FROM bag WHERE a = '3'").await);
}

#[tokio::test]
async fn a_scan_locks_only_for_a_chunk_and_begins_again_after_a_rewrite_or_a_kill() {
    let sql = format!("{BAG} {} DELETE FROM bag WHERE a % 2 = 1", fill(1_200));
    let fixture = launch(&sql).await;
    let mut consumer = fixture.start(configure([bag()]).snapshot_rate(400)).await;
    wait_for_rows(&mut consumer).await;
    fixture.sql.run("VACUUM FULL bag").await;
    while count(&consumer, "truncate") < 1 {
        consumer.step().await.unwrap();
    }
    consumer.kill();
    assert_equal(&fixture, &mut consumer).await;
    assert_eq!(count(&consumer, "truncate"), 2);
    let holders = "SELECT FROM pg_stat_activity WHERE state = 'idle in transaction'";
    fixture.sql.wait_until(&format!("NOT EXISTS ({holders})")).await;
}

#[tokio::test]
async fn large_rows_of_one_page_are_read_in_several_chunks() {
    let sql = "ALTER TABLE bag ALTER b SET STORAGE EXTERNAL;
        INSERT INTO bag SELECT g, repeat('x', 1 << 20) FROM generate_series(1, 10) AS g";
    let fixture = launch(&format!("{BAG} {sql}")).await;
    let mut consumer = fixture.start(configure([bag()])).await;
    consumer.finish_snapshots().await;
    let rows = list_events(&consumer).into_iter().map(|event| event["after"]["a"].as_u64());
    assert_eq!(Vec::from_iter(rows.flatten()), Vec::from_iter(1..=10));
}

#[tokio::test]
async fn a_scan_sends_each_row_of_a_key_with_nulls_and_duplicates() {
    let fixture = launch(&format!("{PARTITIONED_BAG} {}", fill(900))).await;
    let config = configure([bag().key(texts(&["a"]))]).snapshot_rate(1_200);
    let mut consumer = fixture.start(config).await;
    wait_for_rows(&mut consumer).await;
    fixture.sql.run("UPDATE bag SET b = 'new' WHERE a IS NULL OR a = 49").await;
    assert_equal(&fixture, &mut consumer).await;
    assert_eq!(["read", "update", "truncate"].map(|op| count(&consumer, op)), [900, 36, 0]);
}

/// The filter raises an error for `a = 7`, so the relay judges some chunks row by row.
#[tokio::test]
async fn a_scan_sends_the_rows_that_meet_the_filter() {
    let fixture = launch(&format!("{BAG} {}", fill(900))).await;
    let mut consumer = fixture.start(configure([bag().filter("20 / (a - 7) > 0")])).await;
    consumer.finish_snapshots().await;
    let expected = read_bag(&fixture, "SELECT * FROM bag WHERE a BETWEEN 8 AND 27").await;
    assert!(build_copy(&consumer) == expected, "the copy differs");
}

/// A commit that waits for a standby is in the log before a later one, and visible after it.
#[tokio::test]
async fn no_scan_begins_between_commits_that_became_visible_in_another_order() {
    let options = Options::new(Version::V15).setting("synchronous_standby_names = 'absent'");
    let options = options.setting("synchronous_commit = local");
    let fixture = Fixture::with(options, &format!("{BAG} {}", fill(600))).await;
    let mut consumer = fixture.start(configure([bag()]).snapshot(SnapshotMode::Never)).await;
    fixture.sql.run("INSERT INTO bag VALUES (0, 'first')").await;
    consumer.take(1).await;
    fixture.sql.run(crate::snapshot::GATE).await;
    // While the relay waits for its requests, it can't hear of the first commit.
    let blocker = connect(&fixture.database.url()).await;
    blocker.run("BEGIN; LOCK TABLE postrider.snapshot_request").await;
    fixture.sql.wait_until("EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await;
    let writer = connect(&fixture.database.url()).await;
    let write = writer.run("SET synchronous_commit = on; DELETE FROM bag WHERE a = 1");
    let cross = async {
        let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        fixture.sql.wait_until(&format!("EXISTS (SELECT {waiting})")).await;
        fixture.sql.run("INSERT INTO bag VALUES (0, 'second')").await;
        blocker.run(&format!("{}; COMMIT", crate::snapshot_tables::REQUEST_ALL)).await;
        fixture.sql.wait_until("SELECT is_called FROM marks").await;
        fixture.sql.run(&format!("SELECT pg_cancel_backend(pid) {waiting}")).await;
    };
    tokio::join!(write, cross, wait_for_rows(&mut consumer));
    assert_equal(&fixture, &mut consumer).await;
    assert_eq!(count(&consumer, "delete"), 12);
}

/// Returns the next number of a seeded sequence.
fn draw(state: &mut u64, below: u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    (*state >> 33) % below
}

/// Changes single rows until it is stopped, and returns how many changes it has committed.
async fn write(fixture: &Fixture, mut seed: u64, is_stopped: &Cell<bool>) -> u64 {
    let session = connect(&fixture.database.url()).await;
    let mut changes = 0;
    while !is_stopped.get() {
        let a = draw(&mut seed, 50);
        let one = format!(
            "(tableoid, ctid) = (SELECT tableoid, ctid FROM bag WHERE a = {a}
                LIMIT 1 OFFSET {} FOR UPDATE SKIP LOCKED)",
            draw(&mut seed, 30)
        );
        let sql = match draw(&mut seed, 4) {
            0 => format!("DELETE FROM bag WHERE {one}"),
            1 => format!("UPDATE bag SET b = '{}' WHERE {one}", draw(&mut seed, 3)),
            _ => format!("INSERT INTO bag VALUES ({a}, '{}')", draw(&mut seed, 3)),
        };
        let is_kept = draw(&mut seed, 8) > 0;
        session.run("BEGIN").await;
        let changed = session.client.execute(&sql, &[]).await.unwrap();
        session.run(if is_kept { "COMMIT" } else { "ROLLBACK" }).await;
        changes += if is_kept { changed } else { 0 };
        tokio::time::sleep(std::time::Duration::from_millis(draw(&mut seed, 12))).await;
    }
    changes
}

#[tokio::test]
async fn scans_beside_random_writes_and_kills_are_exact_and_lose_no_change() {
    for (mut seed, table, rows) in [(1, BAG, 1_500), (2, PARTITIONED_BAG, 1_500), (3, BAG, 20)] {
        let options = Options::new(Version::V15).durable();
        let fixture = Fixture::with(options, &format!("{table} {}", fill(rows))).await;
        let config = configure([bag()]).snapshot(SnapshotMode::Never).snapshot_rate(4_000);
        let mut consumer = fixture.start(config).await;
        let is_stopped = Cell::new(false);
        let writers = [1, 2, 3].map(|number| write(&fixture, seed * 10 + number, &is_stopped));
        let read = async {
            for _ in 0..2 {
                consumer.source.request_snapshot("public.bag", None, None).await.unwrap();
                let goal = count(&consumer, "truncate") + 1;
                while count(&consumer, "truncate") < goal {
                    consumer.step().await.unwrap();
                }
                if draw(&mut seed, 2) == 0 {
                    consumer.kill();
                }
                consumer.finish_snapshots().await;
                build_copy(&consumer);
            }
            is_stopped.set(true);
        };
        let (changes, ()) = tokio::join!(futures_util::future::join_all(writers), read);
        assert_equal(&fixture, &mut consumer).await;
        let events: usize =
            ["insert", "update", "delete"].iter().map(|op| count(&consumer, op)).sum();
        assert_eq!(events as u64, changes.iter().sum::<u64>() + 1, "{table}");
    }
}
