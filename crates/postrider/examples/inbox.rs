//! An inbox: a message that is delivered twice takes effect once.
//!
//! Invariant: the handler's row, its own event and the note "seen" share one transaction.

use std::sync::Mutex;

use postrider::sqlite::rusqlite::Connection;
use postrider::sqlite::{SqliteConfig, SqliteStore};
use postrider_app::{BoxError, DomainEvent, EventId, Inbox, Outbox, Received};

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "stock", name = "StockReserved", version = 1)]
struct StockReserved {
    #[event(key)]
    order: i64,
}

fn reserve(tx: &mut Connection, order: i64) -> Result<(), BoxError> {
    tx.execute("INSERT INTO reserved VALUES (?1)", [order])?;
    Outbox::new().append_blocking(tx, &[StockReserved { order }.to_event()?])?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    // This creates the tables, as a migration would.
    SqliteStore::open(SqliteConfig::new("stock.db")).await?;
    let stock = Connection::open("stock.db")?;
    stock.execute_batch("CREATE TABLE reserved (\"order\" INTEGER)")?;

    let inbox = Inbox::new(Mutex::new(Connection::open("stock.db")?), "stock");
    let event = Received::new(EventId::from_uuid(uuid::Uuid::now_v7()));
    for delivery in 1..=2 {
        let is_new = inbox.handle_once_blocking(&event, |tx, _| reserve(tx, 42))?;
        println!("delivery {delivery}: {}", if is_new { "reserved" } else { "seen before" });
    }
    let count = |sql: &str| stock.query_row(sql, [], |row| row.get::<_, i64>(0));
    println!("reservations: {}", count("SELECT count(*) FROM reserved")?);
    println!("events: {}", count("SELECT count(*) FROM postrider_outbox")?);
    Ok(())
}
