//! Slots that are lost, servers that restart, and consumers that are removed.
//!
//! Invariant: a gap in the stream is either mended or reported, never passed over.

use postrider_core::*;
use postrider_servers::postgres::{Options, Shutdown, Version};
use postrider_source_postgres_changes::*;

use crate::support::*;

const ROWS: &str = "INSERT INTO items SELECT generate_series(1, 4)";
const DROP_SLOT: &str = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
const ADVANCE_SLOT: &str =
    "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) FROM pg_replication_slots";

async fn stop(fixture: &Fixture, consumer: &mut TestConsumer) {
    consumer.kill();
    fixture.sql.wait_until("NOT EXISTS (SELECT FROM pg_replication_slots WHERE active)").await;
}

async fn miss_changes(fixture: &Fixture, consumer: &mut TestConsumer, loss: &str) {
    stop(fixture, consumer).await;
    let sql = "SET synchronous_commit = on; DELETE FROM items WHERE id IN (2, 5);
        UPDATE items SET n = 1 WHERE id = 3; INSERT INTO items VALUES (6)";
    fixture.sql.run(sql).await;
    fixture.sql.run(loss).await;
}

#[tokio::test]
async fn a_lost_slot_stops_the_sink_unless_a_snapshot_is_allowed() {
    for (loss, words) in [(DROP_SLOT, "is gone"), (ADVANCE_SLOT, "has passed the checkpoint")] {
        let fixture = Fixture::new(&[ITEMS, ROWS].concat()).await;
        let mut consumer = fixture.start(configure([items()])).await;
        consumer.finish_snapshots().await;
        miss_changes(&fixture, &mut consumer, loss).await;
        let error = consumer.find_error().await;
        assert_eq!(error.kind(), ErrorKind::Permanent);
        assert!(error.chain().contains(words) && error.chain().contains("when_needed"), "{error}");
        assert_eq!(consumer.list_attention().await, [error.chain()]);
    }
}

#[tokio::test]
async fn a_repair_allows_one_snapshot_and_only_where_a_copy_can_be_the_cause() {
    for (mode, loss, is_repaired) in [
        (SnapshotMode::Initial, DROP_SLOT, true),
        (SnapshotMode::Initial, ADVANCE_SLOT, false),
        (SnapshotMode::Never, DROP_SLOT, false),
    ] {
        let fixture = Fixture::new(&[ITEMS, ROWS].concat()).await;
        let mut consumer =
            fixture.start(configure([items().find_deletes(true)]).snapshot(mode)).await;
        consumer.finish_snapshots().await;
        miss_changes(&fixture, &mut consumer, loss).await;
        consumer.source.repair_copy().await.unwrap();
        if is_repaired {
            consumer.step().await.unwrap();
            consumer.finish_snapshots().await;
            assert_eq!(consumer.replica, fixture.read_rows("items").await);
            stop(&fixture, &mut consumer).await;
            fixture.sql.run(DROP_SLOT).await;
        }
        let error = consumer.find_error().await.chain();
        assert!(error.contains("has missed changes"), "{error}");
        assert_eq!(error.contains("run postrider init"), is_repaired, "{error}");
    }
}

#[tokio::test]
async fn after_a_lost_slot_a_snapshot_also_finds_the_deleted_rows() {
    for loss in [DROP_SLOT, ADVANCE_SLOT] {
        let fixture = Fixture::new(&[ITEMS, ROWS].concat()).await;
        let config = configure([items().find_deletes(true)]).snapshot(SnapshotMode::WhenNeeded);
        let mut consumer = fixture.start(config).await;
        consumer.finish_snapshots().await;
        fixture.sql.run("INSERT INTO items VALUES (5)").await;
        consumer.take(5).await;
        miss_changes(&fixture, &mut consumer, loss).await;
        // A kill after the new slot is made and before the first checkpoint must not hide the gap.
        consumer.read().await.unwrap();
        stop(&fixture, &mut consumer).await;
        consumer.step().await.unwrap();
        consumer.finish_snapshots().await;
        let mut ops = consumer.take_ops(6).await;
        ops[4..].sort();
        assert_eq!(ops, ["read 1", "read 3", "read 4", "read 6", "delete 2", "delete 5"]);
        assert_eq!(consumer.replica, fixture.read_rows("items").await);
        fixture.sql.wait_until("SELECT count(*) = 4 FROM postrider.change_key").await;
    }
}

#[tokio::test]
async fn the_server_can_stop_while_the_sink_takes_nothing_and_the_stream_goes_on() {
    let fixture = Fixture::new(ITEMS).await;
    let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
    fixture.sql.run("INSERT INTO items SELECT generate_series(1, 3000)").await;
    consumer.take(1).await;
    let server = std::sync::Arc::clone(&fixture.server);
    tokio::task::spawn_blocking(move || server.restart(Shutdown::Fast)).await.unwrap().unwrap();
    connect(&fixture.database.url()).await.run("INSERT INTO items VALUES (0)").await;
    while consumer.source.report().await.is_err() {}
    let expected = (2..=3000).chain([0]).map(|id| format!("insert {id}"));
    assert_eq!(consumer.take_ops(3000).await, Vec::from_iter(expected));
}

#[tokio::test]
async fn the_slot_follows_the_log_of_other_tables_and_goes_with_its_consumer() {
    let fixture = Fixture::new(&[ITEMS, ROWS].concat()).await;
    let mut consumer = fixture.start(configure([items().find_deletes(true)])).await;
    fixture.sql.run("CREATE TABLE other AS SELECT generate_series(1, 50000)").await;
    let lsn = fixture.sql.read("pg_current_wal_lsn()").await;
    fixture.sql.run("INSERT INTO other SELECT generate_series(1, 50000)").await;
    let passed = format!("SELECT confirmed_flush_lsn >= '{lsn}' FROM pg_replication_slots");
    tokio::select! {
        () = fixture.sql.wait_until(&passed) => {}
        error = consumer.find_error() => panic!("{error}"),
    }
    stop(&fixture, &mut consumer).await;
    consumer.source.store().release(&consumer.lease).await.unwrap();
    assert!(consumer.source.remove_consumer(&consumer.name, None).await.unwrap());
    let left = "(SELECT count(*) FROM pg_replication_slots)
        + (SELECT count(*) FROM postrider.change_state)
        + (SELECT count(*) FROM postrider.change_key)";
    assert_eq!(fixture.sql.read(left).await, "0");
}

#[tokio::test]
async fn a_server_without_room_for_a_sinks_slot_is_reported() {
    let options = Options::new(Version::V18).setting("max_replication_slots = 1");
    let fixture = Fixture::with(options, ITEMS).await;
    let source = fixture.open(configure([items()])).await;
    source.prepare().await.unwrap();
    fixture.sql.run("SELECT pg_create_physical_replication_slot('standby')").await;
    let mut consumer = TestConsumer::new(source).await;
    let is_reported = async |consumer: &TestConsumer| {
        consumer.list_attention().await.iter().any(|text| text.contains("all replication slots"))
    };
    assert!(is_reported(&consumer).await, "before the first run");
    consumer.find_error().await;
    assert!(is_reported(&consumer).await, "after it");
    consumer.kill();
    fixture.sql.run("SELECT pg_drop_replication_slot('standby')").await;
    consumer.step().await.unwrap();
    assert!(!is_reported(&consumer).await, "its own slot takes the last place");
}

async fn wait_for_free_slot(fixture: &Fixture) {
    fixture.sql.wait_until("NOT EXISTS (SELECT FROM pg_replication_slots WHERE active)").await;
}

#[tokio::test]
async fn rows_that_share_a_log_record_resume_one_by_one() {
    let fixture = Fixture::new(ITEMS).await;
    let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
    fixture.sql.run("COPY items (id) FROM PROGRAM 'seq 350'").await;
    while consumer.entries.len() < 350 {
        consumer.step().await.unwrap();
        consumer.kill();
    }
    assert_eq!(
        consumer.take_ops(350).await,
        Vec::from_iter((1..=350).map(|id| format!("insert {id}")))
    );
}

#[tokio::test]
async fn the_first_change_after_a_restart_is_neither_skipped_nor_repeated() {
    let fixture = Fixture::new(ITEMS).await;
    let mut consumer = fixture.start(configure([items()]).snapshot(SnapshotMode::Never)).await;
    // It begins before all others and commits after them.
    let early = connect(&fixture.database.url()).await;
    early.run("BEGIN; INSERT INTO items VALUES (0)").await;
    for id in 1..=4 {
        consumer.kill();
        fixture.sql.run(&format!("INSERT INTO items VALUES ({id})")).await;
        assert_eq!(consumer.take_ops(1).await, [format!("insert {id}")]);
    }
    consumer.kill();
    early.run("COMMIT").await;
    assert_eq!(consumer.take_ops(1).await, ["insert 0"]);
}

#[tokio::test]
async fn a_slot_that_was_made_again_under_its_name_is_a_gap() {
    let fixture = Fixture::new(ITEMS).await;
    let mut consumer = fixture.start(configure([items()])).await;
    consumer.kill();
    wait_for_free_slot(&fixture).await;
    let slot = fixture.sql.read("SELECT slot_name FROM pg_replication_slots").await;
    fixture.sql.run(&format!("SELECT pg_drop_replication_slot('{slot}')")).await;
    fixture.sql.run("INSERT INTO items VALUES (1)").await;
    fixture
        .sql
        .run(&format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"))
        .await;
    assert!(consumer.find_error().await.chain().contains("has missed changes"));
}

#[tokio::test]
async fn a_publication_that_is_younger_than_the_slot_is_mended_by_a_snapshot() {
    for version in Version::ALL {
        let fixture = Fixture::with(Options::new(version), ITEMS).await;
        let mut consumer =
            fixture.start(configure([items()]).snapshot(SnapshotMode::WhenNeeded)).await;
        consumer.finish_snapshots().await;
        consumer.kill();
        wait_for_free_slot(&fixture).await;
        fixture.sql.run("DROP PUBLICATION postrider_outbox").await;
        fixture.sql.run("INSERT INTO items VALUES (1)").await;
        consumer.source.prepare().await.unwrap();
        assert_eq!(consumer.take_ops(1).await, ["read 1"]);
    }
}
