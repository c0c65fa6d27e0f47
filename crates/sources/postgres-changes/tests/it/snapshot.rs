//! Snapshots: exact beside changes, resumable, and on request.
//!
//! Invariant: the consumer's replica is compared with the table itself.

use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;

use crate::support::*;

/// Holds the n-th chunk between its reading and its mark, until advisory lock n is released.
pub(crate) const GATE: &str = "CREATE SEQUENCE public.marks;
    CREATE FUNCTION public.gate() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_advisory_xact_lock(nextval(''public.marks'')); RETURN NEW; END';
    CREATE TRIGGER gate BEFORE UPDATE ON postrider.change_state
        FOR EACH ROW WHEN (NEW.relation = 0) EXECUTE FUNCTION public.gate();";

/// Fills the first chunk, which also begins the snapshot.
const FIRST_CHUNK: &str = "INSERT INTO items SELECT generate_series(-256, -1)";

fn fill(rows: u32, bytes: u32) -> String {
    format!(
        "{ITEMS} INSERT INTO items SELECT g, 0, repeat('x', {bytes})
        FROM generate_series(1, {rows}) AS g"
    )
}

/// Runs `sql` while the chunk with this number waits for its mark.
async fn change_at_mark(fixture: &Fixture, consumer: &mut TestConsumer, number: u32, sql: &str) {
    fixture.sql.run(&format!("{GATE} SELECT pg_advisory_lock({number})")).await;
    consumer.source.request_snapshot("public.items", None, None).await.unwrap();
    let change = async {
        fixture
            .sql
            .wait_until("EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted)")
            .await;
        fixture.sql.run(sql).await;
        fixture.sql.run("SELECT pg_advisory_unlock_all()").await;
    };
    tokio::join!(change, consumer.finish_snapshots());
}

#[tokio::test]
async fn a_row_is_sent_before_a_change_that_its_chunk_did_not_see() {
    for version in [Version::V15, Version::V18] {
        let fixture = Fixture::with(Options::new(version), &fill(4, 9000)).await;
        fixture.sql.run(FIRST_CHUNK).await;
        let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
        let sql = "UPDATE items SET n = 1 WHERE id = 2; DELETE FROM items WHERE id = 3;
            UPDATE items SET id = 0 WHERE id = 4";
        change_at_mark(&fixture, &mut consumer, 2, sql).await;
        consumer.take(256).await;
        let expected = [
            "read 2", "update 2", "read 3", "delete 3", "read 4", "delete 4", "insert 0", "read 1",
            "read 0",
        ];
        assert_eq!(consumer.take_ops(9).await, expected);
        assert_eq!(consumer.replica, fixture.read_rows("items").await);
    }
}

#[tokio::test]
async fn a_truncate_or_a_new_column_discards_the_waiting_chunk() {
    for sql in [
        "TRUNCATE items; INSERT INTO items VALUES (7)",
        "ALTER TABLE items ADD more int DEFAULT 5; UPDATE items SET n = 1 WHERE id = 2",
    ] {
        let fixture = Fixture::new(&format!("{}; {FIRST_CHUNK}", fill(3, 1))).await;
        let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
        change_at_mark(&fixture, &mut consumer, 2, sql).await;
        // The first chunk was sent before the change.
        consumer.replica.retain(|id, _| !id.starts_with('-'));
        assert_eq!(consumer.replica, fixture.read_rows("(SELECT * FROM items WHERE id > 0)").await);
    }
}

#[tokio::test]
async fn a_change_that_the_first_chunk_did_not_see_comes_before_the_begin_and_the_rows() {
    let fixture = Fixture::with(Options::new(Version::V15), &fill(2, 1)).await;
    let config = configure([items()]).snapshot(SnapshotMode::Never).table_events(true);
    let mut consumer = fixture.start(config).await;
    fixture.sql.run("INSERT INTO items VALUES (3)").await;
    assert_eq!(consumer.take_ops(2).await, ["schema", "insert 3"]);
    change_at_mark(&fixture, &mut consumer, 1, "UPDATE items SET n = 1 WHERE id = 2").await;
    let expected = ["update 2", "snapshot_begin", "read 1", "read 2", "read 3", "snapshot_end"];
    assert_eq!(consumer.take_ops(6).await, expected);
    assert_eq!(consumer.replica, fixture.read_rows("items").await);
}

/// A commit that waits for a standby is in the log, and no snapshot sees it yet.
#[tokio::test]
async fn no_chunk_is_read_while_a_received_commit_is_invisible() {
    let options = Options::new(Version::V18).setting("synchronous_standby_names = 'absent'");
    let fixture = Fixture::with(options.setting("synchronous_commit = local"), &fill(1, 1)).await;
    let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
    let writer = connect(&fixture.database.url()).await;
    let write = writer.run("SET synchronous_commit = on; UPDATE items SET n = 1");
    let read = async {
        assert_eq!(consumer.take_ops(1).await, ["update 1"]);
        // A new session must learn of that commit again.
        consumer.kill();
        consumer.source.request_snapshot("public.items", None, None).await.unwrap();
        while !consumer.list_attention().await.iter().any(|text| text.contains("not visible yet")) {
            consumer.step().await.unwrap();
            assert_eq!(consumer.entries.front().map(parse), None);
        }
        fixture
            .sql
            .run("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
            .await;
    };
    tokio::join!(write, read);
    assert_eq!(consumer.take(1).await[0]["after"]["n"], 1);
}

#[tokio::test]
async fn a_snapshot_resumes_after_a_kill_and_shows_its_progress() {
    let fixture = Fixture::new(&fill(1_000, 1)).await;
    fixture.sql.run("ANALYZE items").await;
    let mut consumer = fixture.start(configure([items()]).snapshot_rate(800)).await;
    let first = consumer.take(450).await.len() + consumer.entries.len();
    consumer.kill();
    let progress = consumer.source.report().await.unwrap().sinks.remove(0).snapshots.remove(0);
    assert_eq!(
        (&*progress.table, progress.rows, progress.estimated_rows),
        ("public.items", 400, 1_000)
    );
    consumer.finish_snapshots().await;
    assert_eq!(450 + consumer.entries.len(), first + 600, "only the open chunk is read again");
    assert_eq!(consumer.replica, fixture.read_rows("items").await);
}

#[tokio::test]
async fn a_chunk_that_is_still_being_sent_survives_a_broken_session_and_is_not_overtaken() {
    let fixture = Fixture::new(&fill(5_000, 1)).await;
    fixture.sql.run("ANALYZE items").await;
    let mut consumer = fixture.start(configure([items()])).await;
    // The second chunk has more pages than fit between the stream and its reader.
    let mut entries = consumer.take_entries(200).await;
    let sql = "UPDATE items SET n = 1 WHERE id % 1000 = 350;
        SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots";
    fixture.sql.run(sql).await;
    entries.extend(consumer.take_entries(4_805).await);
    assert!(entries.is_sorted_by(|a, b| a.position().as_bytes() < b.position().as_bytes()));
    assert_eq!(consumer.replica, fixture.read_rows("items").await);
}

#[tokio::test]
async fn chunks_follow_the_order_of_a_composite_key_with_an_extensions_type() {
    let fixture = Fixture::new(
        "CREATE EXTENSION citext;
        CREATE TABLE items (id int, word citext COLLATE \"C\", PRIMARY KEY (word, id));
        INSERT INTO items SELECT g, (ARRAY['a', 'B', 'c', 'D''\\'])[g % 4 + 1]
        FROM generate_series(1, 400) AS g",
    )
    .await;
    let mut consumer = fixture.start(configure([items()]).snapshot_rate(600)).await;
    consumer.finish_snapshots().await;
    assert_eq!(consumer.entries.len(), 400);
    assert_eq!(consumer.replica, fixture.read_rows("items").await);
}

#[tokio::test]
async fn chunks_follow_a_key_of_a_composite_type_and_of_a_domain_over_an_enum() {
    let fixture = Fixture::new(
        "CREATE TYPE pair AS (a int, b text); CREATE TYPE size AS ENUM ('s', 'm', 'l');
        CREATE DOMAIN fit AS size; CREATE TABLE items (id int, f fit, p pair, PRIMARY KEY (f, p));
        INSERT INTO items SELECT g, (enum_range(NULL::size))[g % 3 + 1], (g, 'x')::pair
        FROM generate_series(1, 300) AS g",
    )
    .await;
    let mut consumer = fixture.start(configure([items()])).await;
    consumer.finish_snapshots().await;
    let ids = consumer.entries.iter().map(|entry| parse(entry)["after"]["id"].as_u64());
    let mut ids = Vec::from_iter(ids.flatten());
    ids.sort_unstable();
    assert_eq!(ids, Vec::from_iter(1..=300));
}

#[tokio::test]
async fn large_rows_are_read_in_smaller_chunks() {
    let fixture = Fixture::new(&fill(12, 1 << 20)).await;
    let mut consumer = fixture.start(configure([items()])).await;
    consumer.finish_snapshots().await;
    assert_eq!(
        consumer.take_ops(12).await,
        Vec::from_iter((1..=12).map(|id| format!("read {id}")))
    );
    assert!(consumer.entries.is_empty());
}

#[tokio::test]
async fn a_request_reads_the_rows_of_its_condition_and_a_bad_one_is_refused() {
    let fixture = Fixture::new(&fill(5, 1)).await;
    let config = configure([items()]).snapshot(SnapshotMode::Never).table_events(true);
    let mut consumer = fixture.start(config).await;
    let source = consumer.source.clone();
    for (table, filter, words) in [
        ("items", None, "is not published"),
        ("public.items", Some("size > 1"), "\"size\" does not exist"),
        ("public.items", Some("true); DROP TABLE public.items; SELECT (1"), "is refused"),
    ] {
        let error = source.request_snapshot(table, filter, None).await.unwrap_err().chain();
        assert!(error.contains(words), "{error}");
    }
    source.request_snapshot("public.items", Some("id > 3 -- late"), None).await.unwrap();
    assert_eq!(consumer.take_ops(3).await, ["schema", "read 4", "read 5"]);
    // One that fails on a row must not block those behind it.
    source.request_snapshot("public.items", Some("1 / n > 0"), None).await.unwrap();
    source.request_snapshot("public.items", None, None).await.unwrap();
    let ops = consumer.take_ops(7).await;
    assert_eq!([&ops[0], &ops[1], &ops[6]], ["snapshot_begin", "read 1", "snapshot_end"]);
}

#[tokio::test]
async fn a_condition_does_not_inherit_the_planning_of_the_catalog_queries() {
    let fixture = Fixture::new(&fill(2, 1)).await;
    let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
    let condition = "(id = 2) = (current_setting('plan_cache_mode') = 'auto')";
    consumer.source.request_snapshot("public.items", Some(condition), None).await.unwrap();
    assert_eq!(consumer.take_ops(1).await, ["read 2"]);
}

#[tokio::test]
async fn row_security_stops_the_snapshot_and_not_the_stream() {
    let fixture = Fixture::new(&fill(2, 1)).await;
    fixture.open(configure([items().find_deletes(true)])).await.prepare().await.unwrap();
    let sql = "CREATE ROLE relay LOGIN REPLICATION; SELECT postrider.grant_relay('relay');
        GRANT SELECT ON items TO relay; ALTER TABLE items ENABLE ROW LEVEL SECURITY";
    fixture.sql.run(sql).await;
    let url = fixture.database.url_as("relay", None);
    let store = postrider_store_postgres::PostgresStore::open(
        postrider_store_postgres::PostgresConfig::new(url),
    );
    let source =
        PostgresChanges::new(store.await.unwrap(), configure([items().find_deletes(true)]))
            .unwrap();
    source.ready().await.unwrap();
    let mut consumer = TestConsumer::new(source).await;
    while !consumer.list_attention().await.iter().any(|text| text.contains("BYPASSRLS")) {
        consumer.step().await.unwrap();
    }
    fixture.sql.run("INSERT INTO items VALUES (3)").await;
    assert_eq!(consumer.take_ops(1).await, ["insert 3"]);
    fixture.sql.run("ALTER ROLE relay BYPASSRLS").await;
    consumer.finish_snapshots().await;
    assert_eq!(consumer.replica, fixture.read_rows("items").await);
    assert_eq!(consumer.list_attention().await, [""; 0]);
}
