//! Outbox, feed and everything a relay keeps, in PostgreSQL 14 and newer.
//!
//! An application appends and receives with the `Outbox` and the `Inbox` of `postrider-app`. This
//! crate is for embedding the relay.
//!
//! Invariant: the feed skips nothing that was committed, whatever order transactions commit in and
//! however long they stay open. See docs/design/postgres-feed.md.

mod adopted;
mod advice;
mod append;
mod checkpoint_round;
mod checkpoints;
mod chunks;
mod commit_probe;
mod config;
mod count;
mod dead_letters;
mod documents;
mod error;
mod feed;
mod head;
mod history;
#[cfg(feature = "kind")]
pub mod kind;
mod later;
mod leases;
mod migrate;
mod names;
mod partitions;
mod positions;
mod pruning_delay;
mod records;
mod remove;
mod repair;
mod retention;
mod schema;
mod scripts;
mod size;
mod stall;
mod standbys;
mod store;
mod substitutes;
pub mod tables;
mod transactions;

use std::sync::{Arc, RwLock};

use futures_util::future::BoxFuture;
use postrider_core::Result;
use postrider_postgres_session::{Connections, select_bounded_event};

pub use config::{PayloadType, PostgresConfig};
pub use deadpool_postgres;
pub use error::postgres_error;
pub use postrider_core::SchemaOnOpen;
pub use postrider_postgres_connect::codes;
pub use postrider_transport::{AuthConfig, AuthMethod, TlsConfig};
pub(crate) use scripts::SCHEMA_VERSION;
pub use scripts::schema_sql;
pub use store::PostgresStore;
pub use tokio_postgres;

use store::Inner;

impl PostgresStore {
    /// Connects, and checks the tables. Missing or older tables are created or upgraded if
    /// `on_open` allows it, and refused otherwise.
    ///
    /// # Errors
    /// `Corrupt` for newer, incompatible tables; `Permanent` for impossible options, missing
    /// tables, a refused login, a server older than 14, or a sequence that would lose events;
    /// `Transient` when the server can't be reached.
    #[inline(never)]
    pub fn open(options: PostgresConfig) -> BoxFuture<'static, Result<Self>> {
        // The future is boxed, so that it is compiled here and not in each caller.
        Box::pin(async move {
            options.check()?;
            let connections = Arc::new(Connections::new(&options)?);
            let migrate::Opened { names, changes, size, is_adopted, .. } =
                migrate::open(&connections, &options, None).await?;
            feed::observe_ticks(&connections, &names).await?;
            let identity = feed::read_identity(&connections, &names).await?;
            let event_columns =
                select_bounded_event(&connections, names.schema(), names.outbox()).await?;
            let is_from_version_12 = adopted::is_from_version_12(&connections, &names).await?;
            let shared = Arc::clone(&connections);
            let inner = Inner {
                chunks: chunks::ChunkCache::new(shared, &names, &event_columns, is_from_version_12),
                connections,
                names,
                identity,
                is_adopted,
                has_all_features: (size == size::Size::Full).into(),
                changes,
                head: head::FeedHead::new(options.tick_interval),
                generations: RwLock::default(),
                pruning_delay: None.into(),
            };
            Ok(Self { inner: Arc::new(inner) })
        })
    }

    /// Returns how this outbox stores payloads, which may differ from the options.
    pub fn payload(&self) -> PayloadType {
        self.inner.names.payload()
    }

    /// Wakes this process's readers. Call it after an append has committed; otherwise they see the
    /// events at their next poll.
    pub fn ring(&self) {
        self.inner.head.wake();
    }
}
