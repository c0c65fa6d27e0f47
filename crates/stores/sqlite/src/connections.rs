//! Opens one connection that writes and several that read, and runs work on them off the async
//! runtime.
//!
//! Invariant: once work has begun, it runs until its transaction commits or rolls back, even if the
//! caller's future is dropped.

use std::any::Any;
use std::sync::{Arc, Mutex as StdMutex, PoisonError};
use std::time::{Duration, Instant};

use postrider_core::store::to_i64;
use postrider_core::{Error, Result};
use rusqlite::{Connection, ErrorCode, Transaction, TransactionBehavior};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::{JoinError, JoinHandle};

use crate::config::{SqliteConfig, Synchronous};
use crate::error::map_error;
use crate::file_watch::FileWatch;
use crate::platform::hide_from_other_users;
use crate::replacement::{check_same_outbox, end_leases};

/// How many prepared statements each connection caches. This is more than the crate has.
const STATEMENTS: usize = 128;

/// A connection's page cache: 512 KiB, a quarter of SQLite's default. A negative value means KiB.
/// Readers pass through the outbox only once, and with the default their caches would be most of a
/// small relay's memory. The operating system's cache is shared among them.
const CACHE_SIZE: i64 = -512;

/// Opens a connection with the store's settings.
pub(crate) fn connect(options: &SqliteConfig) -> Result<Connection> {
    let is_new = !options.path.exists();
    let connection = Connection::open(&options.path).map_err(map_error("open the database"))?;
    if is_new {
        hide_from_other_users(&connection);
    }
    configure(&connection, options)?;
    Ok(connection)
}

#[cfg(feature = "kind")]
pub(crate) fn open_existing(path: &std::path::Path) -> rusqlite::Result<Connection> {
    use rusqlite::OpenFlags;
    // A read-only connection would leave the files `-wal` and `-shm` behind.
    let flags = OpenFlags::default().difference(OpenFlags::SQLITE_OPEN_CREATE);
    Connection::open_with_flags(path, flags)
}

/// Opens an existing file for queries only, and leaves its journal mode as it is.
#[cfg(feature = "kind")]
pub(crate) fn connect_to_read(options: &SqliteConfig) -> Result<Connection> {
    let action = "open the database";
    let connection = open_existing(&options.path).map_err(map_error(action))?;
    connection.busy_timeout(options.busy_timeout).map_err(map_error(action))?;
    connection.pragma_update(None, "query_only", true).map_err(map_error(action))?;
    Ok(connection)
}

fn configure(connection: &Connection, options: &SqliteConfig) -> Result<()> {
    let action = "set up the connection";
    connection.set_prepared_statement_cache_capacity(STATEMENTS);
    connection.busy_timeout(options.busy_timeout).map_err(map_error(action))?;
    use_write_ahead_log(connection, options.busy_timeout)?;
    let synchronous = match options.synchronous {
        Synchronous::Full => "FULL",
        Synchronous::Normal => "NORMAL",
    };
    connection.pragma_update(None, "synchronous", synchronous).map_err(map_error(action))?;
    connection.pragma_update(None, "cache_size", CACHE_SIZE).map_err(map_error(action))?;
    if let Some(bytes) = options.max_file_size {
        let page: i64 = connection
            .pragma_query_value(None, "page_size", |row| row.get(0))
            .map_err(map_error(action))?;
        let pages = to_i64(bytes) / page.max(1);
        connection
            .pragma_update_and_check(None, "max_page_count", pages.max(1), |_| Ok(()))
            .map_err(map_error(action))?;
    }
    Ok(())
}

/// Switches to the write-ahead log. SQLite skips its busy handler for some locks of this switch, so
/// processes that create one database together must retry here.
fn use_write_ahead_log(connection: &Connection, timeout: Duration) -> Result<()> {
    let started_at = Instant::now();
    loop {
        let switched = connection
            .pragma_update_and_check(None, "journal_mode", "WAL", |row| row.get::<_, String>(0));
        let Err(error) = switched else { return Ok(()) };
        let is_busy = error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy);
        if !is_busy || started_at.elapsed() >= timeout {
            return Err(map_error("switch to the write-ahead log")(error));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A connection that only reads.
pub(crate) struct ReadConnection {
    pub(crate) connection: Connection,
    replaced_at: Option<Instant>,
}

impl ReadConnection {
    /// Opens the file that the writer has open, and no other.
    pub(crate) fn open(options: &SqliteConfig, file: &FileWatch) -> Result<Self> {
        let replaced_at = file.get_replaced_at();
        if file.has_new_file()? {
            return Err(file.describe("was just replaced").with_remedy("try again"));
        }
        Ok(Self { connection: connect(options)?, replaced_at })
    }

    /// Returns whether this connection reads the file that the writing connection has open. It does
    /// not after the database file was replaced.
    pub(crate) fn is_current(&self, file: &FileWatch) -> bool {
        self.replaced_at == file.get_replaced_at()
    }
}

/// Reopens the writing connection if another file has replaced the database at its path.
fn follow_file(writer: &mut Connection, options: &SqliteConfig, file: &FileWatch) -> Result<()> {
    if file.is_unchanged() || !file.has_new_file()? {
        return Ok(());
    }
    let new = open_replacement(writer, options).map_err(|error| {
        let problem = "was replaced by a file that Postrider can't use";
        file.describe(problem).with_remedy("check the new file and restart").with_source(error)
    })?;
    file.accept_new_file()?;
    // This closes the old file. SQLite notices that it has moved, and leaves the new `-wal` file
    // alone.
    *writer = new;
    tracing::warn!(
        event = "sqlite_file_replaced", path = %file.path.display(),
        "the database file was replaced; continuing from the new file's checkpoints. Events may \
         repeat. Events that are only in the old file will not be delivered"
    );
    Ok(())
}

fn open_replacement(former: &Connection, options: &SqliteConfig) -> Result<Connection> {
    let mut new = Connection::open(&options.path).map_err(map_error("open the database"))?;
    // Check before anything is written, because the new file may still be empty or half copied.
    check_same_outbox(former, &new)?;
    configure(&new, options)?;
    end_leases(former, &mut new).map_err(map_error("end the leases of the replaced file"))?;
    Ok(new)
}

/// The store's connections.
pub(crate) struct Connections {
    pub(crate) file: Arc<FileWatch>,
    writer: Arc<Mutex<Connection>>,
    free_readers: Arc<StdMutex<Vec<ReadConnection>>>,
    permits: Arc<Semaphore>,
    options: Arc<SqliteConfig>,
}

impl Connections {
    pub(crate) fn new(writer: Connection, options: &SqliteConfig) -> Self {
        Self {
            file: Arc::new(FileWatch::new(&options.path, &writer)),
            writer: Arc::new(Mutex::new(writer)),
            free_readers: Arc::default(),
            permits: Arc::new(Semaphore::new(options.readers)),
            options: Arc::new(options.clone()),
        }
    }

    /// Runs `work` in a transaction that holds the write lock from its first statement on, and
    /// commits it if `work` succeeds.
    pub(crate) async fn write<T, E>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Error> + Send + 'static,
    {
        let mut writer = Arc::clone(&self.writer).lock_owned().await;
        let options = Arc::clone(&self.options);
        let file = Arc::clone(&self.file);
        run_blocking(move || {
            follow_file(&mut writer, &options, &file)?;
            let tx = writer
                .transaction_with_behavior(TransactionBehavior::Immediate)
                .map_err(map_error("begin a write"))?;
            let value = work(&tx)?;
            tx.commit().map_err(map_error("commit"))?;
            Ok(value)
        })
        .await
    }

    /// Runs `work` on one snapshot of the database.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Transaction<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit =
            Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed");
        let free = Arc::clone(&self.free_readers);
        let options = Arc::clone(&self.options);
        let file = Arc::clone(&self.file);
        let writer = Arc::clone(&self.writer);
        run_blocking(move || {
            if !file.is_unchanged() {
                follow_file(&mut writer.blocking_lock(), &options, &file)?;
            }
            let kept = {
                let mut free = free.lock().unwrap_or_else(PoisonError::into_inner);
                free.retain(|reader| reader.is_current(&file));
                free.pop()
            };
            let mut reader = kept.map_or_else(|| ReadConnection::open(&options, &file), Ok)?;
            let tx = reader.connection.transaction().map_err(map_error("begin a read"))?;
            let value = work(&tx);
            drop(tx);
            free.lock().unwrap_or_else(PoisonError::into_inner).push(reader);
            drop(permit);
            value
        })
        .await
    }
}

/// Runs `work` off the async runtime. A panic continues in the caller.
///
/// The closure and its result are boxed, so that Tokio's task code is compiled once and not again
/// for every statement of the store.
pub(crate) async fn run_blocking<T: Send + 'static, E: From<Error> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    let result = spawn_boxed(Box::new(|| Box::new(work()))).await.map_err(join_error)?;
    *result.downcast().expect("the task returns what the work returned")
}

type AnyResult = Box<dyn Any + Send>;

#[inline(never)]
fn spawn_boxed(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

fn join_error(error: JoinError) -> Error {
    match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(error) => Error::transient("the runtime is shutting down").with_source(error),
    }
}
