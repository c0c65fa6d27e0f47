//! An inbox: a message that is delivered twice takes effect once.
//!
//! Invariant: the handler's row, its own event and the note "seen" share one transaction.

use postrider::sqlite::rusqlite;
use postrider::sqlite::{Outbox, SqliteConfig, SqliteInbox, SqliteStore};
use postrider::{ConsumerName, DomainEvent, Error, EventId, Handled, InboxOptions};

type AnyError = Box<dyn std::error::Error + Send + Sync>;

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "stock", name = "StockReserved", version = 1)]
struct StockReserved {
    #[event(key)]
    order: u64,
}

fn reserve(tx: &rusqlite::Transaction<'_>, order: u64) -> Result<(), Error> {
    let failed = |error: rusqlite::Error| postrider::sqlite::sqlite_error("reserve stock", error);
    tx.execute("INSERT INTO reserved VALUES (?1)", [order.cast_signed()]).map_err(failed)?;
    Outbox::default().append(tx, &[StockReserved { order }.to_event()?])?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), AnyError> {
    let store = SqliteStore::open(SqliteConfig::new("stock.db")).await?;
    let stock = rusqlite::Connection::open("stock.db")?;
    stock.execute_batch("CREATE TABLE reserved (\"order\" INTEGER)")?;

    let inbox = SqliteInbox::new(store, InboxOptions::default())?;
    let consumer = ConsumerName::new("stock")?;
    let message_id = EventId::from_uuid(uuid::Uuid::now_v7());
    for delivery in 1..=2 {
        let handled = inbox.handle(&consumer, message_id, |tx| reserve(tx, 42)).await?;
        match handled {
            Handled::Now(()) => println!("delivery {delivery}: reserved"),
            Handled::Before => println!("delivery {delivery}: seen before"),
        }
    }
    let count = |sql: &str| stock.query_row(sql, [], |row| row.get::<_, i64>(0));
    println!("reservations: {}", count("SELECT count(*) FROM reserved")?);
    println!("events: {}", count("SELECT count(*) FROM postrider_outbox")?);
    Ok(())
}
