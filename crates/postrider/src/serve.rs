//! The feed over HTTP, as routes of your own axum service.

use std::sync::Arc;

use postrider_core::PollInterval;
pub use postrider_serve::{FeedServer, ReaderConfig, ServeConfig};

use crate::adapter::{Feed, RelayStore};
use crate::{Result, SystemClock};

/// Opens a server for the feed of `store`.
///
/// # Errors
/// As [`FeedServer::open`].
///
/// # Examples
#[cfg_attr(feature = "sqlite", doc = "```")]
#[cfg_attr(not(feature = "sqlite"), doc = "```ignore")]
/// use postrider::serve::{self, ReaderConfig, ServeConfig};
/// use postrider::sqlite::{SqliteConfig, SqliteStore};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let folder = tempfile::tempdir()?;
/// # let (path, token) = (folder.path().join("shop.db"), "x".repeat(32));
/// let store = SqliteStore::open(SqliteConfig::new(path)).await?;
/// let billing = ReaderConfig::new("billing", token).topics(vec!["orders".to_owned()]);
/// let feed = serve::open(store, ServeConfig::new().reader(billing)).await?;
/// let app = axum::Router::new().nest("/feed", feed.router());
///
/// let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
/// let shutdown = async move {
///     // Wait here, for example for `tokio::signal::ctrl_c()`.
///     feed.stop();
/// };
/// axum::serve(listener, app).with_graceful_shutdown(shutdown).await?;
/// # Ok(())
/// # }
/// ```
pub async fn open<S>(store: S, config: ServeConfig) -> Result<FeedServer>
where
    S: Feed + 'static,
    Arc<S>: Into<RelayStore>,
{
    let store = Arc::new(store);
    let feed = Arc::clone(&store);
    let clock = Arc::new(SystemClock);
    FeedServer::open(feed, store.into(), clock, PollInterval::default(), config).await
}
