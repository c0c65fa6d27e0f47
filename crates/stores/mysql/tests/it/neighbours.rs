//! What the outbox costs the application: writers of other keys never wait, whatever their size.

use std::time::Duration;

use futures_util::future::join_all;
use mysql_async::prelude::Queryable;
use postrider_app::Outbox;
use postrider_conformance::samples::{consumer, event, sized_event};
use postrider_core::limits::MAX_PAYLOAD_BYTES;
use postrider_core::{
    AttemptLog, Checkpoints, DeadLetterFilter, DeadLetterState, DeadLetters, Feed, NewDeadLetter,
    Position, Retention, RetentionPolicy, Tally,
};
use postrider_servers::mysql::{Options, Version, shared};
use postrider_store_mysql::{MySqlConfig, schema_sql};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::support::{Fixture, connect, is_locking_a_key, only, wait_for_sessions};

on_all_servers! {
    twenty_open_transactions_of_different_keys_never_wait
    #[ignore = "slow"]
    transactions_of_twenty_thousand_keys_never_wait
    shared_keys_are_delivered_in_the_order_of_the_commits
    an_append_does_not_fix_the_snapshot
    a_new_key_that_is_rolled_back_holds_up_no_other
    retention_forgets_only_the_keys_that_are_idle
    the_script_runs_again_beside_an_open_append_whatever_the_session
    a_prepared_transaction_keeps_its_key_through_a_restart
    an_event_that_fills_a_packet_can_be_parked
}

/// All transactions stay open until each has appended, so any wait for a lock fails.
async fn append_side_by_side(version: Version, most_keys: u32) {
    for has_rows in [false, true] {
        append_with_isolation(version, most_keys, "REPEATABLE READ", has_rows).await;
    }
}

/// With `has_rows`, every other key has its row, so new rows split pages that hold locked ones.
async fn append_with_isolation(version: Version, most_keys: u32, isolation: &str, has_rows: bool) {
    let fixture = Fixture::open(shared(version).unwrap()).await;
    let mut rng = StdRng::seed_from_u64(1);
    let mut sizes = vec![1, most_keys];
    sizes.resize_with(20, || f64::from(most_keys).powf(rng.random()) as u32);
    let mut total: u32 = sizes.iter().sum();
    if has_rows {
        for (writer, size) in sizes.iter().enumerate() {
            let events = (0..size / 2).map(|n| event(&format!("{writer}-{}", 2 * n), 0));
            fixture.append(&Vec::from_iter(events)).await;
            total += size / 2;
        }
    }
    let write = async |(writer, &size): (usize, &u32)| {
        let mut tx = fixture.begin().await;
        let begin = format!("COMMIT; SET TRANSACTION ISOLATION LEVEL {isolation}; BEGIN");
        tx.query_drop(begin).await.unwrap();
        let events = Vec::from_iter((0..size).map(|n| event(&format!("{writer}-{n}"), 0)));
        for part in events.chunks(if writer % 2 == 0 { 1 } else { usize::MAX }) {
            Outbox::new().append(&mut tx, part).await.unwrap();
        }
        tx
    };
    for mut tx in join_all(sizes.iter().enumerate().map(write)).await {
        tx.query_drop("COMMIT").await.unwrap();
    }
    assert_eq!(fixture.read_after(&Position::START).await.len(), total as usize);
}

async fn twenty_open_transactions_of_different_keys_never_wait(version: Version) {
    append_side_by_side(version, 1_000).await;
    append_with_isolation(version, 1_000, "READ COMMITTED", true).await;
}

async fn transactions_of_twenty_thousand_keys_never_wait(version: Version) {
    append_side_by_side(version, 20_000).await;
}

/// A transaction draws its turn after its append, so the turns of a key are in commit order.
async fn shared_keys_are_delivered_in_the_order_of_the_commits(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let turns = std::sync::Mutex::new(Vec::new());
    let write = async |writer: u64| {
        let mut rng = StdRng::seed_from_u64(writer);
        let mut tx = connect(&fixture.database.url()).await;
        for number in writer * 10..writer * 10 + 10 {
            let mut keys = ["a", "b", "c", "d", "e", "f"];
            keys.shuffle(&mut rng);
            let keys = keys[..rng.random_range(1..4)].to_vec();
            let events = Vec::from_iter(keys.iter().map(|key| event(key, number)));
            tx.query_drop("BEGIN").await.unwrap();
            Outbox::new().append(&mut tx, &events).await.unwrap();
            turns.lock().unwrap().extend(keys.iter().map(|key| (key.to_string(), number)));
            tx.query_drop("COMMIT").await.unwrap();
        }
    };
    join_all((0..20).map(write)).await;
    let read = fixture.read_after(&Position::START).await;
    let keys = read.iter().map(|entry| entry.key().unwrap().to_string());
    let mut delivered = Vec::from_iter(keys.zip(fixture.read_numbers(&Position::START).await));
    let mut turns = turns.into_inner().unwrap();
    for list in [&mut delivered, &mut turns] {
        list.sort_by(|a, b| a.0.cmp(&b.0));
    }
    assert_eq!(delivered, turns);
}

async fn an_append_does_not_fix_the_snapshot(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let mut tx = fixture.begin().await;
    for events in [&[event("a", 1)][..], &[event("a", 2), event("b", 3)]] {
        Outbox::new().append(&mut tx, events).await.unwrap();
    }
    fixture.sql("INSERT INTO orders (id) VALUES ('later')");
    assert_eq!(tx.query_first("SELECT COUNT(*) FROM orders").await.unwrap(), Some(1));
}

async fn a_new_key_that_is_rolled_back_holds_up_no_other(version: Version) {
    let fixture = Fixture::open(shared(version).unwrap()).await;
    let [mut first, mut waiter] = [fixture.begin().await, fixture.begin().await];
    let new = [event("new", 1)];
    Outbox::new().append(&mut first, &new).await.unwrap();
    waiter.query_drop("SET innodb_lock_wait_timeout = 60").await.unwrap();
    let roll_back = async {
        wait_for_sessions(&fixture.database, 1, is_locking_a_key).await;
        first.query_drop("ROLLBACK").await.unwrap();
    };
    let outbox = Outbox::new();
    tokio::join!(outbox.append(&mut waiter, &new), roll_back).0.unwrap();
    fixture.append(&[event("other", 2)]).await;
}

async fn retention_forgets_only_the_keys_that_are_idle(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let store = &fixture.store;
    fixture.append(&[event("idle", 1), event("open", 2), event("again", 3)]).await;
    let lease = fixture.acquire().await;
    let head = store.head(&only()).await.unwrap();
    store.advance(&lease, &consumer("c"), &head, Tally::default()).await.unwrap();
    fixture.append(&[event("again", 4)]).await;
    let mut open = fixture.begin().await;
    Outbox::new().append(&mut open, &[event("open", 5)]).await.unwrap();
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 99, dry_run: false };
    assert_eq!(store.prune(Some(&lease), &policy).await.unwrap().events, 3);
    open.query_drop("COMMIT").await.unwrap();
    let rows = "SELECT SUM(used_ms > 0), SUM(LENGTH(hash) = 7) FROM postrider_keys";
    assert_eq!(fixture.sql(rows), "2|2");
}

async fn the_script_runs_again_beside_an_open_append_whatever_the_session(version: Version) {
    let database = shared(version).unwrap();
    let script = schema_sql(&MySqlConfig::new(database.url()).partitions(1));
    let script = format!("SET NAMES utf8 COLLATE utf8_unicode_ci, autocommit = 0; {script}");
    connect(&database.url()).await.query_drop(&script).await.unwrap();
    assert_eq!(database.sql("SELECT version FROM postrider_state").unwrap(), "5");
    let fixture = Fixture::open(database).await;
    assert!(fixture.store.repairs().is_empty());
    let mut open = fixture.begin().await;
    Outbox::new().append(&mut open, &[event("a", 1), event("b", 2)]).await.unwrap();
    let mut other = fixture.begin().await;
    let again = async { other.query_iter(script).await?.drop_result().await }.await;
    // MySQL locks a procedure's name for each transaction that has called it.
    let waits = !fixture.database.version().is_mariadb();
    assert_eq!(again.is_err_and(|error| error.to_string().contains("1205")), waits);
}

async fn a_prepared_transaction_keeps_its_key_through_a_restart(version: Version) {
    let server = Options::new(version).launch().unwrap();
    let fixture = Fixture::open(server.create_database().unwrap()).await;
    fixture.append(&[event("a", 1)]).await;
    fixture.sql(
        "XA START 'x'; CALL postrider_append_json('a', 't', 'T', '2'); XA END 'x'; XA PREPARE 'x'",
    );
    server.stop().unwrap();
    server.start().unwrap();
    let waited = Outbox::new().append(&mut fixture.begin().await, &[event("a", 3)]).await;
    assert!(waited.unwrap_err().is_retryable());
    fixture.sql("XA COMMIT 'x'");
}

async fn an_event_that_fills_a_packet_can_be_parked(version: Version) {
    let server = Options::new(version).setting("max_allowed_packet=16M").launch().unwrap();
    let fixture = Fixture::open(server.create_database().unwrap()).await;
    fixture.append(&[sized_event("small", 1, 100)]).await;
    fixture.sql(&format!(
        "BEGIN; CALL postrider_append('k', 't', 'T', REPEAT(x'78ff', {MAX_PAYLOAD_BYTES} DIV 2),
            NULL, NULL, NULL, NULL, NULL); COMMIT"
    ));
    let entries = fixture.read_after(&Position::START).await;
    let state = DeadLetterState::Parked;
    let to_letter = |entry| NewDeadLetter {
        entry,
        state,
        reason: "big".to_owned(),
        attempts: 1,
        log: AttemptLog::default(),
    };
    let letters = Vec::from_iter(entries.iter().cloned().map(to_letter));
    fixture.store.park(&fixture.acquire().await, &consumer("c"), &letters).await.unwrap();
    let parked = fixture.store.list(&DeadLetterFilter::default(), None, 9).await.unwrap();
    assert!(parked.iter().map(|letter| &letter.entry).eq(&entries));
}
