//! The relay and subscriptions, with shortcuts to run them inside the application.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;

pub use postrider_core::{
    EventField, EventFilter, OnFailure, Pattern, RelayId, RetentionPolicy, RetryPolicy, StartFrom,
};
use postrider_core::{FeedSource, PollInterval};
pub use postrider_relay::{
    Delivery, Fault, Keeper, OnceReport, RateLimit, RecentFailure, Relay, RelayBuilder,
    RelayOptions, RelayStatus, Remaining, Retain, SinkOptions, SinkSnapshot, SinkState, Snapshot,
    Subscription, SubscriptionOptions, SystemClock,
};
pub use tokio_util::sync::CancellationToken;

use crate::adapter::{Feed, RelayStore, Sink, Source};
use crate::{ConsumerName, GroupName, Result};

/// The group of relays that are embedded in an application.
const EMBEDDED_GROUP: &str = "embedded";

/// Returns a builder for a relay over `store` inside this process. Add a sink and run it.
///
/// Every process of an application may run one: they share the partitions between them.
///
/// # Examples
#[cfg_attr(all(feature = "jsonl", feature = "sqlite"), doc = "```")]
#[cfg_attr(not(all(feature = "jsonl", feature = "sqlite")), doc = "```ignore")]
/// use postrider::relay::embedded;
/// use postrider::sinks::jsonl::JsonLines;
/// use postrider::sqlite::{SqliteConfig, SqliteStore};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let folder = tempfile::tempdir()?;
/// # let path = folder.path().join("shop.db");
/// let store = SqliteStore::open(SqliteConfig::new(path)).await?;
/// let log = JsonLines::to_writer(std::io::stdout())?;
/// let stop = async { /* for example `tokio::signal::ctrl_c().await` */ };
/// embedded(store).sink("log", log)?.run_until(stop).await?;
/// # Ok(())
/// # }
/// ```
pub fn embedded<S>(store: S) -> EmbeddedRelay
where
    S: Feed + Clone + 'static,
    Arc<S>: Into<RelayStore>,
{
    let group = GroupName::new(EMBEDDED_GROUP).expect("the group's name is within the limits");
    let options = RelayOptions::new(group, this_process());
    EmbeddedRelay { builder: Relay::builder(feed_of(store.clone()), Arc::new(store), options) }
}

/// Builds a relay with all defaults.
#[must_use]
pub struct EmbeddedRelay {
    builder: RelayBuilder,
}

impl EmbeddedRelay {
    /// Adds a sink with all defaults. Its checkpoints are stored under `name`, so keep the name the
    /// same across restarts.
    ///
    /// # Errors
    /// `Permanent` for a name that is empty, too long or has control characters.
    pub fn sink(self, name: &str, sink: impl Sink + 'static) -> Result<Self> {
        let options = SinkOptions::new(ConsumerName::new(name)?);
        Ok(Self { builder: self.builder.sink(options, Arc::new(sink)) })
    }

    /// Adds a sink with options, such as a filter or a rate.
    pub fn sink_with(self, options: SinkOptions, sink: Arc<dyn Sink>) -> Self {
        Self { builder: self.builder.sink(options, sink) }
    }

    /// Builds the relay, so that you can read its status or stop it with a token.
    ///
    /// # Errors
    /// As [`RelayBuilder::build`].
    pub fn build(self) -> Result<Relay> {
        self.builder.build()
    }

    /// Builds the relay and runs it as [`run_until`] does.
    ///
    /// # Errors
    /// As [`RelayBuilder::build`] and [`Relay::run`].
    pub async fn run_until(self, stop: impl Future) -> Result<()> {
        run_until(self.build()?, stop).await
    }

    /// Builds the relay, delivers the pending events, and returns. For a time limit, call
    /// [`Relay::run_once`].
    ///
    /// # Errors
    /// As [`RelayBuilder::build`] and [`Relay::run_once`].
    pub async fn run_once(self) -> Result<OnceReport> {
        self.build()?.run_once(CancellationToken::new()).await
    }
}

/// Returns a store's feed as a source for a relay or a [`Subscription`]. It uses the system's
/// clock.
pub fn feed_of<S: Feed + 'static>(store: S) -> Arc<dyn Source> {
    Arc::new(FeedSource::new(Arc::new(store), Arc::new(SystemClock), PollInterval::default()))
}

/// Returns a relay id that is unique to this process and this start.
pub fn this_process() -> RelayId {
    let name = format!("{}-{}", std::process::id(), uuid::Uuid::new_v4().simple());
    RelayId::new(name).expect("a process id and a UUID are within the limits")
}

/// Runs `relay` until `stop` completes, and drains it.
///
/// # Errors
/// As [`Relay::run`].
///
/// # Cancellation
/// Dropping the future is like a crash, as for [`Relay::run`].
pub async fn run_until(relay: Relay, stop: impl Future) -> Result<()> {
    let token = CancellationToken::new();
    let mut running = pin!(relay.run(token.clone()));
    tokio::select! {
        ended = &mut running => return ended,
        _ = stop => token.cancel(),
    }
    running.await
}
