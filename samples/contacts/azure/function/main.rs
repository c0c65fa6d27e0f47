//! A custom handler for Azure Functions that delivers the pending events at each tick of a timer.
//! It embeds the relay, because Microsoft's tools publish only one file as an executable.
//!
//! Invariant: an invocation succeeds only if nothing is left to deliver, and nothing may be lost.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use bytes::Bytes;
use postrider::host::{KINDS, Route};
use postrider::relay::{CancellationToken, Remaining};
use serde_json::{Value, json};
use tokio::net::TcpListener;

const PORT_VARIABLE: &str = "FUNCTIONS_CUSTOMHANDLER_PORT";
/// Long enough for the leases of a killed run to expire, and over before the timer's next tick.
const TIMEOUT: Duration = Duration::from_secs(75);

#[tokio::main]
async fn main() -> Result<()> {
    // This logs to standard output. The host would take each line of standard error for an error.
    tracing_subscriber::fmt().with_ansi(false).init();
    let port = std::env::var(PORT_VARIABLE).ok().and_then(|text| text.parse::<u16>().ok());
    let port = port.with_context(|| {
        format!("{PORT_VARIABLE} names no port; let the Azure Functions host start this program")
    })?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.context("listen")?;
    println!("listening on {}", listener.local_addr()?);
    // The host posts each invocation to the name of the function's folder.
    let router = Router::new().route("/deliver", post(handle_invocation));
    axum::serve(listener, router).await.context("serve the host")
}

async fn handle_invocation(_timer: Bytes) -> Result<Json<Value>, StatusCode> {
    if let Err(error) = run_relay().await {
        // The host ignores the body of a failure, but it logs what the handler prints.
        eprintln!("{error:#}");
        return Err(StatusCode::INTERNAL_SERVER_ERROR);
    }
    Ok(Json(json!({ "Outputs": {}, "Logs": ["nothing is left to deliver"], "ReturnValue": null })))
}

async fn run_relay() -> Result<()> {
    let stop = CancellationToken::new();
    let run = Route::load(KINDS, "contacts", "postrider.toml")?.run_once(stop.clone());
    let timer = async {
        tokio::time::sleep(TIMEOUT).await;
        stop.cancel();
        std::future::pending().await
    };
    let report = tokio::select! {
        report = run => report?,
        never = timer => never,
    };
    let is_complete = report.remaining == Remaining::Nothing && report.undone.is_empty();
    ensure!(is_complete, "the run is incomplete; its last log line says why");
    Ok(())
}
