//! Hello outbox: a business row and its event in one transaction, delivered as a line of JSON.

use std::io::stdout;

use postrider::relay::embedded;
use postrider::sinks::jsonl::JsonLines;
use postrider::sqlite::rusqlite::{Connection, TransactionBehavior::Immediate};
use postrider::sqlite::{SqliteConfig, SqliteStore};
use postrider_app::{DomainEvent, Outbox};
use tokio::signal::ctrl_c;

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "orders", name = "OrderPlaced", version = 1)]
struct OrderPlaced {
    #[event(key)]
    order: u64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let store = SqliteStore::open(SqliteConfig::new("shop.db")).await?;

    let mut shop = Connection::open("shop.db")?;
    let tx = shop.transaction_with_behavior(Immediate)?;
    tx.execute_batch("CREATE TABLE orders (id, total); INSERT INTO orders VALUES (42, 1999)")?;
    Outbox::new().append_blocking(&tx, &[OrderPlaced { order: 42 }.to_event()?])?;
    tx.commit()?; // The order and its event are saved together, or neither is.

    Ok(embedded(store).sink("log", JsonLines::to_writer(stdout())?)?.run_until(ctrl_c()).await?)
}
