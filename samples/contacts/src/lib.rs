//! A contacts service whose events are delivered by Postrider: what a user of the crate writes.
//!
//! Invariant: of Postrider's crates, this one names only `postrider` and `postrider-app`.

mod api;
mod compose;
mod config;
mod demo;
mod domain;
mod page;
mod preconditions;
mod problem;
mod receiver;
mod router;
mod service;
mod trace;
mod values;

use std::future::Future;

use tokio::net::TcpListener;

pub use compose::open;
pub use config::{Config, Preconditions, Server, StoreConfig};
#[cfg(feature = "postgres")]
pub use demo::drop_slot;
pub use receiver::{EventStream, ReceivedEvent};
pub use service::Service;

/// Opens the service and serves it until `stop` completes; then drains: requests under way are
/// answered, and event streams end.
///
/// # Errors
/// The store cannot be opened.
pub async fn serve(
    listener: TcpListener,
    config: Config,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let service = open(config).await?;
    service.serve(listener, stop).await;
    Ok(())
}
