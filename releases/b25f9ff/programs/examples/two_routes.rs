//! Delivers from two databases, and shows their consoles in an axum application.
//!
//! It reads `orders.toml` and `billing.toml`, and listens on `LISTEN`, or on 127.0.0.1:8080.

use axum::Router;
use axum::routing::get;
use postrider::host::{KINDS, Route, run_routes};
use postrider::{console, telemetry};
use tokio::net::TcpListener;
use tokio::signal::ctrl_c;

const BUDGET_BYTES: usize = 64 * 1024 * 1024;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let metrics = telemetry::metrics::install()?;
    let mut app = Router::new().route("/", get(async || "the shop"));
    let mut routes = Vec::new();
    for name in ["orders", "billing"] {
        let route = Route::load(KINDS, name, format!("{name}.toml"))?.with_init();
        app = app.nest(&format!("/{name}"), console::router(route.handle(), metrics.clone())?);
        routes.push(route);
    }

    let address = std::env::var("LISTEN").unwrap_or("127.0.0.1:8080".to_owned());
    let listener = TcpListener::bind(address).await?;
    println!("http://{}", listener.local_addr()?);
    tokio::select! {
        served = axum::serve(listener, app) => Ok(served?),
        delivered = run_routes(routes, BUDGET_BYTES, ctrl_c()) => Ok(delivered?),
    }
}
