//! The deprecated functions do what they did in the release that had them.
#![expect(deprecated, reason = "they are what is tested")]

use postrider::sinks::jsonl::JsonlConfig;
use postrider::sqlite::rusqlite::Connection;
use postrider::sqlite::{self, OnDuplicate, SchemaOnOpen, SqliteOptions, SqliteStore};
use postrider::{ConsumerName, EventId, NewEvent};
use tempfile::TempDir;

/// Returns an event with an id, so that a second append is a duplicate.
fn make_event() -> ([NewEvent; 1], EventId) {
    let id = EventId::from_uuid(uuid::Uuid::now_v7());
    let event = NewEvent::builder("1".parse().unwrap(), "t".parse().unwrap(), "T".parse().unwrap());
    ([event.id(id).payload("text/plain".parse().unwrap(), "x").build().unwrap()], id)
}

async fn open(folder: &TempDir) -> SqliteStore {
    SqliteStore::open(SqliteOptions::new(folder.path().join("a.db"))).await.unwrap()
}

fn count_events(folder: &TempDir) -> i64 {
    let connection = Connection::open(folder.path().join("a.db")).unwrap();
    connection.query_row("SELECT count(*) FROM postrider_outbox", [], |row| row.get(0)).unwrap()
}

#[tokio::test]
async fn sqlites_functions_append_once_and_note_an_id_once() {
    let folder = TempDir::new().unwrap();
    let store = open(&folder).await;
    let (events, id) = make_event();
    let consumer = ConsumerName::new("billing").unwrap();
    let mut connection = Connection::open(folder.path().join("a.db")).unwrap();
    let tx = connection.transaction().unwrap();
    assert_eq!(sqlite::append(&tx, &events).unwrap(), [id]);
    assert!(sqlite::append(&tx, &events).is_err());
    assert!(store.append(&tx, &events, OnDuplicate::Fail).is_err());
    assert_eq!(sqlite::append_with(&tx, &events, OnDuplicate::Ignore).unwrap(), [id]);
    assert_eq!(store.append(&tx, &events, OnDuplicate::Ignore).unwrap(), [id]);
    assert!(sqlite::first_time(&tx, &consumer, id).unwrap());
    assert!(!sqlite::first_time(&tx, &consumer, id).unwrap());
    tx.commit().unwrap();
    assert_eq!(count_events(&folder), 1);
}

#[cfg(feature = "sqlx")]
#[tokio::test]
async fn sqlites_functions_for_sqlx_do_the_same() {
    use sqlite::sqlx::{Connection, SqliteConnection};

    let folder = TempDir::new().unwrap();
    open(&folder).await;
    let (events, id) = make_event();
    let consumer = ConsumerName::new("billing").unwrap();
    let url = format!("sqlite://{}/a.db", folder.path().display());
    let mut connection = SqliteConnection::connect(&url).await.unwrap();
    let mut tx = connection.begin().await.unwrap();
    assert_eq!(sqlite::append_sqlx(&mut tx, &events).await.unwrap(), [id]);
    assert!(sqlite::append_sqlx(&mut tx, &events).await.is_err());
    sqlite::append_sqlx_with(&mut tx, &events, OnDuplicate::Ignore).await.unwrap();
    assert!(sqlite::first_time_sqlx(&mut tx, &consumer, id).await.unwrap());
    assert!(!sqlite::first_time_sqlx(&mut tx, &consumer, id).await.unwrap());
    tx.commit().await.unwrap();
    assert_eq!(count_events(&folder), 1);
}

#[cfg(feature = "postgres-sqlx")]
#[tokio::test]
#[ignore = "needs: postgres"]
async fn postgres_appends_and_its_log_source_is_a_relays_store() {
    use std::sync::Arc;
    use std::time::Duration;

    use postrider::postgres::sqlx::{Connection, PgConnection};
    use postrider::postgres::{PostgresOptions, PostgresStore, PostgresWal, WalOptions};
    use postrider::{Leases, RelayStore};
    use postrider_servers::postgres::{Version, shared};

    let database = shared(Version::V15).expect("a server");
    let store = PostgresStore::open(PostgresOptions::new(database.url())).await.unwrap();
    let (events, id) = make_event();
    let consumer = ConsumerName::new("billing").unwrap();
    let outbox = store.outbox();
    let mut connection = PgConnection::connect(&database.url()).await.unwrap();
    let mut tx = connection.begin().await.unwrap();
    assert_eq!(outbox.append_sqlx(&mut tx, &events).await.unwrap(), [id]);
    outbox.append_sqlx_with(&mut tx, &events, OnDuplicate::Ignore).await.unwrap();
    assert!(outbox.first_time_sqlx(&mut tx, &consumer, id).await.unwrap());
    assert!(!outbox.first_time_sqlx(&mut tx, &consumer, id).await.unwrap());
    tx.commit().await.unwrap();
    assert_eq!(database.psql("select count(*) from postrider.outbox").unwrap(), "1");

    let wal = PostgresWal::new(store.clone(), WalOptions::new()).unwrap();
    assert!(wal.mirror().await.is_none() && wal.mirror_behind().is_empty());
    let leases = RelayStore::from(Arc::new(wal)).leases;
    let group = "g".parse().unwrap();
    let relay = "r".parse().unwrap();
    leases.join(&group, &relay, Duration::from_secs(60)).await.unwrap();
    assert_eq!(store.relays(&group).await.unwrap(), [relay]);
}

#[test]
fn former_builders_set_what_they_did() {
    let sqlite = SqliteOptions::new("a.db").schema(SchemaOnOpen::Require).max_file_bytes(7);
    assert_eq!((sqlite.on_open, sqlite.max_file_size), (SchemaOnOpen::Require, Some(7)));
    let jsonl = JsonlConfig::file("a.jsonl");
    assert!(jsonl.path.ends_with("a.jsonl") && jsonl.fsync && jsonl.keep.is_none());
}

#[cfg(all(feature = "postgres", feature = "sqlserver"))]
#[test]
fn ca_file_replaces_the_systems_authorities_for_postgres_and_adds_to_them_for_sql_server() {
    let postgres = postrider::postgres::PostgresOptions::new("").ca_file("ca.pem").tls;
    assert_eq!((postgres.ca_file, postgres.system_roots), (Some("ca.pem".into()), false));
    let sqlserver = postrider::sqlserver::SqlServerOptions::new("").ca_file("ca.pem").tls;
    assert_eq!((sqlserver.ca_file, sqlserver.system_roots), (Some("ca.pem".into()), true));
}

#[cfg(feature = "redis")]
#[test]
fn two_redis_sinks_meet_only_on_one_server() {
    let config = postrider::sinks::redis::RedisConfig::new;
    assert!(config("redis://127.0.0.1:1").meets(&config("redis://127.0.0.1:1")));
    assert!(!config("redis://127.0.0.1:1").meets(&config("redis://127.0.0.1:2")));
}
