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
pub use postrider_core::store::{Advice, AdviceScope};
use postrider_core::{
    Clock, Feed, FeedSource, Notice, PollInterval, Position, RelayStore, Result, SchemaOnOpen,
    Source, Timestamp,
};
use postrider_settings::Section;

use crate::log::Log;
use crate::tables::Tables;

/// How to open a source.
pub struct Opening<'a> {
    /// The source's settings.
    pub section: &'a Section,
    /// Whether the source's tables may be created or upgraded.
    pub schema: SchemaOnOpen,
    /// The relay's clock.
    pub clock: Arc<dyn Clock>,
    /// The source's name for messages.
    pub shown: String,
}

/// Reads a source's warnings about its health and its settings.
pub type AdviceFn = Box<dyn Fn(AdviceScope) -> BoxFuture<'static, Result<Advice>> + Send + Sync>;

/// Counts the rows of the outbox's table directly, without the source's reader.
#[async_trait]
pub trait RowCounter: Send + Sync {
    /// Counts the rows between two positions.
    async fn count_between(&self, after: Position, to: Position) -> Result<u64>;

    /// Estimates how many of the table's rows the feed cannot read until an operator acts, for
    /// example after a restarted sequence or new row security.
    async fn count_unaccounted(&self) -> Result<u64>;
}

/// Raises the number of an outbox's partitions to the given count.
pub type RaiseFn = Box<dyn Fn(u32) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// Wraps a store's method for raising partitions as a [`RaiseFn`].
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
    /// How often a reader that has caught up polls the feed.
    pub poll: PollInterval,
    /// The store of leases, checkpoints, dead letters, retention and the history.
    pub store: RelayStore,
    /// The source's name for messages, without secrets.
    pub shown: String,
    /// The schema version of Postrider's tables.
    pub schema_version: i64,
    /// A sentence for each upgrade and repair that opening has made.
    pub changes: Vec<String>,
    /// The database's write-ahead log, if the source reads that log.
    pub log: Option<Arc<dyn Log>>,
    /// The captured tables, if the source reads the changes of tables. `feed` is then empty.
    pub tables: Option<Arc<dyn Tables>>,
    /// Counts the outbox's rows, if the store supports that.
    pub rows: Option<Arc<dyn RowCounter>>,
    /// Raises the number of partitions, if the store supports that.
    pub raise: Option<RaiseFn>,
    /// Returns the time of a position or of the feed's mark. Set only if the source's positions
    /// cannot be compared, so that a replay must end at a time instead.
    pub position_time: Option<fn(&Position) -> Result<Timestamp>>,
    /// Reads the source's warnings about its health and its settings.
    pub advise: AdviceFn,
}

impl OpenSource {
    /// Wraps a store that is read as a feed. `advise` reads that store's warnings about its health
    /// and its settings.
    pub fn from_feed<S, F>(
        store: S,
        poll: PollInterval,
        opening: Opening<'_>,
        schema_version: i64,
        advise: impl Fn(Arc<S>, AdviceScope) -> F + Send + Sync + 'static,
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
        let parts: RelayStore = Arc::clone(&store).into();
        let names = parts.names.clone();
        let source = source.with_timer(Box::new(move |id| {
            let labels = [&[("sink", names.to_name(id).to_string())], route.as_slice()].concat();
            let seconds = metrics::histogram!("postrider_read_seconds", &labels);
            Arc::new(move |took| seconds.record(took))
        }));
        Self {
            source: Arc::new(source),
            feed: Arc::clone(&store) as _,
            poll,
            store: parts,
            shown,
            schema_version,
            changes: Vec::new(),
            log: None,
            tables: None,
            rows: None,
            raise: None,
            position_time: None,
            advise: Box::new(move |scope| advise(Arc::clone(&store), scope).boxed()),
        }
    }

    /// Reads the source's warnings about its health and its settings.
    ///
    /// # Errors
    /// When the database fails.
    pub async fn read_advice(&self) -> Result<Advice> {
        (self.advise)(AdviceScope::All).await
    }

    /// Reads only the problems that need an operator now, which costs the database less.
    pub async fn read_problems(&self) -> Result<Vec<Notice>> {
        Ok((self.advise)(AdviceScope::Problems).await?.attention)
    }

    /// Returns the source's warnings about its health and its settings. A failure to read them
    /// becomes a warning itself, so that the caller can still show everything else.
    pub async fn collect_advice(&self) -> Advice {
        self.read_advice().await.unwrap_or_else(|error| Advice {
            attention: vec![error.to_notice().prefixed("cannot check the health of the source: ")],
            weaker: Vec::new(),
        })
    }
}
