//! Appending in the caller's own transaction: what stays, in which order, and which refusals.

use std::time::Duration;

use postrider_app::Outbox;
use postrider_core::OnDuplicate;
use postrider_core::limits::MAX_APPEND_EVENTS;
use postrider_core::*;
use postrider_servers::postgres::Version;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio::task::JoinSet;
use tokio_postgres::Client;
use uuid::Uuid;

use crate::support::{
    Fixture, builder, create_database, event, key, on_both_versions, open_session, p, payloads,
    query_value, wait_for_lock_waiter,
};

on_both_versions! {
    a_batch_keeps_its_order_and_shows_with_the_commit_only
    a_given_id_is_appended_once
    an_open_append_of_the_same_id_is_waited_for
    keys_are_locked_until_the_end_and_only_those
    a_deadlock_of_keys_is_transient
    a_batch_of_many_keys_holds_up_its_own_keys_only
    a_transaction_in_the_wrong_state_is_reported
    too_many_events_are_refused_before_any_io
    a_large_batch_arrives_whole
    sql_overloads_and_defaults
    a_refused_value_reads_as_a_sentence
}

fn event_with_id(key_text: &str, id: u128) -> NewEvent {
    builder(key_text).id(EventId::from_uuid(Uuid::from_u128(id))).build().expect("valid")
}

async fn a_batch_keeps_its_order_and_shows_with_the_commit_only(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let mut client = fixture.connect().await;
    let names: Vec<String> = (0..5_000).map(|n| format!("e{n}")).collect();
    let events: Vec<NewEvent> =
        names.iter().enumerate().map(|(n, name)| event(&format!("k{}", n % 7), name)).collect();
    let tx = client.transaction().await.expect("begin");
    Outbox::new().append(&tx, &events[..1]).await.expect("append");
    tx.rollback().await.expect("roll back");
    let tx = client.transaction().await.expect("begin");
    let ids = Outbox::new().append(&tx, &events).await.expect("append");
    assert!(fixture.read_records(&p(0, 1)).await.is_empty());
    tx.commit().await.expect("commit");
    let records = fixture.read_records(&p(0, 1)).await;
    assert_eq!(payloads(&records), names);
    assert_eq!(records.iter().map(|r| r.event.id()).collect::<Vec<_>>(), ids);
    assert!(ids.iter().all(|id| id.as_uuid().get_version_num() == 7));
    // The claims of ids are for callers who give them.
    assert_eq!(query_value::<i64>(&client, "SELECT count(*) FROM postrider.outbox_given").await, 0);
}

async fn a_given_id_is_appended_once(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let mut client = fixture.connect().await;
    let append = async |client: &mut Client, events: &[NewEvent], on_duplicate| {
        let tx = client.transaction().await.expect("begin");
        let appended = Outbox::new().on_duplicate(on_duplicate).append(&tx, events).await;
        if appended.is_ok() {
            tx.commit().await.expect("commit");
        }
        appended
    };
    append(&mut client, &[event_with_id("a", 1)], OnDuplicate::Fail).await.expect("append");
    let fresh = || builder("b").build().expect("valid");
    for events in [
        vec![event_with_id("a", 1)],
        vec![fresh(), event_with_id("a", 1)],
        vec![fresh(), event_with_id("c", 2), event_with_id("d", 2)],
    ] {
        let error = append(&mut client, &events, OnDuplicate::Fail).await.expect_err("twice");
        assert_eq!(error.kind(), ErrorKind::Permanent);
        let id = events.last().and_then(NewEvent::id).expect("given");
        assert!(error.chain().contains(&format!("event {id} was appended before")), "{error}");
    }
    assert_eq!(fixture.read_records(&p(0, 1)).await.len(), 1, "nothing of a failed call stays");
    let events = [event_with_id("x", 1), event_with_id("y", 2), event_with_id("z", 2), fresh()];
    let ids = append(&mut client, &events, OnDuplicate::Ignore).await.expect("append");
    assert_eq!(ids.len(), 4);
    assert_eq!(ids[1], ids[2]);
    append(&mut client, &[event_with_id("x", 1)], OnDuplicate::Ignore).await.expect("append");
    let records = fixture.read_records(&p(0, 1)).await;
    let keys: Vec<_> = records.iter().map(|r| r.event.key().as_str().to_owned()).collect();
    assert_eq!(keys, ["a", "y", "b"]);
}

async fn an_open_append_of_the_same_id_is_waited_for(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let mut first = fixture.connect().await;
    let mut second = fixture.connect().await;
    let watch = fixture.connect().await;
    let outbox = Outbox::new();
    for (commits, kept) in [(false, true), (true, false)] {
        let id = 10 + u128::from(commits);
        let tx = first.transaction().await.expect("begin");
        outbox.append(&tx, &[event_with_id("a", id)]).await.expect("append");
        let late = async {
            let tx = second.transaction().await.expect("begin");
            let appended = outbox.append(&tx, &[event_with_id("b", id)]).await;
            if appended.is_ok() {
                tx.commit().await.expect("commit");
            }
            appended
        };
        let end = async {
            wait_for_lock_waiter(&watch).await;
            if commits {
                tx.commit().await.expect("commit")
            } else {
                tx.rollback().await.expect("roll back")
            }
        };
        let (late, ()) = tokio::join!(late, end);
        assert_eq!(late.is_ok(), kept, "{late:?}");
    }
    assert_eq!(fixture.read_records(&p(0, 1)).await.len(), 2);
}

async fn keys_are_locked_until_the_end_and_only_those(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let mut first = fixture.connect().await;
    let mut second = fixture.connect().await;
    let watch = fixture.connect().await;
    let outbox = Outbox::new();
    let tx = first.transaction().await.expect("begin");
    outbox.append(&tx, &[event("same", "1")]).await.expect("append");
    let other = second.transaction().await.expect("begin");
    // Another key does not wait; the same one does, in a batch and by SQL too.
    outbox.append(&other, &[event("other", "2")]).await.expect("append");
    let waits = async {
        let batch = [event("third", "4"), event("same", "5")];
        outbox.append(&other, &batch).await.expect("append");
        other.commit().await.expect("commit");
    };
    let ends = async {
        wait_for_lock_waiter(&watch).await;
        outbox.append(&tx, &[event("same", "3")]).await.expect("append");
        tx.commit().await.expect("commit");
    };
    tokio::join!(waits, ends);
    let records = fixture.read_records(&p(0, 1)).await;
    let same: Vec<_> = records.iter().filter(|r| r.event.key() == &key("same")).cloned().collect();
    assert_eq!(payloads(&same), ["1", "3", "5"]);
}

async fn a_deadlock_of_keys_is_transient(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let watch = fixture.connect().await;
    let outbox = Outbox::new();
    let mut one_client = fixture.connect().await;
    let mut two_client = fixture.connect().await;
    let first = one_client.transaction().await.expect("begin");
    let second = two_client.transaction().await.expect("begin");
    outbox.append(&first, &[event("a", "1")]).await.expect("append");
    outbox.append(&second, &[event("b", "2")]).await.expect("append");
    let crossing = async {
        wait_for_lock_waiter(&watch).await;
        outbox.append(&second, &[event("a", "4")]).await
    };
    let event_b = [event("b", "3")];
    let (one_end, two_end) = tokio::join!(outbox.append(&first, &event_b), crossing);
    let error = match (one_end, two_end) {
        (Err(error), Ok(_)) | (Ok(_), Err(error)) => error,
        both => panic!("the server ends exactly one: {both:?}"),
    };
    assert_eq!(error.kind(), ErrorKind::Transient, "{error:?}");
    assert!(error.chain().contains("deadlock detected"), "{error}");
}

async fn a_batch_of_many_keys_holds_up_its_own_keys_only(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let mut first = fixture.connect().await;
    let mut second = fixture.connect().await;
    let watch = fixture.connect().await;
    let outbox = Outbox::new();
    let locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    let many: Vec<_> = (0..1_500).map(|n| event(&format!("k{n}"), "x")).collect();
    let tx = first.transaction().await.expect("begin");
    outbox.append(&tx, &many).await.expect("append");
    // 64 is a transaction's share of the lock table, by the default of max_locks_per_transaction.
    assert!(query_value::<i64>(&watch, locks).await < 64);
    let other = second.transaction().await.expect("begin");
    other.batch_execute("SET LOCAL lock_timeout = '5s'").await.expect("set");
    outbox.append(&other, &[event("another", "early")]).await.expect("it does not wait");
    other.commit().await.expect("commit");
    let waits = async {
        let tx = second.transaction().await.expect("begin");
        outbox.append(&tx, &[event("k1499", "late")]).await.expect("append");
        tx.commit().await.expect("commit");
    };
    let ends = async {
        wait_for_lock_waiter(&watch).await;
        tx.commit().await.expect("commit");
    };
    tokio::join!(waits, ends);
    let records = fixture.read_records(&p(0, 1)).await;
    assert_eq!(records.len(), 1_502);
    assert_eq!(payloads(&records[1_501..]), ["late"]);
}

async fn a_transaction_in_the_wrong_state_is_reported(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let mut client = fixture.connect().await;
    let outbox = Outbox::new();
    let events = [event("a", "1"), event("b", "2")];
    let tx = client.build_transaction().read_only(true).start().await.expect("begin");
    let error = outbox.append(&tx, &events[..1]).await.expect_err("READ ONLY");
    assert_eq!(error.kind(), ErrorKind::Permanent, "{error:?}");
    assert!(error.to_string().contains("a transaction that may write"), "{error}");
    let error = outbox.append(&tx, &events).await.expect_err("failed before");
    assert_eq!(error.kind(), ErrorKind::Permanent, "{error:?}");
    assert!(error.to_string().contains("no statement has failed"), "{error}");
    drop(tx);
    let elsewhere = Outbox::new().schema("nowhere");
    let tx = client.transaction().await.expect("begin");
    let error = elsewhere.append(&tx, &events).await.expect_err("no schema");
    assert_eq!(error.kind(), ErrorKind::Permanent, "{error:?}");
    assert!(error.to_string().contains("Postrider's migration"), "{error}");
    drop(tx);
    // A savepoint undoes a failed append alone.
    let mut tx = client.transaction().await.expect("begin");
    outbox.append(&tx, &[event_with_id("a", 7)]).await.expect("append");
    let part = tx.transaction().await.expect("a savepoint");
    outbox.append(&part, &[event("a", "x"), event_with_id("a", 7)]).await.expect_err("twice");
    part.rollback().await.expect("roll back");
    tx.commit().await.expect("commit");
    assert_eq!(fixture.read_records(&p(0, 1)).await.len(), 1);
}

async fn too_many_events_are_refused_before_any_io(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let mut client = fixture.connect().await;
    let many = vec![event("k", "1"); MAX_APPEND_EVENTS + 1];
    let tx = client.transaction().await.expect("begin");
    let error = Outbox::new().append(&tx, &many).await.expect_err("too many");
    assert_eq!(error.kind(), ErrorKind::Permanent);
    assert!(error.to_string().contains("100001 events"), "{error}");
    // The transaction goes on: nothing was sent.
    assert_eq!(Outbox::new().append(&tx, &[]).await.expect("nothing to do"), []);
    tx.query_one("SELECT 1", &[]).await.expect("goes on");
}

async fn a_large_batch_arrives_whole(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let mut client = fixture.connect().await;
    let large = |fill: u8| {
        let octets = ContentType::new("application/octet-stream").expect("valid");
        builder(&format!("k{fill}")).payload(octets, vec![fill; 15 << 20]).build().expect("valid")
    };
    let events: Vec<NewEvent> = (0..5).map(large).collect();
    let tx = client.transaction().await.expect("begin");
    let ids = Outbox::new().append(&tx, &events).await.expect("append");
    tx.commit().await.expect("commit");
    let records = fixture.read_records(&p(0, 1)).await;
    assert_eq!(records.iter().map(|r| r.event.id()).collect::<Vec<_>>(), ids);
    for (fill, record) in (0_u8..).zip(&records) {
        assert!(record.event.payload().iter().all(|byte| *byte == fill));
        assert_eq!(record.event.payload().len(), 15 << 20);
    }
}

const V7: (usize, uuid::Variant) = (7, uuid::Variant::RFC4122);

async fn sql_overloads_and_defaults(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let id = "0192d7a5-8e3b-7000-8000-000000000001";
    for call in [
        "append('k', 'orders', 'OrderPlaced', '{\"a\": 1}')".to_owned(),
        "append('k', 'orders', 'OrderPlaced', '{\"a\": 1}', 'application/json')".to_owned(),
        "append('k', 'orders', 'OrderPlaced', '{\"a\" : 1 }'::json)".to_owned(),
        "append('k', 'orders', 'OrderPlaced', '{\"a\" : 1 }'::jsonb)".to_owned(),
        "append('k', 'orders', 'OrderPlaced', '\\x00ff'::bytea)".to_owned(),
        "append('k', 'orders', 'OrderPlaced', 'x'::varchar)".to_owned(),
        format!(
            "append(key => 'k', topic => 'orders', type => 'OrderPlaced', payload => '', \
             headers => '{{\"a\":\"b\"}}', id => '{id}')"
        ),
        format!("append('k', 'orders', 'OrderPlaced', '', id => '{id}', on_duplicate => 'ignore')"),
        "outbox_append('k', 'orders', 'OrderPlaced', 'last')".to_owned(),
    ] {
        let answer = client.query_one(&format!("SELECT postrider.{call}"), &[]).await;
        answer.unwrap_or_else(|error| panic!("{call}: {error:?}"));
    }
    let records = fixture.read_records(&p(0, 1)).await;
    let seen: Vec<(&str, &[u8])> = records
        .iter()
        .map(|r| (r.event.content_type().as_str(), r.event.payload().as_ref()))
        .collect();
    let text = "text/plain; charset=utf-8";
    let json = "application/json";
    assert_eq!(
        seen,
        [
            (text, &b"{\"a\": 1}"[..]),
            (json, b"{\"a\": 1}"),
            (json, b"{\"a\" : 1 }"),
            (json, b"{\"a\": 1}"),
            ("application/octet-stream", b"\x00\xff"),
            (text, b"x"),
            (text, b""),
            (text, b"last"),
        ]
    );
    assert_eq!(records[6].event.id().to_string(), id);
    let now = std::time::UNIX_EPOCH.elapsed().expect("after 1970").as_millis();
    for record in records.iter().filter(|record| record.event.id().to_string() != id) {
        let made = record.event.id();
        assert_eq!((made.as_uuid().get_version_num(), made.as_uuid().get_variant()), V7);
        let ms = made.as_uuid().as_u128() >> 80;
        assert!(now.abs_diff(ms) < 60_000, "{made} does not begin with the time");
    }
    assert_eq!(records[6].event.headers().get("a"), Some("b"));
    // Another outbox has its functions under its own name only.
    let options = PostgresConfig::new(fixture.database.url()).outbox("orders").partitions(1);
    let orders = PostgresStore::open(options).await.expect("open");
    let sql = "SELECT postrider.orders_append('k', 'orders', 'OrderPlaced', 'x')";
    client.query_one(sql, &[]).await.expect("append");
    let page = Feed::read(&orders, &p(0, 1), &Position::START, crate::support::LIMIT).await;
    assert_eq!(page.expect("read").entries.len(), 1);
}

async fn a_refused_value_reads_as_a_sentence(version: Version) {
    let fixture = Fixture::new(version, 1).await;
    let client = fixture.connect().await;
    let insert = |columns: &str, values: &str| {
        format!("INSERT INTO postrider.outbox ({columns}) VALUES ({values})")
    };
    let plain = "key, topic, type, payload";
    let key = "key must have 1 to 1024 bytes and no control character";
    for (sql, says) in [
        (insert(plain, "'', 't', 'T', ''"), key),
        (insert(plain, "NULL, 't', 'T', 'secret'"), "event_key does not allow null values"),
        (insert("topic, type, payload", "'t', 'T', 'secret'"), "event_key does not allow null"),
        (insert(plain, "'k', NULL, 'T', 'secret'"), "event_topic does not allow null values"),
        (insert(plain, "'k', 't', NULL, 'secret'"), "event_type does not allow null values"),
        (insert(plain, "'k', 't', 'T', NULL"), "event_bytea does not allow null values"),
        (
            "SELECT postrider.append('k', 't', 'T', 'secret', content_type => NULL)".to_owned(),
            "event_content_type does not allow null values",
        ),
        (insert(plain, "repeat('é', 513), 't', 'T', ''"), key),
        ("SELECT postrider.append(repeat('é', 513), 't', 'T', 'secret')".to_owned(), key),
        (
            insert(plain, "'k', E't\\u0085', 'T', ''"),
            "topic must have 1 to 255 bytes and no control character",
        ),
        (insert(plain, "E'k\\n', 't', 'T', ''"), key),
        (
            insert(plain, "'k', 't', repeat('T', 256), ''"),
            "type must have 1 to 255 bytes and no control character",
        ),
        (
            insert(&format!("{plain}, content_type"), "'k', 't', 'T', '', ''"),
            "content type must have 1 to 255 bytes",
        ),
        (
            insert(&format!("{plain}, headers"), "'k', 't', 'T', '', '{\"a b\":\"c\"}'"),
            "headers must be a JSON object of at most 64 strings",
        ),
        (
            insert(&format!("{plain}, headers"), "'k', 't', 'T', '', '{\"a\":\"b\",\"A\":\"c\"}'"),
            "headers must be",
        ),
        (
            insert(plain, "'k', 't', 'T', convert_to(repeat('x', 16777217), 'UTF8')"),
            "payload has more than 16777216 bytes: send a reference instead",
        ),
    ] {
        let error = client.batch_execute(&sql).await.expect_err("refused");
        // The server's log repeats what it says, and that must not be the row.
        assert_eq!(error.as_db_error().and_then(|cause| cause.detail()), None, "{sql}");
        let error = postrider_store_postgres::postgres_error("insert", error);
        assert_eq!(error.kind(), ErrorKind::Permanent);
        assert!(error.chain().contains(says), "{error:?}");
        assert!(!error.chain().contains("Failing row"), "{error:?}");
    }
    for (column, value) in [("xid", "'1'"), ("seq", "1")] {
        let sql = insert(&format!("{plain}, {column}"), &format!("'k', 't', 'T', '', {value}"));
        let refused = client.batch_execute(&sql).await;
        // The owner may give an xid; a seq nobody, without saying so. Roles: `roles.rs`.
        assert_eq!(refused.is_err(), column == "seq");
    }
}

/// Writers of many keys in any order: no deadlock within one call, whatever the order given.
#[tokio::test(flavor = "multi_thread")]
async fn calls_that_lock_many_keys_never_wait_in_a_circle() {
    let database = create_database(Version::V15).await;
    let options = PostgresConfig::new(database.url());
    PostgresStore::open(options).await.expect("open");
    let mut writers = JoinSet::new();
    for writer in 0..4_usize {
        let url = database.url();
        writers.spawn(async move {
            let mut client = open_session(&url).await;
            for round in 0..25 {
                let tx = client.transaction().await.expect("begin");
                let mut events: Vec<_> = (0..40).map(|n| event(&format!("k{n}"), "x")).collect();
                events.rotate_left((writer * 11 + round * 7) % 40);
                if writer % 2 == 1 {
                    events.reverse();
                }
                Outbox::new().append(&tx, &events).await.expect("no deadlock");
                tx.commit().await.expect("commit");
            }
        });
    }
    let all = async { while writers.join_next().await.transpose().expect("succeeds").is_some() {} };
    tokio::time::timeout(Duration::from_secs(60), all).await.expect("in time");
}

/// Whoever waits to lock the whole outbox must not hold up the others, who would queue behind.
#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_that_waits_for_an_open_transaction_holds_up_nobody_else() {
    let fixture = Fixture::new(Version::V15, 4).await;
    let open = fixture.connect().await;
    let append = "SELECT postrider.append('open', 't', 'T', 'x'::text)";
    open.batch_execute(&format!("BEGIN; {append}")).await.expect("appended");
    let url = fixture.database.url();
    let outbox = Outbox::new();
    let bulk: Vec<_> = (0..1_500).map(|n| event(&format!("k{n}"), "x")).collect();
    let bulk = tokio::spawn(async move {
        let mut client = open_session(&url).await;
        let tx = client.transaction().await.expect("begin");
        tx.batch_execute("SELECT postrider.outbox_lock_all()").await.expect("locked");
        let ids = outbox.append(&tx, &bulk).await;
        tx.commit().await.expect("commit");
        ids
    });
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
        AND state = 'active' AND wait_event IN ('relation', 'PgSleep')";
    let other = fixture.connect().await;
    let in_time = Duration::from_secs(20);
    tokio::time::timeout(in_time, async { while query_value::<i64>(&other, waits).await == 0 {} })
        .await
        .expect("the bulk waits");
    for _ in 0..20 {
        let append = "SELECT postrider.append('other', 't', 'T', 'x'::text)";
        let appended = tokio::time::timeout(in_time, other.batch_execute(append)).await;
        appended.expect("it does not queue").expect("appended");
    }
    assert!(!bulk.is_finished(), "the bulk waits for the open transaction");
    open.batch_execute("COMMIT").await.expect("committed");
    let ids = tokio::time::timeout(in_time, bulk).await.expect("in time").expect("no panic");
    assert_eq!(ids.expect("appended").len(), 1_500);
}
