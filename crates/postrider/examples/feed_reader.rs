//! A reader of the feed over HTTP whose work takes effect once: `feed_reader URL`.
//!
//! Invariant: a page's rows, its notes in the inbox and its cursor share one transaction.

use std::collections::BTreeMap;

use postrider::feed_client::{
    CancellationToken, CursorStore, FeedClient, FeedConfig, Page, async_trait,
};
use postrider::sqlite::rusqlite::{self, Transaction};
use postrider::sqlite::{SqliteConfig, SqliteStore, sqlite_error};
use postrider_app::{Error, Outbox, Result};

const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS booking (key TEXT, data BLOB);
    CREATE TABLE IF NOT EXISTS feed_cursor (partition INTEGER PRIMARY KEY, cursor TEXT NOT NULL)";

fn describe(error: rusqlite::Error) -> Error {
    sqlite_error("use billing.db", error)
}

fn save_cursor(tx: &Transaction<'_>, partition: u16, cursor: &str) -> Result<()> {
    let sql = "INSERT INTO feed_cursor VALUES (?1, ?2)
        ON CONFLICT DO UPDATE SET cursor = ?2 WHERE cursor <> ?2";
    tx.execute(sql, (partition, cursor)).map(drop).map_err(describe)
}

fn handle_page(tx: &Transaction<'_>, page: &Page) -> Result<()> {
    for event in page.decode()? {
        // The cursor prevents repeats after a crash, and the inbox those after status 410.
        if Outbox::new().first_time_blocking(tx, "billing", event.id.parse()?)? {
            let row = (&event.subject, &event.data[..]);
            tx.execute("INSERT INTO booking VALUES (?1, ?2)", row).map_err(describe)?;
        }
    }
    save_cursor(tx, page.partition, &page.cursor)
}

struct Cursors(SqliteStore);

#[async_trait]
impl CursorStore for Cursors {
    async fn load(&self) -> Result<BTreeMap<u16, String>> {
        let read = |tx: &Transaction<'_>| -> rusqlite::Result<_> {
            let mut statement = tx.prepare("SELECT partition, cursor FROM feed_cursor")?;
            statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
        };
        self.0.transaction(move |tx| read(tx).map_err(describe)).await
    }

    async fn save(&self, partition: u16, cursor: &str) -> Result<()> {
        let cursor = cursor.to_owned();
        self.0.transaction(move |tx| save_cursor(tx, partition, &cursor)).await
    }

    async fn clear(&self) -> Result<()> {
        self.0.transaction(|tx| tx.execute_batch("DELETE FROM feed_cursor").map_err(describe)).await
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).ok_or("name the feed's URL")?;
    let token = std::env::var("FEED_TOKEN").map_err(|_| "set FEED_TOKEN")?;
    let client = FeedClient::new(FeedConfig::new(url).token(token).restart_when_gone(true))?;
    let store = SqliteStore::open(SqliteConfig::new("billing.db")).await?;
    store.transaction(|tx| tx.execute_batch(TABLES).map_err(describe)).await?;

    let cursors = Cursors(store.clone());
    let handler = move |page: Page| {
        let store = store.clone();
        async move { store.transaction(move |tx| handle_page(tx, &page)).await }
    };
    let stop = CancellationToken::new();
    let mut running = std::pin::pin!(client.run(cursors, handler, stop.clone()));
    tokio::select! {
        ended = &mut running => return Ok(ended?),
        _ = tokio::signal::ctrl_c() => stop.cancel(),
    }
    Ok(running.await?)
}
