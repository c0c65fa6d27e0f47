//! What only Rust's inbox meets, such as a panic or a dropped future. `clients/kit` has the rest.
#![cfg(test)]

mod events;
mod manifests;
mod results;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_app::{BoxError, Decision, DomainEvent, EventId, Inbox, Received};
use postrider_store_sqlite::{SqliteConfig, SqliteStore};
use rusqlite::Connection;
use tempfile::TempDir;
use tokio::sync::Notify;
use uuid::Uuid;

const EFFECT: &str = "INSERT INTO effects VALUES (1)";

async fn create_database() -> (TempDir, Arc<Mutex<Connection>>) {
    let folder = tempfile::tempdir().unwrap();
    SqliteStore::open(SqliteConfig::new(folder.path().join("db"))).await.unwrap();
    let connection = Connection::open(folder.path().join("db")).unwrap();
    connection.execute_batch("PRAGMA synchronous = OFF; CREATE TABLE effects (n)").unwrap();
    (folder, Arc::new(connection.into()))
}

fn event(number: u128) -> Received {
    Received::new(EventId::from_uuid(Uuid::from_u128(number)))
}

fn count(db: &Mutex<Connection>, rows: &str) -> i64 {
    db.clear_poison();
    let sql = format!("SELECT count(*) FROM {rows}");
    db.lock().unwrap().query_row(&sql, [], |row| row.get(0)).unwrap()
}

#[tokio::test]
async fn a_panic_leaves_the_event_unhandled_and_the_connection_usable() {
    let (_folder, db) = create_database().await;
    let inbox = Inbox::new(Arc::clone(&db), "c");
    let panics = |tx: &mut Connection, _: &Received| tx.execute_batch(EFFECT).map(|()| panic!());
    assert!(
        catch_unwind(AssertUnwindSafe(|| inbox.handle_once_blocking(&event(1), panics))).is_err()
    );
    assert!(inbox.handle_once_blocking(&event(1), |tx, _| tx.execute_batch(EFFECT)).unwrap());
    assert_eq!(count(&db, "effects"), 1);
}

#[tokio::test]
async fn the_hook_gets_a_panic_with_its_event_and_without_its_message() {
    let (_folder, db) = create_database().await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let texts = Arc::clone(&seen);
    let inbox = Inbox::new(Arc::clone(&db), "c").on_failure(move |failure| {
        texts.lock().unwrap().push(failure.error.chain());
        std::future::ready(if failure.attempt == 1 { Decision::Retry } else { Decision::Skip })
    });
    let panics =
        |tx: &mut Connection, _: &Received| tx.execute_batch(EFFECT).map(|()| panic!("secret"));
    assert!(!inbox.handle_once_blocking(&event(1), panics).unwrap());
    let text = format!("event {} (key , topic ) failed: the handler panicked", event(1).id);
    assert_eq!(*seen.lock().unwrap(), [text.clone(), text]);
    assert_eq!(count(&db, "effects"), 0);
}

#[tokio::test]
async fn a_call_from_within_a_handler_needs_no_turn() {
    let (folder, _db) = create_database().await;
    let pool = sqlx::SqlitePool::connect(folder.path().join("db").to_str().unwrap()).await.unwrap();
    let inbox = Inbox::new(pool, "c").pool_size(2);
    let (first, second) = (event(1), event(2));
    let outer = inbox.handle_once(&first, async |tx, _| {
        // SQLite has one writer at a time.
        sqlx::query("COMMIT").execute(tx).await?;
        assert!(inbox.handle_once(&second, async |_, _| Ok::<_, BoxError>(())).await?);
        Ok::<_, BoxError>(())
    });
    assert!(outer.await.unwrap());
}

#[tokio::test]
async fn a_dropped_call_leaves_the_event_unhandled() {
    let (folder, db) = create_database().await;
    let pool = sqlx::SqlitePool::connect(folder.path().join("db").to_str().unwrap()).await.unwrap();
    let inbox = Inbox::new(pool, "c");
    let event = event(1);
    let has_written = Notify::new();
    let hangs = inbox.handle_once(&event, async |tx, _| {
        sqlx::query(EFFECT).execute(tx).await?;
        has_written.notify_one();
        std::future::pending::<Result<(), BoxError>>().await
    });
    tokio::select! {
        result = hangs => panic!("{result:?}"),
        () = has_written.notified() => {}
    }
    // A task of its own also proves that a call with a capturing closure is `Send`.
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(async move {
        let number = String::from("1");
        let handled = inbox.handle_once(&event, async |tx, _| {
            sqlx::query("INSERT INTO effects VALUES (?)").bind(&number).execute(tx).await.map(drop)
        });
        handled.await.unwrap()
    });
    assert_eq!((tasks.join_all().await, count(&db, "effects")), (vec![true], 1));
}

#[tokio::test]
async fn a_nested_transaction_that_stays_open_fails_the_call_and_is_rolled_back() {
    let (folder, db) = create_database().await;
    let options = sqlx::sqlite::SqlitePoolOptions::new().max_connections(1);
    let pool = options.connect(folder.path().join("db").to_str().unwrap()).await.unwrap();
    let inbox = Inbox::new(pool.clone(), "c");
    let event = event(1);
    let leaks = inbox
        .handle_once(&event, async |tx, _| sqlx::Connection::begin(tx).await.map(std::mem::forget));
    assert_eq!(leaks.await.unwrap_err().code_id(), Some("inbox.transaction"));
    sqlx::query(EFFECT).execute(&pool).await.unwrap();
    assert_eq!(count(&db, "effects"), 1);
}

#[tokio::test]
async fn an_inbox_forgets_only_its_old_ids() {
    let (_folder, db) = create_database().await;
    let old = "INSERT INTO postrider_inbox (consumer, id, seen_ms) VALUES ('c', zeroblob(16), 1)";
    db.lock().unwrap().execute_batch(old).unwrap();
    let inbox = Inbox::new(Arc::clone(&db), "c").keep(Duration::from_secs(3_600));
    // One call in a hundred prunes, so 5,000 calls all miss with a chance of 10^-21.
    let calls = (1..5_000).find(|number| {
        inbox.handle_once_blocking(&event(*number), |tx, _| tx.execute_batch(EFFECT)).unwrap();
        count(&db, "postrider_inbox WHERE seen_ms = 1") == 0
    });
    assert_eq!(calls, count(&db, "postrider_inbox").try_into().ok());
}

#[test]
fn a_domain_event_reads_only_its_own_topic_type_and_payload() {
    #[derive(Debug, serde::Serialize, serde::Deserialize, DomainEvent)]
    #[event(topic = "orders", name = "Placed", version = 1)]
    struct Placed {
        #[event(key)]
        order: u8,
    }
    let own = Received::from(&Placed { order: 7 }.to_event().unwrap().identified(|| event(1).id));
    assert_eq!(Placed::read(&own).unwrap().order, 7);
    let mut others = [own.clone(), own.clone(), own];
    others[0].topic.push('2');
    others[1].event_type.push('2');
    others[2].payload = r#"{"order":"secret"}"#.into();
    assert_eq!(others.each_ref().map(Placed::matches), [false, false, true]);
    for other in &others {
        let error = Placed::read(other).unwrap_err();
        assert_eq!(error.code_id(), Some("message.invalid"));
        assert!(error.to_string().contains(&other.id.to_string()));
        assert!(!format!("{error:?}").contains("secret"));
    }
}
