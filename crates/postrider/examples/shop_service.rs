//! An HTTP service that saves each order with its event, and delivers the events itself.
//!
//! Invariant: everything below this head is the program of samples/rust-service/README.md.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use postrider::relay::{SystemClock, embedded};
use postrider::sinks::jsonl::{JsonLines, JsonlConfig};
use postrider::sqlite::{SqliteConfig, SqliteStore};
use postrider_app::{DomainEvent, Outbox};
use tokio::net::TcpListener;
use tokio::signal::ctrl_c;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, total INTEGER)";

#[derive(serde::Serialize, serde::Deserialize, DomainEvent)]
#[event(topic = "orders", name = "OrderPlaced", version = 1)]
struct OrderPlaced {
    #[event(key)]
    order: u32,
    total: u32,
}

async fn place_order(
    State(store): State<SqliteStore>,
    Json(placed): Json<OrderPlaced>,
) -> (StatusCode, String) {
    // The event and the order are saved together, or neither is.
    let saved = store.transaction(move |tx| -> Result<(), AnyError> {
        Outbox::new().append_blocking(tx, &[placed.to_event()?])?;
        tx.execute("INSERT INTO orders VALUES (?1, ?2)", [placed.order, placed.total])?;
        Ok(())
    });
    match saved.await {
        Ok(()) => (StatusCode::CREATED, "saved\n".to_owned()),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("not saved: {error}\n")),
    }
}

#[tokio::main]
async fn main() -> Result<(), AnyError> {
    let store = SqliteStore::open(SqliteConfig::new("shop.db")).await?;
    store.transaction(|tx| tx.execute_batch(SCHEMA).map_err(AnyError::from)).await?;

    let listener = TcpListener::bind(std::env::var("ADDRESS")?).await?;
    let routes = Router::new().route("/orders", post(place_order)).with_state(store.clone());
    let server = axum::serve(listener, routes).with_graceful_shutdown(async {
        ctrl_c().await.ok();
    });

    // The relay runs beside the server, and stops after the server has stopped.
    let file = JsonLines::new(&JsonlConfig::new("events.jsonl"), Arc::new(SystemClock))?;
    Ok(embedded(store).sink("file", file)?.run_until(server.into_future()).await?)
}
