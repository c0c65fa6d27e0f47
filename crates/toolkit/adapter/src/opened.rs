//! A source that is open, with its stores.
//!
//! # Metrics
//!
//! - `postrider_read_seconds{sink}`: histogram: how long each read that returned events took; not
//!   for PostgreSQL's log, where the server sends without being asked

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
pub use postrider_core::store::Advice;
use postrider_core::{
    Clock, Feed, FeedSource, PollInterval, Position, RelayStore, Result, SchemaOnOpen, Source,
    Timestamp,
};
use postrider_settings::Section;

use crate::log::Log;
use crate::tables::Tables;

/// How to open a source.
pub struct Opening<'a> {
    /// Its settings.
    pub section: &'a Section,
    /// Whether its tables may be created or upgraded.
    pub schema: SchemaOnOpen,
    /// The relay's clock.
    pub clock: Arc<dyn Clock>,
    /// Its name for messages.
    pub shown: String,
}

/// Asks the source for its advice.
pub type AdviceFn = Box<dyn Fn() -> BoxFuture<'static, Result<Advice>> + Send + Sync>;

/// Counts the table's rows without the source's reader.
#[async_trait]
pub trait RowCounter: Send + Sync {
    /// Counts the rows between two positions.
    async fn count_between(&self, after: Position, to: Position) -> Result<u64>;

    /// Estimates how many rows cannot be read until an operator acts.
    async fn count_unaccounted(&self) -> Result<u64>;
}

/// Raises the number of partitions to the given one.
pub type RaiseFn = Box<dyn Fn(u32) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// Makes a [`RaiseFn`] of a store's own method.
pub fn wrap_raise<S, F>(store: &S, raise: fn(S, u32) -> F) -> Option<RaiseFn>
where
    S: Clone + Send + Sync + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
{
    let store = store.clone();
    Some(Box::new(move |count| raise(store.clone(), count).boxed()))
}

/// An open source with its stores.
pub struct OpenSource {
    /// What a relay reads.
    pub source: Arc<dyn Source>,
    /// The feed that commands and the console read.
    pub feed: Arc<dyn Feed>,
    /// How often the feed is read at its head.
    pub poll: PollInterval,
    /// Leases, checkpoints, dead letters, retention.
    pub store: RelayStore,
    /// For messages, without secrets.
    pub shown: String,
    /// The version of the tables.
    pub schema_version: i64,
    /// A sentence for each upgrade and repair that opening has made.
    pub changes: Vec<String>,
    /// The database's log, where the source is read from it.
    pub log: Option<Arc<dyn Log>>,
    /// Set if it reads the changes of tables. Its feed is then empty.
    pub tables: Option<Arc<dyn Tables>>,
    /// Set if the store can count its table.
    pub rows: Option<Arc<dyn RowCounter>>,
    /// Set if an operator can raise the number of partitions.
    pub raise: Option<RaiseFn>,
    /// Set if positions have no order, so that a replay must end at a position's time.
    pub position_time: Option<fn(&Position) -> Result<Timestamp>>,
    /// Reads the advice of this kind of source.
    pub advise: AdviceFn,
}

impl OpenSource {
    /// Wraps a store that is read as a feed. `advise` asks it for its advice.
    pub fn from_feed<S, F>(
        store: S,
        poll: PollInterval,
        opening: Opening<'_>,
        schema_version: i64,
        advise: impl Fn(Arc<S>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        S: Feed + 'static,
        Arc<S>: Into<RelayStore>,
        F: Future<Output = Result<Advice>> + Send + 'static,
    {
        let store = Arc::new(store);
        let Opening { section, clock, shown, .. } = opening;
        let route = section.route().map(|route| ("route", route.to_owned()));
        let source = FeedSource::<dyn Feed>::new(Arc::clone(&store) as _, clock, poll);
        let source = source.with_timer(Box::new(move |sink| {
            let labels = [&[("sink", sink.to_string())], route.as_slice()].concat();
            let seconds = metrics::histogram!("postrider_read_seconds", &labels);
            Arc::new(move |took| seconds.record(took))
        }));
        Self {
            source: Arc::new(source),
            feed: Arc::clone(&store) as _,
            poll,
            store: Arc::clone(&store).into(),
            shown,
            schema_version,
            changes: Vec::new(),
            log: None,
            tables: None,
            rows: None,
            raise: None,
            position_time: None,
            advise: Box::new(move || advise(Arc::clone(&store)).boxed()),
        }
    }

    /// Reads the source's advice.
    ///
    /// # Errors
    /// When the database fails.
    pub async fn read_advice(&self) -> Result<Advice> {
        (self.advise)().await
    }

    /// Returns the source's advice. A failure to read it becomes a warning, so that the caller can
    /// still show everything else.
    pub async fn collect_advice(&self) -> Advice {
        self.read_advice().await.unwrap_or_else(|error| Advice {
            attention: vec![error.to_notice().prefixed("cannot check the health of the source: ")],
            weaker: Vec::new(),
        })
    }
}
