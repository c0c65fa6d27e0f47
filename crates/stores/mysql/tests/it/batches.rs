//! The short cuts of `postrider_append_many` store what its general way stores, and cost less.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use postrider_core::Position;
use postrider_servers::mysql::{Options, Version};
use serde_json::{Value, json};

use crate::support::Fixture;

on_all_servers! {
    an_event_is_stored_alike_alone_and_in_any_batch
    a_batch_returns_its_new_ids_in_order
    usual_events_need_no_table_on_disk
    a_usual_batch_takes_four_inserts_and_gives_new_keys_their_spacers
    a_generated_id_cannot_be_appended_again
    a_batch_needs_no_free_prepared_statement
}

fn build_event(key: &str) -> Value {
    json!({ "key": key, "topic": "t", "type": "T", "base64": "MQ==" })
}

async fn append(tx: &mut Conn, events: Value) -> String {
    let call = tx.exec_first("CALL postrider_append_many(?, 'fail')", (events.to_string(),));
    call.await.unwrap().unwrap()
}

/// The values lie on both sides of the limits of a usual event.
async fn an_event_is_stored_alike_alone_and_in_any_batch(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let mut tx = fixture.begin().await;
    let mut later = build_event("later");
    later["not_before"] = json!("2999-01-01T00:00:00Z");
    for (field, value) in [
        ("key", json!("é".repeat(256))),
        ("key", json!("x".repeat(513))),
        ("key", json!("x".repeat(256))),
        ("key", json!("x".repeat(257))),
        ("headers", json!(json!({ "a": "x".repeat(492) }).to_string())),
        ("headers", json!(json!({ "a": "x".repeat(493) }).to_string())),
        ("key", json!("'), (")),
        ("headers", Value::Null),
        ("headers", json!({ "traceparent": "00" })),
        ("topic", json!("\"😀\\ ")),
        ("content_type", Value::Null),
        ("content_type", json!("text/é")),
        ("headers", json!({ "a": "é" })),
        ("headers", json!(r#"{"b":"1","a":"2"}"#)),
        ("headers", json!({ "a": "x".repeat(512) })),
        ("base64", json!("")),
        ("base64", json!("QUFB".repeat(2_047))),
        ("base64", json!("QUFB".repeat(2_049))),
    ] {
        let mut event = build_event("k");
        event[field] = value;
        for events in [json!([event]), json!([event, event]), json!([event, later])] {
            append(&mut tx, events).await;
        }
        let sql = "SELECT COUNT(*), COUNT(headers) % 4,
            COUNT(DISTINCT `key`, topic, type, content_type, IFNULL(headers, ''), payload)
            FROM postrider_outbox";
        assert_eq!(tx.query_first(sql).await.unwrap(), Some((4, 0, 1)), "{event}");
        tx.query_drop("ROLLBACK; BEGIN").await.unwrap();
    }
}

async fn a_batch_returns_its_new_ids_in_order(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let mut tx = fixture.begin().await;
    tx.query_drop("INSERT INTO orders (n) VALUES (500), (NULL)").await.unwrap();
    let keys = Vec::from_iter((0..300).map(|n| format!("k{}", n % 7)));
    let ids = append(&mut tx, keys.iter().map(|key| build_event(key)).collect()).await;
    assert_eq!(tx.query_first("SELECT LAST_INSERT_ID()").await.unwrap(), Some(501));
    tx.query_drop("COMMIT").await.unwrap();
    let read = fixture.read_after(&Position::START).await;
    assert_eq!(Vec::from_iter(read.iter().map(|entry| entry.key().unwrap().to_string())), keys);
    let stored = Vec::from_iter(read.iter().map(|entry| entry.event().unwrap().id()));
    assert_eq!(Vec::from_iter(stored.iter().map(ToString::to_string)).join(","), ids);
    assert!(stored.iter().all(|id| id.as_uuid().get_version_num() == 7));
}

async fn usual_events_need_no_table_on_disk(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let mut tx = fixture.begin().await;
    let mut event = build_event("k");
    event["headers"] = json!({ "a": "b" });
    for count in [1, 2, 100] {
        append(&mut tx, Value::from(vec![event.clone(); count])).await;
    }
    let sql = "SHOW SESSION STATUS LIKE 'Created_tmp_disk_tables'";
    let (_, tables): (String, String) = tx.query_first(sql).await.unwrap().unwrap();
    assert_eq!(tables, "0");
}

async fn a_usual_batch_takes_four_inserts_and_gives_new_keys_their_spacers(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let mut tx = fixture.begin().await;
    // The second batch mixes known and new keys.
    for count in [100, 200] {
        append(&mut tx, (0..count).map(|n| build_event(&format!("k{n}"))).collect()).await;
        assert_eq!(tx.get_warnings(), 0);
        let spacers = "SELECT COUNT(*) FROM postrider_keys WHERE LENGTH(hash) = 7";
        assert_eq!(tx.query_first(spacers).await.unwrap(), Some(count));
    }
    let sql = "SHOW SESSION STATUS LIKE 'Com_insert%'";
    let inserts: Vec<(String, u32)> = tx.query(sql).await.unwrap();
    assert_eq!(inserts.iter().map(|(_, count)| count).sum::<u32>(), 2 * 4);
}

async fn a_generated_id_cannot_be_appended_again(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let mut tx = fixture.begin().await;
    tx.query_drop("SET auto_increment_increment = 7").await.unwrap();
    for count in [1, 2] {
        let ids = append(&mut tx, Value::from(vec![build_event("k"); count])).await;
        let mut again = build_event("k");
        again["id"] = json!(ids.split(',').next());
        for events in [json!([again]), json!([build_event("k"), again])] {
            let call = tx.exec_drop("CALL postrider_append_many(?, 'fail')", (events.to_string(),));
            assert!(call.await.unwrap_err().to_string().contains("[append.duplicate]"));
        }
    }
    assert_eq!(tx.query_first("SELECT COUNT(*) FROM postrider_outbox").await.unwrap(), Some(3));
}

async fn a_batch_needs_no_free_prepared_statement(version: Version) {
    let server = Options::new(version).launch().unwrap();
    let fixture = Fixture::open(server.create_database().unwrap()).await;
    let events = json!([build_event("a"), build_event("b")]);
    fixture.sql(&format!(
        "SET GLOBAL max_prepared_stmt_count = 0;
        BEGIN; CALL postrider_append_many('{events}', NULL); COMMIT;
        SET GLOBAL max_prepared_stmt_count = DEFAULT"
    ));
    assert_eq!(fixture.read_after(&Position::START).await.len(), 2);
}
