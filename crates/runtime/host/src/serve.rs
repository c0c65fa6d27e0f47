//! Binds the listener of `[serve]`, and runs the feed's server on it.
//!
//! Invariant: the listener's connections cannot use up the file descriptors that a relay in the
//! same process needs.

use std::sync::Arc;

use anyhow::{Context, Result};
use axum::Router;
use axum::http::StatusCode;
use futures_util::future::BoxFuture;
use postrider_adapter::OpenSource;
use postrider_core::RelayStore;
use postrider_http::{Handshake, ServerOptions};
use postrider_relay::SystemClock;
pub use postrider_serve::ReaderConfig;
use postrider_serve::{FeedServer, register_readers};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, ServeSettings};
use crate::tls::load_handshake;

/// File descriptors that are left to databases, sinks and the admin listener.
const RESERVED_FILES: u64 = 512;
const REGISTER: &str = "store the checkpoints by which retention waits for the readers of [serve]";

/// The bound listener of the feed.
pub struct Listener {
    socket: TcpListener,
    handshake: Option<Handshake>,
    options: ServerOptions,
}

/// Binds the address. Connections wait in the socket's backlog until [`Listener::serve`] runs.
///
/// # Errors
/// When the address can't be bound, or the certificate can't be used.
pub async fn bind(ServeSettings { address, listener, .. }: &ServeSettings) -> Result<Listener> {
    let certificate = listener.certificate_file.clone();
    let key = listener.key_file.clone();
    let handshake = load_handshake("serve", certificate, key)?;
    let socket = TcpListener::bind(address).await.with_context(|| {
        format!("cannot listen on {address}; choose another address with [serve] listen")
    })?;
    let mut options = ServerOptions::default();
    options.hosts.clone_from(&listener.hosts);
    options.keeps_streams = true;
    options.max_body_bytes = 1024;
    options.max_connections = make_room_for(listener.max_connections);
    Ok(Listener { socket, handshake, options })
}

/// Raises the limit of open files as far as needed and allowed. Returns how many connections fit.
fn make_room_for(connections: usize) -> usize {
    let needed = connections as u64 + RESERVED_FILES;
    let allowed = crate::platform::raise_open_files(needed).unwrap_or(needed);
    let room = usize::try_from(allowed.saturating_sub(RESERVED_FILES)).unwrap_or(usize::MAX);
    if room < connections {
        tracing::warn!(
            event = "feed_connections_limited",
            "the limit of {allowed} open files leaves room for only {room} connections to the \
             feed; raise the limit, or lower [serve] max_connections"
        );
    }
    room.min(connections)
}

/// Returns the store with the checkpoints of the feed's readers. They read the outbox's table, even
/// if the sinks read the log.
pub(crate) fn find_store(opened: &OpenSource) -> RelayStore {
    let of_table = opened.log.as_ref().and_then(|log| log.table_store());
    of_table.unwrap_or_else(|| opened.store.clone())
}

/// Makes retention wait for the file's readers, without serving them.
///
/// # Errors
/// When their first checkpoints cannot be written.
pub async fn register(config: &Config, opened: &OpenSource) -> Result<()> {
    let serving = config.serve.as_ref().filter(|_| config.source.adapter.has_outbox());
    let Some(ServeSettings { feed, .. }) = serving else { return Ok(()) };
    let store = find_store(opened);
    register_readers(Arc::clone(&opened.feed), &store, &feed.readers).await.context(REGISTER)
}

/// Creates the server that offers the source's feed over HTTP.
///
/// # Errors
/// When the first checkpoints of a reader cannot be written.
pub async fn open(serving: &ServeSettings, opened: &OpenSource) -> Result<FeedServer> {
    let feed = Arc::clone(&opened.feed);
    let store = find_store(opened);
    let config = serving.feed.clone();
    let server = FeedServer::open(feed, store, Arc::new(SystemClock), opened.poll, config);
    server.await.context(REGISTER)
}

impl Listener {
    /// Serves until `stop`, and then waits for the requests that are running.
    pub fn serve(self, server: FeedServer, stop: CancellationToken) -> BoxFuture<'static, ()> {
        let Self { socket, handshake, options } = self;
        if let Ok(address) = socket.local_addr() {
            let scheme = if handshake.is_some() { "https" } else { "http" };
            tracing::info!(event = "feed_listening", "feed at {scheme}://{address}/feed");
        }
        let router = Router::new()
            .nest("/feed", server.router())
            .fallback(|| async { (StatusCode::NOT_FOUND, "the feed is at /feed\n") });
        let serving =
            postrider_http::serve_with_handshake(socket, handshake, router, options, stop.clone());
        Box::pin(async move {
            tokio::join!(serving, async {
                stop.cancelled().await;
                server.stop();
            });
        })
    }
}
