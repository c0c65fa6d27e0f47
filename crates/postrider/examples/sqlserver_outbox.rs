//! Hello outbox on SQL Server: an order and its event, saved together and delivered as JSON.
//!
//! `DATABASE_URL` is the connection string.
//! Invariant: it differs from `hello_outbox` only in how it opens the store and the transaction.

use std::io::stdout;

use postrider::DomainEvent;
use postrider::relay::embedded;
use postrider::sinks::jsonl::JsonLines;
use postrider::sqlserver::{SqlServerConfig, SqlServerStore};
use tokio::signal::ctrl_c;

#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "orders", name = "OrderPlaced", version = 1)]
struct OrderPlaced {
    #[event(key)]
    order: u64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::var("DATABASE_URL")?;
    let store = SqlServerStore::open(SqlServerConfig::new(url)).await?;

    let mut tx = store.connect().await?;
    tx.begin_transaction().await?;
    let place = "IF OBJECT_ID('shop_order') IS NULL CREATE TABLE shop_order (id int, total int);
                 INSERT INTO shop_order VALUES (42, 1999)";
    tx.execute(place, &[]).await?;
    store.outbox().append(&mut tx, &[OrderPlaced { order: 42 }.to_event()?]).await?;
    tx.commit_transaction().await?; // The order and its event are saved together, or neither is.

    Ok(embedded(store).sink("log", JsonLines::to_writer(stdout())?)?.run_until(ctrl_c()).await?)
}
