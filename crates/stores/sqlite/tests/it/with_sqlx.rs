//! The adapters for applications that write through `sqlx`.

use std::str::FromStr as _;

use postrider_core::OnDuplicate;
use postrider_core::*;
use postrider_store_sqlite::Outbox;
use sqlx::sqlite::{SqliteConnectOptions, SqlitePool, SqlitePoolOptions};
use uuid::Uuid;

use crate::support::*;

async fn open_pool(fixture: &Fixture, connections: u32) -> SqlitePool {
    let options = SqliteConnectOptions::from_str(&format!("sqlite://{}", fixture.path().display()));
    let options = options.expect("options").busy_timeout(std::time::Duration::from_secs(20));
    SqlitePoolOptions::new()
        .max_connections(connections)
        .connect_with(options)
        .await
        .expect("connect")
}

/// Many at once through a pool of four connections; everything committed arrives, in the
/// order of its key.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_skipped_through_a_pool_of_four() {
    let fixture = Fixture::new(2).await;
    let pool = open_pool(&fixture, 4).await;
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..4 {
        let pool = pool.clone();
        writers.spawn(async move {
            for number in 0..20 {
                let mut tx = pool.begin().await.expect("begin");
                let new = event(&format!("w{writer}"), &number.to_string());
                Outbox::default().append(&mut tx, &[new]).await.expect("append");
                tx.commit().await.expect("commit");
            }
        });
    }
    while let Some(done) = writers.join_next().await {
        done.expect("writer");
    }
    let mut numbers = std::collections::HashMap::<Key, Vec<u32>>::new();
    for record in fixture.drain().await {
        let number = std::str::from_utf8(record.event.payload()).expect("text").parse();
        let own = numbers.entry(record.event.key().clone()).or_default();
        own.push(number.expect("number"));
    }
    assert_eq!(numbers.len(), 4);
    assert!(numbers.values().all(|own| own.iter().copied().eq(0..20)), "{numbers:?}");
}

/// Roll back, then reuse the pooled connection; two appends in one transaction.
#[tokio::test]
async fn an_append_works_after_all_rows_were_deleted() {
    use sqlx::Connection as _;
    let fixture = Fixture::new(1).await;
    let clear = "DELETE FROM postrider_state; DELETE FROM postrider_partition";
    fixture.connect().execute_batch(clear).expect("emptied");
    let options = sqlx::sqlite::SqliteConnectOptions::new().filename(fixture.path());
    let mut connection = sqlx::SqliteConnection::connect_with(&options).await.expect("connected");
    let mut tx = connection.begin().await.expect("begun");
    fixture.store.outbox().append(&mut tx, &[event("a", "1")]).await.expect("appended");
    tx.commit().await.expect("committed");
    assert_eq!(fixture.drain().await.len(), 1);
}

#[tokio::test]
async fn a_reused_connection_carries_nothing_over() {
    let fixture = Fixture::new(1).await;
    let pool = open_pool(&fixture, 1).await;
    let mut tx = pool.begin().await.expect("begin");
    Outbox::default().append(&mut tx, &[event("k", "rolled back")]).await.expect("append");
    drop(tx);
    let mut tx = pool.begin().await.expect("begin");
    Outbox::default().append(&mut tx, &[event("k", "1"), event("k", "2")]).await.expect("append");
    Outbox::default().append(&mut tx, &[event("k", "3")]).await.expect("append");
    tx.commit().await.expect("commit");
    let page = fixture.read_page(&p(0, 1), &Position::START).await;
    assert_eq!(payloads(&page), ["1", "2", "3"]);
}

#[tokio::test]
async fn every_part_and_every_refusal_is_as_with_rusqlite() {
    let fixture = Fixture::new(1).await;
    let pool = open_pool(&fixture, 1).await;
    let id = EventId::from_uuid(Uuid::from_u128(3));
    let mut headers = Headers::new();
    headers.insert("a", "é").expect("valid");
    let octets = ContentType::new("application/octet-stream").expect("valid");
    let new = builder("Zoë").id(id).headers(headers).payload(octets, vec![0, 255, 1]);
    let new = new.build().expect("valid");
    let mut tx = pool.begin().await.expect("begin");
    assert_eq!(
        Outbox::default().append(&mut tx, std::slice::from_ref(&new)).await.expect("append"),
        [id]
    );
    let twice = Outbox::default()
        .append(&mut tx, &[event("k", "lost"), new.clone()])
        .await
        .expect_err("twice");
    assert_eq!(twice.kind(), ErrorKind::Permanent);
    assert!(twice.to_string().contains("appended before"), "{twice}");
    let ignored = Outbox::default()
        .append_with(&mut tx, std::slice::from_ref(&new), OnDuplicate::Ignore)
        .await;
    assert_eq!(ignored.expect("ignored"), [id]);
    tx.commit().await.expect("commit");
    let records = fixture.drain().await;
    assert_eq!(records.len(), 1, "a failed append leaves nothing");
    assert_eq!(records[0].event, new.identified(|| id));
}

#[tokio::test]
async fn a_lock_is_transient_through_sqlx_too() {
    let fixture = Fixture::new(1).await;
    let options = SqliteConnectOptions::from_str(&format!("sqlite://{}", fixture.path().display()));
    let options = options.expect("options").busy_timeout(std::time::Duration::from_millis(20));
    let pool = SqlitePool::connect_with(options).await.expect("connect");
    let mut holder = fixture.connect();
    let held = holder.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate);
    let held = held.expect("begin");
    let mut tx = pool.begin().await.expect("begin");
    let error = Outbox::default().append(&mut tx, &[event("k", "1")]).await.expect_err("locked");
    assert_eq!(error.kind(), ErrorKind::Transient, "{error:?}");
    drop(held);
}

#[tokio::test]
async fn an_inbox_note_shares_the_fate_of_its_sqlx_transaction() {
    let fixture = Fixture::new(1).await;
    let pool = open_pool(&fixture, 1).await;
    let me = consumer("billing");
    let id = EventId::from_uuid(Uuid::from_u128(1));
    for (commit, expected) in [(false, true), (true, true), (true, false)] {
        let mut tx = pool.begin().await.expect("begin");
        assert_eq!(Outbox::default().first_time(&mut tx, &me, id).await.expect("note"), expected);
        if commit { tx.commit().await } else { tx.rollback().await }.expect("end");
    }
}

#[tokio::test]
async fn events_for_later_wait_and_can_be_cancelled() {
    let fixture = Fixture::new(1).await;
    let mut tx = open_pool(&fixture, 1).await.begin().await.expect("begin");
    let outbox = Outbox::default();
    let events =
        ["a", "b"].map(|key| builder(key).not_before(Timestamp::default()).build().unwrap());
    let ids = outbox.append(&mut tx, &events).await.expect("append");
    let again = [builder("c").id(ids[1]).build().expect("valid")];
    outbox.append_with(&mut tx, &again, OnDuplicate::Ignore).await.expect("ignored");
    for expected in [true, false] {
        assert_eq!(outbox.cancel(&mut tx, ids[0]).await.expect("cancel"), expected);
    }
    tx.commit().await.expect("commit");
    assert!(fixture.drain().await.is_empty());
    assert_eq!(fixture.store.move_due(10).await.expect("move").events, 1);
    assert_eq!(fixture.drain().await[0].event.id(), ids[1]);
}
