//! A custom handler for Azure Functions that runs `postrider run --once` at each tick of a timer.
//!
//! Invariant: an invocation succeeds only if the relay exits with code 0.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::process::Command;

const PORT_VARIABLE: &str = "FUNCTIONS_CUSTOMHANDLER_PORT";
/// Long enough for the leases of a killed run to expire, and over before the timer's next tick.
const TIMEOUT: &str = "75s";

#[tokio::main]
async fn main() -> Result<()> {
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
    let mut relay = Command::new("./postrider");
    // The relay logs to standard error, where the host would take each line for an error.
    relay.args(["run", "--once", "--wait", "--timeout", TIMEOUT]).stderr(std::io::stdout());
    let status = relay.status().await.context("start the program postrider beside host.json")?;
    ensure!(status.success(), "the relay failed ({status}); its last log line says why");
    Ok(())
}
