//! What an application meets: its drivers, its session's settings, refusals and privileges.

use std::time::Duration;

use futures_util::future::try_join_all;
use mysql_async::prelude::Queryable;
use postrider_app::{Inbox, Outbox};
use postrider_conformance::samples::{event, event_with_id, fresh_id, sized_event};
use postrider_core::{DocumentBatch, DocumentError, DocumentStore, Error, Position, Received};
use postrider_servers::mysql::Version;
use serde_json::{Value, json};

use crate::driver::Connector;
use crate::support::{Account, Fixture, connect};

on_all_servers! {
    a_refused_batch_adds_nothing_and_says_why
    a_sessions_settings_change_no_event
    text_that_the_server_would_change_is_refused_without_strict_mode
    a_writer_appends_whole_calls_and_reads_nothing
    the_inbox_handles_an_event_once
    duplicates_that_wait_for_a_handler_do_not_fail
    a_large_batch_of_documents_appends_all_its_events_or_none
    a_transaction_that_ignores_its_deadlock_fails
    a_transaction_commits_after_a_lock_timeout_and_ddl
}

async fn a_refused_batch_adds_nothing_and_says_why(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let mut tx = fixture.begin().await;
    tx.query_drop("SET sql_mode = ''").await.unwrap();
    let good = json!({ "key": "k", "topic": "t", "type": "T", "base64": "" });
    let mut traced = good.clone();
    traced["headers"] = json!({ "traceparent": "00" });
    for (field, value, word) in [
        ("key", json!("é".repeat(513)), "1026 bytes"),
        ("topic", json!("a\u{85}"), "control"),
        ("topic", json!("a\u{1f}"), "control"),
        ("topic", json!("a\u{7f}"), "control"),
        ("type", Value::Null, "type"),
        ("base64", json!("!"), "base64"),
        ("base64", json!("\u{a0}"), "base64"),
        ("base64", json!("MQ=='"), "base64"),
        ("base64", json!("MQ==\\"), "base64"),
        ("id", json!(7), "UUID"),
        ("id", json!("é"), "UUID"),
        ("headers", json!([]), "object"),
        ("headers", json!({ "a": 1 }), "string"),
        ("headers", json!(""), "object"),
        ("headers", json!(r#"{"traceparent":1"a"}"#), "object"),
        ("headers", json!({ "traceparent": "a\n" }), "control"),
        ("headers", json!({ "traceparent": "a\u{7f}" }), "control"),
        ("headers", json!({ "traceparent": "a\u{85}" }), "control"),
        ("headers", json!({ "a b": "" }), "name"),
        ("headers", json!({ "a": "1", "A": "2" }), "case"),
        ("notBefore", json!("2027-01-01T00:00:00Z"), "unknown member \"notBefore\""),
        ("contnet_type", json!(""), "unknown member"),
        ("Headers", json!({}), "unknown member"),
        ("not_before", json!({}), "zone"),
        ("not_before", json!("2027-01-01T00:00:00"), "zone"),
        ("not_before", json!("2027-02-30T00:00:00Z"), "zone"),
    ] {
        let mut bad = good.clone();
        bad[field] = value;
        for events in [json!([bad]), json!([good, bad]), json!([traced, bad])] {
            let call = tx.exec_drop("CALL postrider_append_many(?, 'fail')", (events.to_string(),));
            let said = call.await.expect_err(field).to_string();
            assert!(said.contains(word) && said.contains("[append.invalid]"), "{said}");
        }
    }
    tx.query_drop("COMMIT").await.unwrap();
    let outside = Outbox::new().append(&mut tx, &[event("a", 1)]).await.unwrap_err();
    assert!(outside.chain().contains("[append.transaction]"), "{outside:?}");
    assert!(fixture.read_after(&Position::START).await.is_empty());
}

async fn a_sessions_settings_change_no_event(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let said = fixture.sql(
        "SET NAMES latin1, time_zone = '+13:00', autocommit = 0, sql_safe_updates = 1,
            auto_increment_increment = 7, sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES';
        INSERT INTO orders (n) VALUES (500), (NULL);
        CALL postrider_append_json(_latin1 x'C920', 't', 'T', '{\"b\":1,  \"a\":2.50}');
        CALL postrider_append('k', 't', 'T', '', NULL, NULL, NULL, NULL,
            '1970-01-01T00:00:00.0001-00:30');
        SELECT LAST_INSERT_ID() > 500, not_before_ms,
            ABS(appended_ms / 1000 - UNIX_TIMESTAMP()) < 99
        FROM postrider_later, postrider_outbox;
        COMMIT;
        CREATE TRIGGER placed AFTER INSERT ON orders FOR EACH ROW
            CALL postrider_append_json(NEW.id, 't', 'T', '{}');
        SET autocommit = 1;
        INSERT INTO orders (id) VALUES ('by trigger')",
    );
    assert_eq!(said, "1|1800001|1");
    let read = fixture.read_after(&Position::START).await;
    let keys: Vec<_> = read.iter().map(|entry| entry.key().unwrap().as_str()).collect();
    assert_eq!(keys, ["É ", "by trigger"]);
    let first = read[0].event().unwrap();
    assert_eq!(first.payload(), "{\"b\":1,  \"a\":2.50}");
    assert_eq!(first.id().as_uuid().get_version_num(), 7);
}

async fn text_that_the_server_would_change_is_refused_without_strict_mode(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let mut tx = fixture.begin().await;
    tx.query_drop("SET NAMES utf8mb3, sql_mode = '', sql_safe_updates = 1").await.unwrap();
    let batch = |key: &str| {
        let event = json!({ "key": key, "topic": "t", "type": "T", "base64": "" });
        format!("CALL postrider_append_many('[{event}]', NULL)")
    };
    for (call, name) in [
        ("CALL postrider_append_json(x'41ff00', 't', 'T', '1')", "key"),
        ("CALL postrider_append_json('k', 't', 'T', '\"😀\"')", "payload"),
        ("CALL postrider_append('k', '😀', 'T', '', NULL, NULL, NULL, NULL, NULL)", "topic"),
        (&batch("😀"), "events"),
    ] {
        let said = tx.query_drop(call).await.expect_err(call).to_string();
        assert!(said.contains(&format!("{name} is not valid text")), "{said}");
        tx.query_drop(batch("after a refusal")).await.unwrap();
        // These warn too, but change nothing in the event.
        tx.query_drop("INSERT INTO orders (id) VALUES (x'41ff')").await.unwrap();
        let bytes = "CALL postrider_append('k', 't', 'T', '😀', NULL, NULL, NULL, NULL, NULL)";
        tx.query_drop(bytes).await.unwrap();
    }
    // MariaDB still shows these messages to the next call.
    for earlier in [
        "CREATE TEMPORARY TABLE t (p_key TEXT CHARSET utf8mb4) SELECT x'41ff' AS p_key",
        "SET sql_mode = 'STRICT_ALL_TABLES'; CALL postrider_append_json(x'41ff', 't', 'T', '1')",
    ] {
        let _ = async { tx.query_iter(earlier).await?.drop_result().await }.await;
        tx.query_drop("CALL postrider_append_json('k', 't', 'T', '1')").await.unwrap();
        assert_eq!(tx.get_warnings(), 0);
    }
    tx.query_drop("COMMIT").await.unwrap();
    assert_eq!(fixture.read_after(&Position::START).await.len(), 10);
}

async fn a_writer_appends_whole_calls_and_reads_nothing(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let writer = Account::create(&fixture.database, &["writer"]);
    let mut tx = connect(&writer.url).await;
    tx.query_drop("BEGIN").await.unwrap();
    let events = [event("a", 1), sized_event("b", 2, 2 << 20), event_with_id(fresh_id(), "a", 3)];
    Outbox::new().append(&mut tx, &events).await.unwrap();
    Outbox::new().append(&mut tx, &events).await.expect_err("the last id repeats");
    tx.query_drop("COMMIT").await.unwrap();
    assert_eq!(fixture.read_numbers(&Position::START).await, [1, 2, 3]);
    let refused = writer.open().await.read_advice().await.unwrap_err();
    assert_eq!(refused.code_id(), Some("mysql.rights"));
    let relay = Account::create(&fixture.database, &["relay"]);
    assert!(relay.open().await.read_advice().await.unwrap().attention.is_empty());
}

async fn the_inbox_handles_an_event_once(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let url = Account::create(&fixture.database, &["inbox"]).url;
    let event = Received::new(fresh_id());
    for (name, sql, is_handled) in [
        ("c", "SELECT missing", None),
        ("c", "DO 0", Some(true)),
        ("c", "DO 0", Some(false)),
        ("ends", "ROLLBACK", None),
        ("ends", "ROLLBACK AND CHAIN", None),
        // This one fails after it has committed, so its event must stay unhandled.
        ("ends", "COMMIT; SELECT missing", None),
        ("ends", "ROLLBACK", None),
        ("ends", "COMMIT", Some(true)),
        ("C", "DO 0", Some(true)),
    ] {
        let inbox = Inbox::new(Connector(url.clone()), name);
        let handled = inbox.handle_once(&event, async |tx, _| tx.query_drop(sql).await);
        assert_eq!(handled.await.ok(), is_handled, "{name}: {sql}");
    }
    let mut connection = connect(&url).await;
    for (seconds, pruned) in [(3_600, 0), (0, 1)] {
        let prune = format!("CALL postrider_prune_inbox('c', {seconds}, 9)");
        assert_eq!(connection.query_first(prune).await.unwrap(), Some(pruned));
    }
}

async fn duplicates_that_wait_for_a_handler_do_not_fail(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    for _ in 0..3 {
        let event = Received::new(fresh_id());
        let deliver = async |_| {
            let inbox = Inbox::new(Connector(fixture.database.url()), "c");
            let handled = inbox.handle_once(&event, async |_, _| {
                // The duplicates queue up meanwhile, and all go on at the commit.
                tokio::time::sleep(Duration::from_millis(300)).await;
                Ok::<_, Error>(())
            });
            handled.await
        };
        let answers = try_join_all((0..6).map(deliver)).await.unwrap();
        assert_eq!(answers.into_iter().filter(|is_handled| *is_handled).count(), 1);
    }
}

/// These events need two calls, of which the second fails if its id repeats.
async fn a_large_batch_of_documents_appends_all_its_events_or_none(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    let store = Account::create(&fixture.database, &["documents"]).open().await;
    let large = |number| sized_event("a", number, 600 << 10);
    let events = vec![large(1), large(2), event_with_id(fresh_id(), "a", 3)];
    let batch = DocumentBatch { partition_key: "a".to_owned(), operations: Vec::new(), events };
    store.commit(batch.clone()).await.unwrap();
    assert!(matches!(store.commit(batch).await, Err(DocumentError::Conflict { .. })));
    assert_eq!(fixture.read_numbers(&Position::START).await, [1, 2, 3]);
}

async fn a_transaction_that_ignores_its_deadlock_fails(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    fixture.sql("CREATE TABLE t (n INT PRIMARY KEY)");
    let mut rival = fixture.begin().await;
    // InnoDB rolls back the transaction that has written less.
    rival.query_drop("INSERT INTO t VALUES (1), (3), (4), (5), (6), (7), (8)").await.unwrap();
    let result = fixture.store.transaction(move |tx| {
        Box::pin(async move {
            tx.query_drop("INSERT INTO t VALUES (2)").await.unwrap();
            let own = tx.query_drop("INSERT INTO t VALUES (1)");
            let (own, other) = tokio::join!(own, rival.query_drop("INSERT INTO t VALUES (2)"));
            assert!(own.is_err() && other.is_ok(), "{own:?} {other:?}");
            Ok::<_, Error>(())
        })
    });
    assert!(result.await.unwrap_err().to_string().contains("rolled the transaction back"));
}

async fn a_transaction_commits_after_a_lock_timeout_and_ddl(version: Version) {
    let fixture = Fixture::quick(version, 1).await;
    fixture.sql("CREATE TABLE t (n INT PRIMARY KEY)");
    let mut rival = fixture.begin().await;
    rival.query_drop("INSERT INTO t VALUES (1)").await.unwrap();
    let wait = "SET innodb_lock_wait_timeout = 1; INSERT INTO t VALUES (2)";
    let result = fixture.store.transaction(move |tx| {
        Box::pin(async move {
            tx.query_drop(wait).await.unwrap();
            tx.query_drop("INSERT INTO t VALUES (1)").await.unwrap_err();
            tx.query_drop("CREATE TABLE u (n INT)").await.unwrap();
            Ok::<_, Error>(())
        })
    });
    result.await.unwrap();
    assert_eq!(fixture.sql("SELECT n FROM t").trim(), "2");
}
