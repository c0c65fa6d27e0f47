//! The public interface of the feed server.
//!
//! Invariant: each reader with `keep_cursor` has checkpoints before any request is served, so
//! retention waits for it.

use std::sync::Arc;

use axum::Router;
use futures_util::future::BoxFuture;
use postrider_core::{Clock, Feed, PollInterval, RelayStore, Result, move_due_events};
use postrider_encoding::{Encoder, Encoding};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::access::Readers;
use crate::config::ServeConfig;
use crate::consumers::register_consumers;
use crate::cursor::CursorCodec;
use crate::database::Database;
use crate::pages::Pages;
use crate::routes::build_router;
use crate::state::State;
use crate::watch::Watches;

/// Serves one feed over HTTP. Cloning shares the server.
///
/// Any number of servers may serve the same feed: they accept each other's cursors. Until it is
/// stopped or dropped, each server moves delayed events into the feed when they are due.
#[derive(Clone)]
pub struct FeedServer(Arc<State>);

impl FeedServer {
    /// Checks the settings, and makes retention wait for the named readers.
    ///
    /// `store` belongs to the same database as `feed`. `poll` says how often a feed that can't
    /// announce new events is read while readers wait.
    ///
    /// # Errors
    /// `Permanent` for a wrong setting, and the errors of the store.
    pub fn open(
        feed: Arc<dyn Feed>,
        store: RelayStore,
        clock: Arc<dyn Clock>,
        poll: PollInterval,
        config: ServeConfig,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            config.check()?;
            let cursors = CursorCodec::new(&feed.identity());
            let later = feed.later_events();
            let pages = Arc::new(Pages::new(Arc::new(Database::new(feed))));
            let consumers = register_consumers(&config.readers, &pages.database, &store).await?;
            let stop = CancellationToken::new();
            let mut tasks = JoinSet::new();
            for consumer in consumers.values() {
                let consumer = Arc::clone(consumer);
                let interval = config.heartbeat_interval;
                let saving = async move { consumer.keep_saving(interval).await };
                tasks.spawn(stop.clone().run_until_cancelled_owned(saving));
            }
            if let Some(later) = later {
                let clock = Arc::clone(&clock);
                let moving = async move { move_due_events(&*later, &*clock).await };
                tasks.spawn(stop.clone().run_until_cancelled_owned(moving));
            }
            Ok(Self(Arc::new(State {
                readers: Readers::new(&config),
                watches: Watches::new(Arc::clone(&pages), poll),
                encoder: Encoder::from_settings(Encoding::CloudEventsBinary, Some(&config.source))?,
                stop,
                _tasks: tasks,
                pages,
                consumers,
                cursors,
                clock,
                config,
            })))
        })
    }

    /// Returns the routes. Nest them under a path, such as `/feed`.
    ///
    /// The router limits each reader's requests and memory. Your HTTP server must limit
    /// connections, and close those whose client stops reading.
    pub fn router(&self) -> Router {
        build_router(Arc::clone(&self.0))
    }

    /// Returns whether the feed can be read. The result is reused for a second.
    ///
    /// # Errors
    /// The error of the store.
    pub fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.0.database().check())
    }

    /// Ends all streams and long polls, including those that start later. Call it when a graceful
    /// shutdown begins, which would otherwise wait for them.
    pub fn stop(&self) {
        self.0.stop.cancel();
    }
}
