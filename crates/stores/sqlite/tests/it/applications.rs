//! The views for applications in other languages.

use postrider_conformance::samples::WHOLE;
use postrider_core::*;
use postrider_servers::dumps;
use postrider_store_sqlite::{SqliteConfig, SqliteStore};
use rusqlite::Connection;

use crate::support::{Fixture, TTL, consumer, event, p, payloads};

/// Each event has the byte that fills its id, and fields beside its place in the blob.
fn append(connection: &Connection, events: &[(u8, &str)], choice: &str) -> rusqlite::Result<()> {
    let mut bytes = Vec::new();
    let mut objects = Vec::new();
    for (id, fields) in events {
        let at = bytes.len();
        objects.push(format!(r#"{{{fields},"topic":"t","type":"T","at":{at},"length":2}}"#));
        bytes.extend([*id; 16].into_iter().chain([0, 255]));
    }
    let sql = "INSERT INTO postrider_append_many VALUES (?, ?, ?)";
    connection.execute(sql, (format!("[{}]", objects.join(",")), bytes, choice)).map(drop)
}

fn list_appended(connection: &Connection) -> String {
    let sql = "SELECT ifnull(group_concat(value->>'key' || '=' || (value->>'hex'), ' '), '')
        FROM postrider_appended, json_each(result)";
    connection.query_row(sql, [], |row| row.get(0)).expect("a list")
}

#[tokio::test]
async fn a_batch_is_appended_in_order_or_refused_whole_with_a_code() {
    let fixture = Fixture::new(1).await;
    let connection = fixture.connect();
    connection.execute_batch("PRAGMA trusted_schema = OFF; BEGIN").unwrap();
    let good = r#""key":"\\u0000\ufffd","headers":{"a":"\t"},"created_at":1,"note":2"#;
    append(&connection, &[(2, good), (1, r#""key":7"#), (2, r#""key":8"#)], "ignore").unwrap();
    let error = append(&connection, &[(3, good), (1, good)], "fail").unwrap_err();
    assert!(error.to_string().contains("[append.duplicate]"), "{error}");
    for bad in [
        r#""key":null"#,
        r#""key":"a\u0000b""#,
        r#""key":"a\n""#,
        r#""key":"\ud800""#,
        r#""key":1,"at":19"#,
        r#""key":1,"notBefore":"2099-01-01T00:00:00Z""#,
        r#""key":1,"content_type":"""#,
        r#""key":1,"heders":{}"#,
        r#""key":1,"headers":"x""#,
        r#""key":1,"headers":{"a":1}"#,
        r#""key":1,"headers":{"a b":""}"#,
        r#""key":1,"headers":{"a":"\n"}"#,
        r#""key":1,"headers":{"a":"","A":""}"#,
    ] {
        let error = append(&connection, &[(3, good), (4, bad)], "ignore").unwrap_err();
        assert!(error.to_string().contains("[append.invalid]"), "{bad}: {error}");
    }
    connection.execute_batch("COMMIT").unwrap();
    assert_eq!(list_appended(&connection), "\\u0000\u{fffd}=00FF 7=00FF");
    assert_eq!(fixture.drain().await.len(), 2);
}

#[tokio::test]
async fn only_a_test_database_is_reset_and_its_consumers_miss_no_later_event() {
    let fixture = Fixture::new(1).await;
    let only = p(0, 1);
    let sink = consumer("sink");
    fixture.append(vec![event("a", "1")]).await;
    let lease = fixture.acquire_lease(&only, "relay").await;
    let passed = fixture.read_page(&only, &Position::START).await.position;
    fixture.store.advance(&lease, &sink, &passed, Tally::default()).await.unwrap();
    let connection = fixture.connect();
    let reset =
        |file| connection.execute("INSERT INTO postrider_reset_for_tests VALUES (?)", [file]);
    for file in [Some("/a_test.d/shop.db"), Some("C:\\a_test.d\\latest.db"), None] {
        assert!(reset(file).unwrap_err().to_string().contains("[reset.refused]"), "{file:?}");
    }
    assert_eq!(list_appended(&connection), "a=31");
    for file in ["/data/Test_shop.db", "C:\\data\\tests", ""] {
        reset(Some(file)).unwrap();
    }
    assert_eq!(list_appended(&connection), "");
    fixture.append(vec![event("a", "2")]).await;
    assert_eq!(
        fixture.store.heartbeat(lease.group(), &[&lease], TTL).await.unwrap().renewals,
        [Renewal::Lost]
    );
    let checkpoint = fixture.store.checkpoint(&sink, &only).await.unwrap().unwrap();
    assert_eq!(payloads(&fixture.read_page(&only, &checkpoint.position).await), ["2"]);
}

#[test]
fn the_statements_of_the_page_run() {
    let page = include_str!("../../../../../docs/appendix/drivers.md");
    let block = page.split("```").find(|block| block.contains("INTO postrider_inbox")).unwrap();
    let block = block.trim_start_matches("sql");
    let connection = Connection::open_in_memory().unwrap();
    connection.execute_batch(&postrider_store_sqlite::schema_sql()).unwrap();
    let (work, reset) = block.split_once("SELECT result FROM postrider_appended;").unwrap();
    for (sql, events, handled) in [(work, "42=7B7D", 1), (reset, "", 0)] {
        connection.execute_batch(sql).unwrap();
        assert_eq!(list_appended(&connection), events);
        let count = "SELECT count(*) FROM postrider_inbox";
        assert_eq!(connection.query_row(count, [], |row| row.get(0)), Ok(handled));
    }
}

#[tokio::test]
async fn a_batch_may_mix_ordinary_events_and_events_for_later() {
    let fixture = Fixture::new(1).await;
    let connection = fixture.connect();
    let later = r#""key":"later","not_before":"2020-01-01T00:00:00.000Z""#;
    let now = r#""key":"now","not_before":null"#;
    append(&connection, &[(1, later), (1, now), (2, now), (2, later)], "ignore").unwrap();
    for repeated in [(1, now), (1, later), (2, later)] {
        let error = append(&connection, &[(3, later), repeated], "fail").unwrap_err();
        assert!(error.to_string().contains("[append.duplicate]"), "{error}");
    }
    assert_eq!(list_appended(&connection), "now=00FF later=00FF");
    assert_eq!(fixture.store.move_due(10).await.unwrap().events, 1);
}

#[tokio::test]
async fn an_upgrade_leaves_no_json_function_in_a_tables_definition() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let shop = Connection::open(&path).unwrap();
    shop.execute_batch(&dumps::read("b25f9ff", "sqlite.dump")).unwrap();
    let count = |sql: &str| shop.query_row(sql, [], |row| row.get::<_, i64>(0)).unwrap();
    let tables = "SELECT count(*) FROM sqlite_schema WHERE type = 'table' AND sql GLOB '*json_*(*'";
    let events = "SELECT count(*) FROM postrider_outbox";
    let before = count(events);
    assert_eq!(count(tables), 1);
    SqliteStore::open(SqliteConfig::new(&path)).await.unwrap();
    assert_eq!([count(tables), count(events)], [0, before]);
    assert_eq!(count("SELECT integrity_check = 'ok' FROM pragma_integrity_check"), 1);
    let array = "INSERT INTO postrider_outbox
        SELECT NULL, partition, at_ms, randomblob(16), key, topic, type, content_type, '[]', payload
        FROM postrider_outbox";
    assert!(shop.execute(array, []).unwrap_err().to_string().contains("JSON object"));
}

#[tokio::test]
async fn a_file_in_utf_16_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let create = "PRAGMA encoding = 'UTF-16le'; CREATE TABLE orders (id)";
    Connection::open(&path).unwrap().execute_batch(create).unwrap();
    let refused = SqliteStore::open(SqliteConfig::new(&path)).await.unwrap_err();
    assert_eq!(refused.code_id(), Some("sqlite.encoding"));
}

#[tokio::test]
#[ignore = "slow, needs: oldest-sqlite"]
async fn an_application_with_the_oldest_library_appends_in_every_way() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let store = SqliteStore::open(SqliteConfig::new(&path).partitions(1)).await.unwrap();
    let script = r#"PRAGMA trusted_schema = OFF; BEGIN IMMEDIATE; CREATE TABLE orders (id);
        INSERT INTO postrider_append (key, topic, type, headers, payload)
            VALUES ('k', 't', 'T', '{"a":"b"}', 'one');
        INSERT INTO postrider_append_many VALUES (
            '[{"key":"k","topic":"t","type":"T","at":0,"length":3}]',
            CAST('sixteen id bytestwo' AS BLOB), 'fail');
        COMMIT; PRAGMA integrity_check"#;
    let program = postrider_servers::sqlite::locate_oldest().join("bin/sqlite3");
    let output = std::process::Command::new(program).arg(&path).arg(script).output().unwrap();
    assert_eq!(output.stdout, b"ok\n", "{output:?}");
    let page = Feed::read(&store, &p(0, 1), &Position::START, WHOLE).await.unwrap();
    let found = page.entries.iter().map(|entry| entry.event().unwrap().payload().to_vec());
    assert_eq!(Vec::from_iter(found), [b"one", b"two"]);
}
