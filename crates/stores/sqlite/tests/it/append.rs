//! Appending inside the caller's transaction.

use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::*;
use uuid::Uuid;

use crate::support::*;

#[tokio::test]
async fn every_part_of_an_event_comes_back_as_it_went_in() {
    let fixture = Fixture::new(4).await;
    let mut headers = Headers::new();
    for (name, value) in [("z", "1"), ("Content-Language", "dé \"x\" \\ \t"), ("a", "")] {
        headers.insert(name, value).expect("valid");
    }
    let octets = ContentType::new("application/octet-stream").expect("valid");
    let bytes: Vec<u8> = (0..=255).collect();
    let id = EventId::from_uuid(Uuid::from_u128(7));
    let new = builder("Zoë 日本").id(id).headers(headers).payload(octets, bytes).build();
    let new = new.expect("within the limits");
    save(&fixture.store, vec![new.clone()]).await.expect("saved");
    let records = fixture.drain().await;
    assert_eq!(records[0].event, new.identified(|| id));
}

#[tokio::test]
async fn an_id_is_appended_once_and_a_failed_append_leaves_nothing() {
    let fixture = Fixture::new(1).await;
    let id = EventId::from_uuid(Uuid::from_u128(1));
    let known = builder("k").id(id).build().expect("valid");
    fixture.append(vec![known.clone()]).await;
    let mut connection = fixture.connect();
    let tx = connection.transaction().expect("begin");
    let error = Outbox::new()
        .append_blocking(&tx, &[event("k", "before"), known.clone()])
        .expect_err("twice");
    assert_eq!(error.kind(), ErrorKind::Permanent);
    assert_eq!(error.code_id(), Some("append.duplicate"));
    Outbox::new().append_blocking(&tx, &[event("k", "after")]).expect("the transaction goes on");
    let ids = Outbox::new()
        .on_duplicate(OnDuplicate::Ignore)
        .append_blocking(&tx, &[known])
        .expect("ignored");
    assert_eq!(ids, [id]);
    tx.commit().expect("commit");
    let texts: Vec<_> = fixture.drain().await.iter().map(|r| r.event.payload().clone()).collect();
    assert_eq!(texts, ["".as_bytes(), b"after"]);
}

/// Two writers; the first statement takes the write lock, so neither meets a snapshot
/// that is too old.
#[tokio::test]
async fn an_append_takes_the_write_lock_with_its_first_statement() {
    let fixture = Fixture::new(1).await;
    let mut one = fixture.connect();
    let mut two = fixture.connect();
    let slow = one.transaction().expect("begin");
    Outbox::new().append_blocking(&slow, &[event("k", "1")]).expect("append");
    two.busy_timeout(Duration::ZERO).expect("set");
    let late = two.transaction().expect("begin");
    let error = Outbox::new().append_blocking(&late, &[event("k", "2")]).expect_err("locked");
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!(error.chain().contains("database is locked"), "{error}");
    slow.commit().expect("commit");
    Outbox::new()
        .append_blocking(&late, &[event("k", "2")])
        .expect("the lock is free, the snapshot is new");
    late.commit().expect("commit");
    let page = fixture.read_page(&p(0, 1), &Position::START).await;
    assert_eq!(payloads(&page), ["1", "2"]);
}

/// An append on a transaction that has ended is an error, never lost in silence.
#[tokio::test]
async fn an_append_after_the_end_of_its_transaction_is_refused() {
    let fixture = Fixture::new(1).await;
    let mut connection = fixture.connect();
    let tx = connection.transaction().expect("begin");
    tx.execute_batch("COMMIT").expect("ended behind its back");
    let error = Outbox::new().append_blocking(&tx, &[event("k", "1")]).expect_err("no transaction");
    assert_eq!(error.code_id(), Some("append.transaction"));
}

/// A deferred transaction that has read cannot write after another; the error says why.
#[tokio::test]
async fn a_read_before_a_write_names_the_remedy() {
    let fixture = Fixture::new(1).await;
    let mut connection = fixture.connect();
    let tx = connection.transaction().expect("begin");
    let count: i64 =
        tx.query_row("SELECT count(*) FROM postrider_outbox", [], |row| row.get(0)).expect("read");
    assert_eq!(count, 0);
    fixture.append(vec![event("k", "1")]).await;
    let error = Outbox::new().append_blocking(&tx, &[event("k", "2")]).expect_err("stale");
    assert_eq!(error.kind(), ErrorKind::Transient);
    let cause = tx.execute("DELETE FROM postrider_inbox", []).expect_err("stale");
    let error = postrider_store_sqlite::sqlite_error("write", cause);
    assert!(error.to_string().contains("with BEGIN IMMEDIATE"), "{error}");
}
