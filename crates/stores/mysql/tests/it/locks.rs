//! Who waits for whom. Locks are held until the test frees them, so any wait becomes an error.

use std::time::Duration;

use futures_util::future::join_all;
use mysql_async::prelude::Queryable;
use postrider_app::Outbox;
use postrider_conformance::samples::{consumer, event, event_with_id, fresh_id, later_event};
use postrider_core::{
    Checkpoints, Feed, LaterEvents, OnDuplicate, Position, Retention, RetentionPolicy, Tally,
    Timestamp,
};
use postrider_servers::mysql::{Version, shared};

use crate::support::{Fixture, only};

on_all_servers! {
    sixteen_writers_and_the_relay_never_wait_for_each_other
    an_open_transaction_holds_only_its_own_key
    under_read_committed_an_undone_append_blocks_nobody
    a_refused_batch_leaves_nothing_and_blocks_nobody
    writers_do_not_wait_while_due_events_are_inserted
    writers_do_not_wait_while_a_batch_is_inserted
    rows_newer_than_the_snapshot_fail_no_call
}

/// Halts `work` after a change of a table, with all its locks, while sixteen writers commit.
async fn write_during(fixture: &Fixture, change: &str, work: impl Future<Output = ()>) {
    let mut gate = fixture.begin().await;
    gate.query_drop(format!("DO GET_LOCK(CONCAT(DATABASE(), '{change}'), 60)")).await.unwrap();
    let write = async {
        let halted = format!("SELECT 1 WHERE IS_USED_LOCK(CONCAT('{change}', DATABASE()))");
        while gate.query_first::<u8, _>(halted.as_str()).await.unwrap().is_none() {}
        let batches: Vec<_> = (0..16).map(|n| vec![event(&format!("k{n}"), n); 2]).collect();
        join_all(batches.iter().map(|events| fixture.append(events))).await;
        gate.disconnect().await.unwrap();
    };
    tokio::join!(work, write);
}

async fn sixteen_writers_and_the_relay_never_wait_for_each_other(version: Version) {
    let fixture = Fixture::open(shared(version).unwrap()).await;
    let store = &fixture.store;
    fixture.sql(
        "CREATE TRIGGER moved AFTER DELETE ON postrider_outbox FOR EACH ROW
            DO IF(OLD.`key` = 'last', GET_LOCK(CONCAT('moved', DATABASE()), 0)
                + GET_LOCK(CONCAT(DATABASE(), 'moved'), 60), 0);
        CREATE TRIGGER pruned AFTER UPDATE ON postrider_state FOR EACH ROW
            DO GET_LOCK(CONCAT('pruned', DATABASE()), 0)
                + GET_LOCK(CONCAT(DATABASE(), 'pruned'), 60);
        CREATE TRIGGER audited AFTER UPDATE ON postrider_leases FOR EACH ROW DO 0;
        CREATE TRIGGER due AFTER DELETE ON postrider_later FOR EACH ROW
            DO GET_LOCK(CONCAT('due', DATABASE()), 0)
                + GET_LOCK(CONCAT(DATABASE(), 'due'), 60)",
    );
    fixture.append(&Vec::from_iter((0..16).map(|n| event(&format!("k{n}"), n)))).await;
    let mut open = fixture.begin().await;
    Outbox::new().append(&mut open, &[event("open", 99)]).await.unwrap();
    let due = later_event(fresh_id(), "due", 0, Timestamp::from_millis(1));
    fixture.append(&[due, event("last", 0)]).await;
    write_during(&fixture, "moved", async { drop(store.head(&only()).await.unwrap()) }).await;

    let lease = fixture.acquire().await;
    let head = store.head(&only()).await.unwrap();
    store.advance(&lease, &consumer("c"), &head, Tally::default()).await.unwrap();
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 99, dry_run: false };
    let prune = async { assert_eq!(store.prune(Some(&lease), &policy).await.unwrap().events, 49) };
    write_during(&fixture, "pruned", prune).await;
    let move_due = async { assert_eq!(store.move_due(9).await.unwrap().events, 1) };
    write_during(&fixture, "due", move_due).await;

    open.query_drop("COMMIT").await.unwrap();
    assert_eq!(store.progress().await.unwrap()[0].pending, 66);
    assert_eq!(fixture.read_numbers(&head).await.len(), 66);
}

async fn an_open_transaction_holds_only_its_own_key(version: Version) {
    let fixture = Fixture::open(shared(version).unwrap()).await;
    let due = |key, number| later_event(fresh_id(), key, number, Timestamp::from_millis(1));
    let outbox = Outbox::new();
    let first = [event_with_id(fresh_id(), "a", 1)];
    fixture.append(&first).await;
    let mut open = fixture.begin().await;
    outbox.append(&mut open, &[event("a", 4)]).await.unwrap();
    // Each of these would lock a gap if it were done in the obvious way.
    Outbox::new().on_duplicate(OnDuplicate::Ignore).append(&mut open, &first).await.unwrap();
    outbox.append(&mut open, &first).await.unwrap_err();
    assert!(!outbox.cancel(&mut open, fresh_id()).await.unwrap());

    fixture.append(&[due("a", 5), due("a", 6), event("A", 2), due("b", 3)]).await;
    assert_eq!(fixture.store.move_due(1).await.unwrap().events, 1);
    assert_eq!(fixture.read_numbers(&Position::START).await, [1, 2, 3]);
    let waited = outbox.append(&mut fixture.begin().await, &[event("a", 0)]).await;
    assert!(waited.unwrap_err().is_retryable());
    open.query_drop("COMMIT").await.unwrap();
    fixture.store.move_due(9).await.unwrap();
    assert_eq!(fixture.read_numbers(&Position::START).await, [1, 2, 3, 4, 5, 6]);
}

async fn under_read_committed_an_undone_append_blocks_nobody(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let mut open = fixture.begin().await;
    let script = "COMMIT; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; BEGIN;
        CALL postrider_append_json('z', 't', 'T', '1'); SAVEPOINT x;
        CALL postrider_append_json('a', 't', 'T', '2'); ROLLBACK TO x";
    open.query_drop(script).await.unwrap();
    fixture.append(&[event("b", 3)]).await;
    assert_eq!(fixture.read_numbers(&Position::START).await, [3]);
}

async fn a_refused_batch_leaves_nothing_and_blocks_nobody(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let due = |key, number| later_event(fresh_id(), key, number, Timestamp::from_millis(1));
    let twice = event_with_id(fresh_id(), "a", 3);
    let mut open = fixture.begin().await;
    Outbox::new().append(&mut open, &[event("a", 1)]).await.unwrap();
    let batch = [twice.clone(), due("a", 9), twice.clone()];
    assert!(!Outbox::new().append(&mut open, &batch).await.unwrap_err().is_retryable());
    fixture.append(&[event("b", 2), due("b", 4)]).await;
    Outbox::new().append(&mut open, &[twice]).await.unwrap();
    open.query_drop("COMMIT").await.unwrap();
    fixture.store.move_due(9).await.unwrap();
    assert_eq!(fixture.read_numbers(&Position::START).await, [1, 2, 3, 4]);
}

async fn writers_do_not_wait_while_due_events_are_inserted(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    fixture.sql(
        "CREATE TRIGGER due AFTER INSERT ON postrider_outbox FOR EACH ROW
            DO IF(NEW.connection_id IS NULL, GET_LOCK(CONCAT('due', DATABASE()), 0)
                + GET_LOCK(CONCAT(DATABASE(), 'due'), 60), 0)",
    );
    let due = |number| later_event(fresh_id(), "due", number, Timestamp::from_millis(1));
    fixture.append(&[due(98), due(99)]).await;
    let move_due = async { assert_eq!(fixture.store.move_due(9).await.unwrap().events, 2) };
    write_during(&fixture, "due", move_due).await;
    assert!(fixture.read_numbers(&Position::START).await.starts_with(&[98, 99]));
}

async fn writers_do_not_wait_while_a_batch_is_inserted(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    fixture.sql(
        "CREATE TRIGGER batch AFTER INSERT ON postrider_outbox FOR EACH ROW
            DO IF(NEW.`key` = 'batch', GET_LOCK(CONCAT('batch', DATABASE()), 0)
                + GET_LOCK(CONCAT(DATABASE(), 'batch'), 60), 0)",
    );
    let batch = [event("batch", 98), event("batch", 99)];
    write_during(&fixture, "batch", fixture.append(&batch)).await;
    assert!(fixture.read_numbers(&Position::START).await.starts_with(&[98, 99]));
}

async fn rows_newer_than_the_snapshot_fail_no_call(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let outbox = Outbox::new();
    let mut old = fixture.begin().await;
    let script = "SET @unused = 0 /*M!101108 , innodb_snapshot_isolation = 1 */;
        START TRANSACTION WITH CONSISTENT SNAPSHOT";
    old.query_drop(script).await.unwrap();
    let id = fresh_id();
    let events = [event("a", 1), later_event(id, "a", 2, Timestamp::from_millis(1))];
    fixture.append(&events).await;
    fixture.sql(&format!("BEGIN; CALL postrider_first_time('c', '{id}'); COMMIT"));

    Outbox::new().on_duplicate(OnDuplicate::Ignore).append(&mut old, &events).await.unwrap();
    assert!(outbox.cancel(&mut old, id).await.unwrap());
    assert!(!outbox.first_time(&mut old, "c", id).await.unwrap());
}
