//! The connection pool. Every call has a time limit.
//!
//! Invariants: behind a pooler in transaction mode, statements are unnamed and leave no state in
//! the session. A connection whose call was cancelled is reused only after it has answered a test
//! query. No call begins on one copy of the database and continues on another, such as a promoted
//! standby. Reads never hold the connections that leases and checkpoints need.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use deadpool::Runtime;
use deadpool::managed::{Object, Pool, PoolError, QueueMode, TimeoutType};
use futures_util::TryFutureExt;
use futures_util::future::{BoxFuture, join, join3};
use postrider_core::{Error, HeldLease, Result};
use postrider_postgres_connect::{Hosts, codes};
use postrider_transport::AnswerSize;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, IsolationLevel, Row, Transaction};

use crate::copies::DatabaseCopies;
use crate::error::{breaks_all_connections, breaks_connection, driver_error, failed};
use crate::identity::{STARTED, describe_withheld, identify};
use crate::prepared::offer_statements;
use crate::server::{Connection, Connector, PoolSettings};
use crate::statement::{Param, SearchPath, query_rows};

/// The server enforces `statement_timeout` itself. The client waits this much longer for its error.
const GRACE: Duration = Duration::from_secs(1);
/// How often a busy pool reads the server's LSN. If the database is then restored to a state from
/// before the last reading, its lower LSN reveals that, even on the same timeline.
const OBSERVE_EVERY: Duration = Duration::from_secs(5);
/// How many connections a quiet pool keeps: for a probe, a lease renewal and one other call.
const KEPT_CONNECTIONS: usize = 3;
/// Any further connection is closed once it was unused for this long. A workload with shorter
/// pauses causes no new logins.
const CLOSE_AFTER: Duration = Duration::from_secs(30);

/// A pool of connections to one database.
pub struct Connections {
    pool: Pool<Connector>,
    /// One permit for each connection that calls which are not urgent may hold. That leaves one
    /// connection to the leases, unless the pool has fewer than four.
    not_urgent: Semaphore,
    /// One permit fewer, for the calls that are not made under a lease either. So checkpoints get a
    /// connection however long reads wait.
    ordinary: Semaphore,
    copies: Arc<DatabaseCopies>,
    timeout: Duration,
    observed: Mutex<Instant>,
}

/// How often a statement is run, and how urgent it is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Frequency {
    /// The statement is rare, so the server parses and plans it each time.
    Seldom,
    /// The statement runs for as long as a relay does, so the session keeps it prepared.
    Often,
    /// Like `Often`, but the call may also use the connection that is reserved for leases.
    Urgent,
}

/// The permits that a call keeps for as long as it has its connection.
type Permits<'a> = [Option<SemaphorePermit<'a>>; 2];

/// Why a call on a connection failed.
enum CallError {
    /// The pooler now leads to another server. The statement was not run.
    Moved,
    Failed(Error),
}

impl Connections {
    /// Creates an empty pool; it connects on first use.
    pub fn new<'a>(options: impl Into<PoolSettings<'a>>) -> Result<Self> {
        let options = options.into();
        let copies = Arc::new(DatabaseCopies::default());
        let servers = Connector::new(&options, Arc::clone(&copies))?;
        let pool = Pool::builder(servers)
            .max_size(options.connections)
            // Calls that took turns on all connections would keep each of them in use.
            .queue_mode(QueueMode::Lifo)
            .runtime(Runtime::Tokio1)
            .wait_timeout(Some(options.statement_timeout))
            .build()
            .map_err(|error| Error::permanent("connections").with_source(error))?;
        // A small pool reserves only one connection, so that one slow call does not stop all reads.
        let reserved = if options.connections < 4 { 1 } else { 2 };
        let ordinary = options.connections.saturating_sub(reserved).max(1);
        Ok(Self {
            pool,
            not_urgent: Semaphore::new(ordinary + 1),
            ordinary: Semaphore::new(ordinary),
            copies,
            timeout: options.statement_timeout,
            observed: Mutex::new(Instant::now()),
        })
    }

    /// Returns the tracker that notices when another copy of the database answers, such as a
    /// promoted standby or a restored backup.
    pub fn copies(&self) -> &DatabaseCopies {
        &self.copies
    }

    /// Describes which of its system identifier, timeline and LSN the server refused to report when
    /// last asked; `None` if it reported all three.
    pub fn describe_withheld(&self) -> Option<String> {
        describe_withheld(self.copies.last_observation().0?.list_known())
    }

    /// Fails if the server does not let this role call the functions for its system identifier,
    /// timeline or LSN. A reader of its log needs all three.
    ///
    /// # Errors
    /// `Permanent`, naming the functions.
    pub fn check_log_functions(&self) -> Result<()> {
        let Some(withheld) = self.describe_withheld() else { return Ok(()) };
        let remedy = "grant the role these functions, or on Aurora set rds.logical_replication = \
                      1. kind = \"postgres-feed\" works without them";
        let error = Error::permanent(format!("cannot read the log: {withheld}"));
        Err(error.with_remedy(remedy).with_code(codes::WAL_FUNCTIONS))
    }

    async fn wait_for_permits(
        &self,
        lease: Option<&HeldLease>,
        frequency: Frequency,
    ) -> Permits<'_> {
        match (frequency, lease) {
            (Frequency::Urgent, _) => [None, None],
            (_, Some(_)) => [None, self.not_urgent.acquire().await.ok()],
            (_, None) => [self.ordinary.acquire().await.ok(), self.not_urgent.acquire().await.ok()],
        }
    }

    /// Takes a connection from the pool, and drops any that were opened before a failover or a
    /// restore. The connection is marked `unfinished` until [`Self::finish_call`]. If the call is
    /// dropped, the mark stays, so the connection is tested before its next use.
    fn take<'a>(
        &'a self,
        action: &'static str,
        lease: Option<&'a HeldLease>,
        frequency: Frequency,
    ) -> BoxFuture<'a, Result<(Permits<'a>, Object<Connector>)>> {
        Box::pin(async move {
            let permits = timeout(self.timeout, self.wait_for_permits(lease, frequency)).await;
            let permits = permits.map_err(|_| busy_error(action))?;
            let mut may_reset = true;
            let mut connection = loop {
                let waited = self.pool.get().await;
                let mut connection = waited.map_err(|error| pool_error(action, error))?;
                let servers = self.pool.manager();
                // An unfinished connection is tested here and not in the pool's `recycle`, because
                // the pool closes a connection if its caller is cancelled during `recycle`.
                let whole =
                    !connection.unfinished || may_reset && servers.try_reset(&mut connection).await;
                if whole && connection.copy == self.copies.number() {
                    break connection;
                }
                drop(Object::take(connection));
                // Cancelled reads may still wait on many connections. A lease has no time to test
                // each of them.
                may_reset = frequency != Frequency::Urgent;
            };
            if let Some(lease) = lease {
                self.copies.check(action, lease)?;
            }
            connection.unfinished = true;
            connection.wire.limit.set(AnswerSize::current());
            Ok((permits, connection))
        })
    }

    /// Opens a connection outside the pool and its time limits, for long-running work. The caller
    /// must restrict its search path to the system catalog, as `query_pinned` does.
    pub fn connect_dedicated(&self) -> BoxFuture<'_, Result<Connection>> {
        self.pool.manager().connect_first()
    }

    /// Returns the maximum number of open connections.
    pub fn max_size(&self) -> usize {
        self.pool.status().max_size
    }

    /// Returns the servers that connections are made to.
    pub fn hosts(&self) -> &Hosts {
        &self.pool.manager().hosts
    }

    /// Makes the pool drop all existing connections before their next use, unless that was already
    /// done since `like` was opened. Call it when `like` seems dead, because the other connections
    /// then probably are too.
    pub fn invalidate_all(&self, like: &Connection) {
        self.pool.manager().invalidate_all(like);
    }

    /// Ends a call: returns a healthy connection to the pool, and drops a broken connection.
    fn finish_call<T>(
        &self,
        action: &'static str,
        mut connection: Object<Connector>,
        answer: Result<Result<T, CallError>, tokio::time::error::Elapsed>,
    ) -> Result<T, CallError> {
        // The driver also reads while the connection is idle, so the usual size limit must apply
        // again.
        connection.wire.limit.set(AnswerSize::Bounded);
        let Ok(answer) = answer else {
            self.pool.manager().invalidate_all(&connection);
            drop(Object::take(connection));
            let text = format!("{action}: no answer in time; reconnecting");
            return Err(CallError::Failed(Error::transient(text).with_code(codes::NET_CONNECT)));
        };
        match &answer {
            Ok(_) => connection.unfinished = false,
            Err(CallError::Moved) => {
                self.pool.manager().invalidate_all(&connection);
                drop(Object::take(connection));
            }
            // An error without the driver's cause may hide a broken connection. The connection then
            // stays unfinished, and is tested before its next use.
            Err(CallError::Failed(error)) => {
                if let Some(cause) = driver_error(error) {
                    connection.unfinished = false;
                    if breaks_all_connections(cause) {
                        self.pool.manager().invalidate_all(&connection);
                    }
                    if breaks_connection(cause) {
                        drop(Object::take(connection));
                    }
                }
            }
        }
        answer
    }

    /// Runs one statement in its own transaction, in one round trip.
    ///
    /// # Cancellation
    /// A dropped call may or may not have been done.
    pub fn query<'a>(
        &'a self,
        action: &'static str,
        sql: &'a str,
        params: &'a [Param<'_>],
    ) -> BoxFuture<'a, Result<Vec<Row>>> {
        self.query_with(action, None, sql, params, Frequency::Seldom)
    }

    /// Runs one statement as [`Self::query`] does, and keeps it prepared. Its plan may then be old,
    /// so it must not depend on the size of a table.
    pub fn query_often<'a>(
        &'a self,
        action: &'static str,
        sql: &'a str,
        params: &'a [Param<'_>],
    ) -> BoxFuture<'a, Result<Vec<Row>>> {
        self.query_with(action, None, sql, params, Frequency::Often)
    }

    /// Runs one statement on a separate connection that overrides no setting, such as
    /// `statement_timeout`. So the statement sees the values that the server is configured with.
    pub fn query_plainly<'a>(
        &'a self,
        action: &'static str,
        sql: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Row>>> {
        self.pool.manager().query_without_settings(action, sql)
    }

    /// Runs one statement as [`Self::query`] does, optionally under a lease of this process.
    ///
    /// # Errors
    /// `Fenced` if a failover or a restore has replaced the database since it granted the lease.
    pub fn query_with<'a>(
        &'a self,
        action: &'static str,
        lease: Option<&'a HeldLease>,
        sql: &'a str,
        params: &'a [Param<'_>],
        frequency: Frequency,
    ) -> BoxFuture<'a, Result<Vec<Row>>> {
        self.query_on(SearchPath::Pinned, action, lease, sql, params, frequency)
    }

    /// Runs one statement as [`Self::query`] does, but the application's row security policies may
    /// hide rows without causing an error.
    pub fn query_with_policies<'a>(
        &'a self,
        action: &'static str,
        sql: &'a str,
        params: &'a [Param<'_>],
    ) -> BoxFuture<'a, Result<Vec<Row>>> {
        self.query_on(SearchPath::PinnedWithPolicies, action, None, sql, params, Frequency::Seldom)
    }

    /// Runs one statement without the transaction that [`Self::query`] wraps around it behind a
    /// pooler, which would cost the server more than a small statement does.
    ///
    /// The search path may be the role's, so `sql` must name the schema of every function, operator
    /// and type. A pooler may have moved to another server, so the answer is only a hint.
    pub fn query_bare<'a>(
        &'a self,
        action: &'static str,
        sql: &'a str,
        params: &'a [Param<'_>],
    ) -> BoxFuture<'a, Result<Vec<Row>>> {
        Box::pin(async move {
            let (_permits, connection) = self.take(action, None, Frequency::Often).await?;
            let within = self.timeout + GRACE;
            let answer = timeout(within, connection.query_prepared(sql, params)).await;
            let classify = |error| CallError::Failed(failed(action)(error));
            match self.finish_call(action, connection, answer.map(|rows| rows.map_err(classify))) {
                Ok(rows) => Ok(rows),
                Err(CallError::Moved) => Err(self.server_changed_error(action)),
                Err(CallError::Failed(error)) => Err(error),
            }
        })
    }

    #[inline(never)]
    fn query_on<'a>(
        &'a self,
        path: SearchPath,
        action: &'static str,
        lease: Option<&'a HeldLease>,
        sql: &'a str,
        params: &'a [Param<'_>],
        frequency: Frequency,
    ) -> BoxFuture<'a, Result<Vec<Row>>> {
        Box::pin(async move {
            let mut moved = false;
            loop {
                let (_permits, mut connection) = self.take(action, lease, frequency).await?;
                let within = self.timeout + GRACE;
                let answer = timeout(
                    within,
                    self.run_statement(path, action, &mut connection, sql, params, frequency),
                )
                .await;
                match self.finish_call(action, connection, answer) {
                    Ok(rows) => return Ok(rows),
                    Err(CallError::Moved) if !moved => moved = true,
                    Err(CallError::Moved) => return Err(self.server_changed_error(action)),
                    Err(CallError::Failed(error)) => return Err(error),
                }
            }
        })
    }

    fn server_changed_error(&self, action: &'static str) -> Error {
        Error::transient(format!("{action}: the server behind the pooler keeps changing; retrying"))
    }

    async fn run_statement(
        &self,
        path: SearchPath,
        action: &'static str,
        connection: &mut Connection,
        sql: &str,
        params: &[Param<'_>],
        frequency: Frequency,
    ) -> Result<Vec<Row>, CallError> {
        let client = &connection.client;
        let rows = if connection.pooled {
            let statement = query_rows(client, sql, params);
            let begin = self.begin_sql("BEGIN ISOLATION LEVEL READ COMMITTED;", path, connection);
            // BEGIN, the statement and COMMIT are sent together, in this order. A failure aborts
            // the transaction, so the later ones have no effect.
            let (begun, rows, committed) =
                join3(client.batch_execute(&begin), statement, client.batch_execute("COMMIT"))
                    .await;
            begun.map_err(|error| classify_begin_error(action, error))?;
            rows.and_then(|rows| committed.map(|()| rows))
        } else {
            let pin = switch_path(client, connection.path.take(), path);
            let statement = async {
                match frequency {
                    Frequency::Often | Frequency::Urgent => {
                        connection.query_prepared(sql, params).await
                    }
                    Frequency::Seldom => query_rows(client, sql, params).await,
                }
            };
            let (pinned, rows) = join(pin, statement).await;
            connection.path = pinned.is_ok().then_some(path);
            pinned.and(rows)
        };
        let rows = rows.map_err(|error| CallError::Failed(failed(action)(error)))?;
        self.observe(connection).await;
        Ok(rows)
    }

    /// Closes the connections that a burst of calls has left unused.
    fn close_unused(&self) {
        let mut spare = self.pool.status().size.saturating_sub(KEPT_CONNECTIONS);
        drop(self.pool.retain(|_, metrics| {
            let is_unused = spare > 0 && metrics.last_used() >= CLOSE_AFTER;
            spare -= usize::from(is_unused);
            !is_unused
        }));
    }

    /// Reads the server's identity and LSN and closes unused connections, at most once in
    /// [`OBSERVE_EVERY`]. A failure is ignored.
    async fn observe(&self, connection: &mut Connection) {
        {
            let Ok(mut last) = self.observed.try_lock() else { return };
            if last.elapsed() < OBSERVE_EVERY {
                return;
            }
            *last = Instant::now();
        }
        self.close_unused();
        let before = self.copies.last_observation();
        // The functions that the server refused on this connection are not called again, because
        // the server logs each refusal. New connections still try them.
        if let Ok(now) = identify(&connection.client, connection.observation.list_known()).await {
            connection.observation = now.observation;
            self.copies.observe(before, now.observation);
        }
    }

    /// Returns the SQL that begins a transaction through a pooler. It sets time limits for that
    /// transaction, and has a cast that fails if the server has changed since connecting.
    fn begin_sql(&self, begin: &str, path: SearchPath, connection: &Connection) -> String {
        let pin = path.to_local_sql();
        let ms = self.timeout.as_millis();
        let lift = if connection.has_transaction_timeout {
            "SET LOCAL transaction_timeout = 0;"
        } else {
            ""
        };
        let started = connection.observation.started;
        format!(
            "{begin} {pin} {lift} \
             SET LOCAL statement_timeout = {ms}; SET LOCAL lock_timeout = {ms}; \
             SET LOCAL idle_in_transaction_session_timeout = {ms}; SET LOCAL jit = off; \
             SELECT CASE WHEN w.started OPERATOR(pg_catalog.=) {started} THEN 0 \
             ELSE pg_catalog.concat('another server, started at ', w.started)::integer END \
             FROM (SELECT {STARTED} AS started) AS w"
        )
    }

    /// Runs `work` in one READ COMMITTED transaction and commits it when `work` succeeds.
    ///
    /// # Cancellation
    /// A dropped call rolls back. If it was already committing, the outcome is unknown.
    pub async fn transaction<T: Send>(
        &self,
        action: &'static str,
        work: impl for<'a> FnOnce(&'a Transaction<'_>) -> BoxFuture<'a, Result<T>> + Send,
    ) -> Result<T> {
        self.transaction_with(action, SearchPath::Pinned, work).await
    }

    /// Runs statements without parameters in one [`Self::transaction`].
    pub async fn run_batch(&self, action: &'static str, sql: String) -> Result<()> {
        let done = self.transaction(action, move |tx| {
            Box::pin(async move { tx.batch_execute(&sql).await.map_err(failed(action)) })
        });
        done.await
    }

    /// Runs [`Self::transaction`] with a choice of the search path.
    pub async fn transaction_with<T: Send>(
        &self,
        action: &'static str,
        path: SearchPath,
        work: impl for<'a> FnOnce(&'a Transaction<'_>) -> BoxFuture<'a, Result<T>> + Send,
    ) -> Result<T> {
        let mut work = TypedWork { work: Some(work), value: None };
        self.run_transaction(action, path, &mut work).await?;
        Ok(work.value.expect("committed work has left its value"))
    }

    #[inline(never)]
    fn run_transaction<'a>(
        &'a self,
        action: &'static str,
        path: SearchPath,
        work: &'a mut dyn TransactionWork,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut moved = false;
            loop {
                let (_permits, mut connection) = self.take(action, None, Frequency::Seldom).await?;
                let bounds = connection.pooled.then(|| self.begin_sql("", path, &connection));
                let before = if connection.pooled { Some(path) } else { connection.path.take() };
                let prepared = (!connection.pooled).then(|| Arc::clone(&connection.prepared));
                let whole = async {
                    let level = IsolationLevel::ReadCommitted;
                    let begin = connection.client.build_transaction().isolation_level(level);
                    let tx =
                        begin.start().await.map_err(|error| classify_begin_error(action, error))?;
                    if let Some(bounds) = bounds {
                        tx.batch_execute(&bounds)
                            .await
                            .map_err(|error| classify_begin_error(action, error))?;
                    }
                    let switch = switch_path(tx.client(), before, path);
                    let working = offer_statements(tx.client(), prepared, work.run(&tx));
                    let (switched, done) = join(switch, working).await;
                    switched.map_err(|error| classify_begin_error(action, error))?;
                    done.map_err(CallError::Failed)?;
                    commit(tx, path)
                        .await
                        .map_err(|error| CallError::Failed(failed(action)(error)))?;
                    connection.path = Some(path);
                    Ok(())
                };
                let answer = timeout(self.timeout + GRACE, whole).await;
                match self.finish_call(action, connection, answer) {
                    Ok(()) => return Ok(()),
                    Err(CallError::Moved) if !moved => moved = true,
                    Err(CallError::Moved) => return Err(self.server_changed_error(action)),
                    Err(CallError::Failed(error)) => return Err(error),
                }
            }
        })
    }
}

fn pool_error(action: &'static str, error: PoolError<Error>) -> Error {
    match error {
        PoolError::Backend(error) => error,
        PoolError::Timeout(TimeoutType::Wait) => busy_error(action),
        PoolError::Timeout(TimeoutType::Create | TimeoutType::Recycle)
        | PoolError::Closed
        | PoolError::NoRuntimeSpecified
        | PoolError::PostCreateHook(_) => Error::transient(format!("{action}: no connection")),
    }
}

fn busy_error(action: &'static str) -> Error {
    Error::transient(format!("{action}: no connection became free in time"))
        .with_remedy("raise the setting `connections`")
}

/// Fails if the application's code has ignored an error. PostgreSQL would answer the `COMMIT` with
/// a rollback, which the driver reports as a success, but it refuses any other statement.
async fn commit(tx: Transaction<'_>, path: SearchPath) -> Result<(), tokio_postgres::Error> {
    if path == SearchPath::Application {
        tx.batch_execute("SELECT").await?;
    }
    tx.commit().await
}

/// Changes a session's search path if it differs. Polled first in a `join`, it is sent ahead of the
/// other statement and costs no round trip.
async fn switch_path(
    client: &Client,
    from: Option<SearchPath>,
    to: SearchPath,
) -> Result<(), tokio_postgres::Error> {
    if from == Some(to) { Ok(()) } else { client.batch_execute(to.to_session_sql()).await }
}

/// The work of a transaction without its types, so that the code around it is compiled only once.
trait TransactionWork: Send {
    fn run<'a>(&'a mut self, tx: &'a Transaction<'_>) -> BoxFuture<'a, Result<()>>;
}

struct TypedWork<F, T> {
    work: Option<F>,
    value: Option<T>,
}

impl<F, T: Send> TransactionWork for TypedWork<F, T>
where
    F: for<'a> FnOnce(&'a Transaction<'_>) -> BoxFuture<'a, Result<T>> + Send,
{
    fn run<'a>(&'a mut self, tx: &'a Transaction<'_>) -> BoxFuture<'a, Result<()>> {
        let work = self.work.take().expect("work begins once, and after that nothing moves");
        Box::pin(work(tx).map_ok(|value| self.value = Some(value)))
    }
}

/// Classifies the failure to begin a transaction.
fn classify_begin_error(action: &'static str, error: tokio_postgres::Error) -> CallError {
    match error.code() {
        // In the SQL of `begin_sql`, only the check for another server can cause this error.
        Some(code) if *code == SqlState::INVALID_TEXT_REPRESENTATION => CallError::Moved,
        _ => CallError::Failed(failed(action)(error)),
    }
}
