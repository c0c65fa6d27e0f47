//! Outbox, feed and everything a relay keeps, in a SQLite file that any number of threads and
//! processes of one machine may share.
//!
//! An application appends and receives with the `Outbox` and the `Inbox` of `postrider-app`. This
//! crate is for embedding the relay, which needs rusqlite 0.32 to 0.43.
//!
//! Invariant: SQLite has one writer at a time, so the order of writing under its lock is the order
//! of the feed; nothing is ordered by a clock.

mod append;
mod checkpoints;
mod clock;
pub mod codes;
mod config;
mod connections;
mod dead_letters;
mod documents;
mod error;
mod feed;
mod file_watch;
mod header_check;
mod history;
#[cfg(feature = "kind")]
pub mod kind;
mod later;
mod leases;
#[cfg(feature = "kind")]
mod member_query;
mod migrate;
mod partitions;
mod platform;
mod positions;
mod records;
mod remove;
mod repair;
mod replacement;
mod restore_watch;
mod retention;
mod row;
mod row_position;
mod script;
#[cfg(feature = "kind")]
mod sleep;
mod statements;
mod wakeup;

use std::pin::Pin;
use std::sync::Arc;

use postrider_core::{Error, Result};
use rusqlite::Transaction;

pub use clock::ClockOffset;
pub use config::{SqliteConfig, Synchronous};
pub use error::sqlite_error;
pub use migrate::SCHEMA_VERSION;
pub use postrider_core::SchemaOnOpen;
pub use remove::removal_sql;
pub use rusqlite;
pub use script::schema_sql;

use connections::Connections;
use restore_watch::RestoreWatch;
use wakeup::Wakeup;

/// A database with an outbox in it. Cloning shares its connections.
#[derive(Clone)]
pub struct SqliteStore {
    inner: Arc<Inner>,
}

struct Inner {
    connections: Connections,
    clock: clock::StoreClock,
    wakeup: Arc<Wakeup>,
    restores: Arc<RestoreWatch>,
    identity: String,
}

impl std::fmt::Debug for SqliteStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SqliteStore {{ {} }}", self.inner.identity)
    }
}

impl SqliteStore {
    /// Opens the database and brings its tables to this program's version; creates both where
    /// missing. Several processes may do so at once.
    ///
    /// # Errors
    /// `Corrupt` for newer, incompatible tables, a damaged file or another kind of file;
    /// `Permanent` for impossible options or a file that cannot be opened or written;
    /// `Transient` when the database stays locked or the disk is full.
    #[inline(never)]
    pub fn open(options: SqliteConfig) -> Pin<Box<dyn Future<Output = Result<Self>> + Send>> {
        // The future is boxed, so that it is compiled here and not in each caller.
        Box::pin(async move {
            options.check()?;
            let opening = options.clone();
            let opened = connections::run_blocking(move || -> Result<_> {
                let mut writer = connections::connect(&opening)?;
                match opening.on_open {
                    SchemaOnOpen::Migrate => migrate::migrate(&mut writer, opening.partitions)?,
                    SchemaOnOpen::Require => migrate::require(&writer)?,
                }
                let identity = replacement::read_identity(&writer)?;
                Ok((Connections::new(writer, &opening), identity))
            });
            let (connections, identity) = opened.await?;
            Ok(Self {
                inner: Arc::new(Inner {
                    clock: clock::StoreClock::new(options.clock_offset.clone()),
                    wakeup: Wakeup::new(&options, Arc::clone(&connections.file)),
                    restores: Arc::default(),
                    connections,
                    identity,
                }),
            })
        })
    }

    /// Runs `work` off the async runtime, in one transaction that holds the write lock. If `work`
    /// succeeds, commits and wakes the readers. Use it to save a business row with its event.
    ///
    /// # Errors
    /// Those of `work`, and the store's own.
    ///
    /// # Cancellation
    /// A dropped call that has begun still runs to its end: committed or rolled back.
    pub async fn transaction<T, E>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Error> + Send + 'static,
    {
        let value = self.inner.connections.write(work).await?;
        self.ring();
        Ok(value)
    }

    /// Wakes this process's readers: call it after committing an append of your own connection.
    pub fn ring(&self) {
        self.inner.wakeup.notify();
    }

    /// Raises the number of partitions to a multiple of the present one. Events appended from now
    /// on go to the new ones, which consumers read after they have finished the old.
    ///
    /// # Errors
    /// `Permanent` for a number that is no such multiple or too large.
    pub async fn raise_partitions(&self, count: u32) -> Result<()> {
        self.transaction(move |tx| partitions::raise(tx, count)).await
    }

    /// Runs a write of the relay's own state, which wakes no reader.
    async fn write_tx<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let watch = Arc::clone(&self.inner.restores);
        let write = self.inner.connections.write(move |tx| -> Result<_> {
            let restores = watch.begin_write(tx)?;
            let value = work(tx)?;
            watch.end_write(tx);
            Ok((value, restores))
        });
        let (value, restores) = write.await?;
        self.inner.restores.confirm(restores);
        Ok(value)
    }

    async fn read_tx<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let watch = Arc::clone(&self.inner.restores);
        self.inner.connections.read(move |tx| watch.begin_read(tx).and_then(|()| work(tx))).await
    }
}
