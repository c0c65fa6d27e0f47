//! The example `feed_reader`, killed again and again.
//!
//! Invariant: the events that a round waits for are the last of their keys, so all others are done.

use std::ops::Range;
use std::process::Child;
use std::time::Duration;

use postrider::serve::{self, ReaderConfig, ServeConfig};
use postrider::sqlite::rusqlite::Connection;
use postrider::sqlite::{SqliteConfig, SqliteStore};
use postrider::{ContentType, EventType, Key, NewEvent, Topic};
use postrider_app::Outbox;

use crate::examples::example_command;

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Dropping it sends SIGKILL.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

async fn append(store: &SqliteStore, numbers: Range<u32>) {
    let build = |n: u32| {
        let key = Key::new((n % 10).to_string()).unwrap();
        let topic = Topic::new("a").unwrap();
        let event = NewEvent::builder(key, topic, EventType::new("Counted").unwrap());
        event.payload(ContentType::new("text/plain").unwrap(), n.to_string()).build().unwrap()
    };
    let events: Vec<_> = numbers.map(build).collect();
    store.transaction(move |tx| Outbox::new().append_blocking(tx, &events)).await.unwrap();
}

/// Returns the booked numbers, by key and then in the order of booking.
fn list_bookings(billing: &Connection) -> Vec<u32> {
    let sql = "SELECT CAST(data AS INTEGER) FROM booking ORDER BY key, rowid";
    // The example may not have created its table yet.
    let Ok(mut statement) = billing.prepare(sql) else { return Vec::new() };
    statement.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

async fn wait_until(is_done: impl Fn() -> bool) {
    let waiting = async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), waiting).await.unwrap();
}

#[tokio::test]
async fn each_event_is_booked_once_and_in_order_despite_kills_and_lost_cursors() {
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteStore::open(SqliteConfig::new(folder.path().join("shop.db"))).await.unwrap();
    let config = ServeConfig::new().reader(ReaderConfig::new("billing", TOKEN));
    let feed = serve::open(store.clone(), config).await.unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/feed?pagesizehint=5", listener.local_addr().unwrap());
    let mut server = tokio::task::JoinSet::new();
    let router = axum::Router::new().nest("/feed", feed.router());
    server.spawn(axum::serve(listener, router).into_future());
    let start = || {
        ChildGuard(
            example_command("feed_reader", &folder)
                .arg(&url)
                .env("FEED_TOKEN", TOKEN)
                .spawn()
                .unwrap(),
        )
    };
    let path = folder.path().join("billing.db");
    drop(SqliteStore::open(SqliteConfig::new(&path)).await.unwrap());
    let billing = Connection::open(path).unwrap();

    for round in 0..8 {
        append(&store, round * 50..(round + 1) * 50).await;
        let before = list_bookings(&billing).len();
        let _running = start();
        wait_until(|| list_bookings(&billing).len() > before).await;
    }
    // As after status 410.
    assert!(billing.execute("DELETE FROM feed_cursor", []).unwrap() > 0);
    append(&store, 400..410).await;
    let _running = start();
    wait_until(|| list_bookings(&billing).iter().filter(|n| **n >= 400).count() >= 10).await;
    let mut expected: Vec<u32> = (0..410).collect();
    expected.sort_by_key(|n| n % 10);
    assert_eq!(list_bookings(&billing), expected);
}
