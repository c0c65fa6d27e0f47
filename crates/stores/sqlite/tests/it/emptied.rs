//! Rows of Postrider's tables are deleted while a store has the file open.
//!
//! Invariant: appends keep working, and no new event is skipped or pruned.

use std::time::Duration;

use postrider_core::*;
use postrider_store_sqlite::{SqliteConfig, SqliteStore, schema_sql};

use crate::support::{Fixture, LIMIT, TTL, consumer, event, p, payloads};

const BY_SQL: &str = "INSERT INTO postrider_append (key, topic, type) VALUES (?1, 't', 'T')";
const CLEAR: &str = "DELETE FROM postrider_outbox; DELETE FROM postrider_state;
    DELETE FROM postrider_partition; DELETE FROM postrider_sha256";

#[tokio::test]
async fn sql_and_rust_agree_on_partitions_whichever_appends_first() {
    for sql_is_first in [true, false] {
        let fixture = Fixture::new(2).await;
        let connection = fixture.connect();
        connection.execute_batch(CLEAR).unwrap();
        for key in ["a", "b", "c", "d", "e", "f"] {
            for by_sql in [sql_is_first, !sql_is_first] {
                if by_sql {
                    connection.execute(BY_SQL, [key]).unwrap();
                } else {
                    fixture.append(vec![event(key, "1")]).await;
                }
            }
        }
        assert_eq!(fixture.drain().await.len(), 12);
        let sql = "SELECT count(*) FROM (SELECT DISTINCT key, partition FROM postrider_outbox)";
        assert_eq!(connection.query_row(sql, [], |row| row.get(0)), Ok(6));
    }
}

#[tokio::test]
async fn the_printed_schema_takes_appends_and_can_be_opened() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("data.db");
    let connection = rusqlite::Connection::open(&path).unwrap();
    connection.execute_batch(&schema_sql()).unwrap();
    connection.execute(BY_SQL, ["a"]).unwrap();
    let store = SqliteStore::open(SqliteConfig::new(path)).await.unwrap();
    let page = Feed::read(&store, &store.whole().unwrap(), &Position::START, LIMIT).await;
    assert_eq!(page.unwrap().entries.len(), 1);
}

#[tokio::test]
async fn new_events_of_an_emptied_outbox_are_kept_until_init_resets_the_positions() {
    let fixture = Fixture::new(1).await;
    let store = &fixture.store;
    let only = p(0, 1);
    let sink = consumer("sink");
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 100, dry_run: false };
    fixture.append(vec![event("a", "1"), event("a", "2"), event("a", "3")]).await;
    let lease = fixture.acquire_lease(&only, "relay").await;
    let passed = fixture.read_page(&only, &Position::START).await.position;
    store.advance(&lease, &sink, &passed, Tally::default()).await.unwrap();
    assert_eq!(store.prune(None, &policy).await.unwrap().events, 2);

    fixture.connect().execute("DELETE FROM postrider_outbox", []).unwrap();
    tokio::time::sleep(Duration::from_millis(5)).await;
    fixture.append(["4", "5", "6", "7"].map(|text| event("a", text)).into()).await;
    assert_eq!(
        store.heartbeat(lease.group(), &[&lease], TTL).await.unwrap().renewals,
        [Renewal::Lost]
    );
    let lease = fixture.acquire_lease(&only, "relay").await;
    assert_eq!(store.prune(None, &policy).await.unwrap().events, 0);
    assert_eq!(store.progress().await.unwrap()[0].pending, 4);
    for after in [&passed, &Position::START] {
        let refusal = Feed::read(store, &only, after, LIMIT).await.map(drop).unwrap_err();
        assert!(refusal.chain().contains("run `postrider init`"), "{refusal}");
    }

    SqliteStore::open(SqliteConfig::new(fixture.path())).await.unwrap();
    assert_eq!(
        store.heartbeat(lease.group(), &[&lease], TTL).await.unwrap().renewals,
        [Renewal::Lost]
    );
    let checkpoint = store.checkpoint(&sink, &only).await.unwrap().unwrap();
    let page = fixture.read_page(&only, &checkpoint.position).await;
    assert_eq!(payloads(&page), ["4", "5", "6", "7"]);
}

#[tokio::test]
async fn a_change_of_the_applications_schema_costs_no_lease() {
    let fixture = Fixture::new(1).await;
    fixture.append(vec![event("a", "1")]).await;
    let lease = fixture.acquire_lease(&p(0, 1), "relay").await;
    fixture.connect().execute_batch("CREATE TABLE orders (id); VACUUM").unwrap();
    assert_eq!(
        fixture.store.heartbeat(lease.group(), &[&lease], TTL).await.unwrap().renewals,
        [Renewal::Renewed]
    );
}
