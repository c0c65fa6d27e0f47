//! Hello outbox on Azure Cosmos DB: an order and its event, saved together and delivered as JSON.
//!
//! `DATABASE_URL` is the connection string.
//! Invariant: it differs from `hello_outbox` only in how it opens the store and the transaction.

use std::io::stdout;

use postrider::DomainEvent;
use postrider::cosmos::azure_data_cosmos::TransactionalBatch;
use postrider::cosmos::{
    CosmosConfig, CosmosStore, CosmosTransaction, Numbering, create_containers,
};
use postrider::relay::embedded;
use postrider::sinks::jsonl::JsonLines;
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
    let config = CosmosConfig::new(url, "shop", "orders");
    create_containers(&config).await?;
    let store = CosmosStore::open(config).await?;

    let order =
        serde_json::json!({ "id": "42", "partitionKey": "42", "total": 1999, "lastSeq": 1 });
    let batch = TransactionalBatch::new("42").create_item(order)?;
    let mut tx = CosmosTransaction::new(batch, Numbering::After(0));
    store.outbox().append(&mut tx, &[OrderPlaced { order: 42 }.to_event()?])?;
    // The order and its event are saved together, or neither is.
    let answer = store.container().execute_transactional_batch(tx.into_batch()?, None).await?;
    if !answer.into_model()?.results().iter().all(|result| result.is_success()) {
        return Err("the batch was refused; order 42 may exist already".into());
    }

    Ok(embedded(store).sink("log", JsonLines::to_writer(stdout())?)?.run_until(ctrl_c()).await?)
}
