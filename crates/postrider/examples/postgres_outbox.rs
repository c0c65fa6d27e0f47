//! Hello outbox on PostgreSQL: a business row and its event in one transaction, delivered as a line
//! of JSON.
//!
//! It needs the feature `postgres`. `append` also accepts a transaction of your own driver. After
//! you commit that, `store.ring()` wakes a relay in the same process before its next poll.

use std::io::stdout;

use postrider::postgres::{PostgresConfig, PostgresStore, postgres_error};
use postrider::relay::embedded;
use postrider::sinks::jsonl::JsonLines;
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
    let url = std::env::var("DATABASE_URL")?;
    let store = PostgresStore::open(PostgresConfig::new(url)).await?;

    let place = store.transaction(|tx| {
        Box::pin(async move {
            tx.batch_execute(
                "CREATE TABLE shop_order (id bigint, total bigint);
                 INSERT INTO shop_order VALUES (42, 1999)",
            )
            .await
            .map_err(|error| postgres_error("place the order", error))?;
            Outbox::new().append(tx, &[OrderPlaced { order: 42 }.to_event()?]).await
        })
    });
    place.await?; // The order and its event are saved together, or neither is.

    Ok(embedded(store).sink("log", JsonLines::to_writer(stdout())?)?.run_until(ctrl_c()).await?)
}
