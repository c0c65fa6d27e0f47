//! Every way of appending takes the same locks: the fast paths and the general path.

use std::sync::Mutex;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::join_all;
use mysql_async::prelude::Queryable;
use postrider_conformance::samples::{event, fresh_id, later_event};
use postrider_core::{LaterEvents, Position, Timestamp};
use postrider_servers::mysql::{Version, shared};
use serde_json::json;

use crate::support::{
    Fixture, connect, is_locking_a_key, is_waiting_for_a_table, wait_for_sessions,
};

on_all_servers! {
    all_ways_of_appending_to_one_key_keep_the_order_of_the_commits
    a_due_event_waits_for_every_kind_of_open_append
    no_append_deadlocks_with_the_table_locks_of_a_dump
}

const WAYS: usize = 5;

/// Returns calls without their procedure's prefix. Each appends `number` once to the key `k`.
fn list_calls(number: u64) -> [String; WAYS] {
    let base64 = BASE64_STANDARD.encode(number.to_string());
    let build = |key: &str| json!({ "key": key, "topic": "t", "type": "T", "base64": base64 });
    let mut later = build("later");
    later["not_before"] = json!("2999-01-01T00:00:00Z");
    [
        format!("append_json('k', 't', 'T', '{number}')"),
        format!("append('k', 't', 'T', '{number}', NULL, NULL, '{}', NULL, NULL)", fresh_id()),
        format!("append_many('{}', NULL)", json!([build("k")])),
        format!("append_many('{}', NULL)", json!([build(&format!("k{number}")), build("k")])),
        format!("append_many('{}', NULL)", json!([later, build("k")])),
    ]
}

/// A writer that took no lock would overtake those that pause between their append and commit.
async fn all_ways_of_appending_to_one_key_keep_the_order_of_the_commits(version: Version) {
    let fixture = Fixture::open(shared(version).unwrap()).await;
    let commits = Mutex::new(Vec::new());
    let write = async |writer: usize| {
        let mut tx = connect(&fixture.database.url()).await;
        for number in (writer as u64 * 20..).take(20) {
            let call = &list_calls(number)[writer % WAYS];
            tx.query_drop("BEGIN").await.unwrap();
            tx.query_drop(format!("CALL postrider_{call}")).await.unwrap();
            tokio::time::sleep(Duration::from_millis(number % 3 * 10)).await;
            commits.lock().unwrap().push(number);
            tx.query_drop("COMMIT").await.unwrap();
        }
    };
    join_all((0..2 * WAYS).map(write)).await;
    let read = fixture.read_after(&Position::START).await;
    let numbers = read.iter().zip(fixture.read_numbers(&Position::START).await);
    let of_key = numbers.filter(|(entry, _)| entry.key().unwrap().as_str() == "k");
    assert_eq!(Vec::from_iter(of_key.map(|(_, number)| number)), commits.into_inner().unwrap());
}

async fn a_due_event_waits_for_every_kind_of_open_append(version: Version) {
    let fixture = Fixture::open(shared(version).unwrap()).await;
    let due = |key| later_event(fresh_id(), key, 0, Timestamp::from_millis(1));
    let mut tx = connect(&fixture.database.url()).await;
    for isolation in ["REPEATABLE READ", "READ COMMITTED"] {
        for call in list_calls(1) {
            fixture.append(&[due("k"), due("other")]).await;
            let begin = format!("SET TRANSACTION ISOLATION LEVEL {isolation}; BEGIN");
            tx.query_drop(begin).await.unwrap();
            tx.query_drop(format!("CALL postrider_{call}")).await.unwrap();
            assert_eq!(fixture.store.move_due(9).await.unwrap().events, 1, "{isolation}: {call}");
            tx.query_drop("COMMIT").await.unwrap();
            assert_eq!(fixture.store.move_due(9).await.unwrap().events, 1);
        }
    }
}

/// The dump begins while the append waits for its key, and so before the append has claimed an id.
async fn no_append_deadlocks_with_the_table_locks_of_a_dump(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    fixture.append(&[event("k", 0)]).await;
    let tables = fixture.sql("SHOW TABLES").replace('\n', " READ LOCAL, ");
    let url = fixture.database.url();
    for call in list_calls(1) {
        let mut holder = fixture.begin().await;
        holder.query_drop("SELECT 1 FROM postrider_keys FOR UPDATE").await.unwrap();
        let append = async {
            let mut tx = connect(&url).await;
            for sql in ["BEGIN", &format!("CALL postrider_{call}"), "COMMIT"] {
                tx.query_drop(sql).await.expect(sql);
            }
        };
        let dump = async {
            wait_for_sessions(&fixture.database, 1, is_locking_a_key).await;
            let mut dump = connect(&url).await;
            dump.query_drop(format!("LOCK TABLES {tables} READ LOCAL")).await.unwrap();
            dump.query_drop("UNLOCK TABLES").await.unwrap();
        };
        let release = async {
            wait_for_sessions(&fixture.database, 1, is_waiting_for_a_table).await;
            holder.query_drop("COMMIT").await.unwrap();
        };
        tokio::join!(append, dump, release);
    }
}
