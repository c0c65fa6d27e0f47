//! Opens connections to a server, and checks them before they are reused.
//!
//! Invariant: a connection is not reused if its last call is still unanswered, if its server was
//! replaced, or if another connection was found dead after this one was opened.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use deadpool::managed::{Metrics, RecycleResult};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use postrider_core::{Error, Result, Secret};
use postrider_postgres_connect::{Address, Channel, ClientTask, Host, Hosts, log_in};
use postrider_transport::{AnswerSize, AuthConfig, TlsConfig};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, Row};
use uuid::Uuid;

use crate::copies::{CopyNumber, CopyObservation, DatabaseCopies};
use crate::error::{connect_error, failed};
use crate::identity::{Identity, identify};
use crate::prepared::{PreparedStatements, is_lost};
use crate::statement::{Param, SearchPath, query_pinned, query_rows};

/// Makes the server cancel a waiting statement whose client has vanished. A server on Windows
/// refuses this setting.
const CLIENT_CHECK: &str = "-c client_connection_check_interval=1000";

/// Tests a connection whose last call failed or was cancelled. Takes no locks.
const TAKES_WRITES: &str =
    "SELECT NOT pg_catalog.current_setting('transaction_read_only')::boolean";

/// How long a connection may take to finish a cancelled call and answer [`TAKES_WRITES`], before it
/// is dropped. Most connections need one round trip.
const CLEAR_WITHIN: Duration = Duration::from_millis(250);

/// Where a pool connects, and its limits.
pub struct PoolSettings<'a> {
    /// The database, as a URL or as libpq's `key=value` pairs.
    pub url: &'a Secret,
    /// The password, if the URL has none.
    pub password: Option<&'a Secret>,
    /// How to get a token in place of a password.
    pub login: &'a AuthConfig,
    /// The certificates, and whether plain text is allowed.
    pub tls: &'a TlsConfig,
    /// The maximum number of open connections.
    pub connections: usize,
    /// The time limit for a statement, for a lock, and for getting a free connection.
    pub statement_timeout: Duration,
    /// The time limit for connecting to one host.
    pub connect_timeout: Duration,
}

/// The driver's client for one connection, with what is known about its server.
pub struct Connection {
    /// Runs statements.
    pub client: Client,
    /// The task that drives the socket. It ends when this value is dropped.
    pub(crate) wire: ClientTask,
    pub(crate) copy: CopyNumber,
    pub(crate) observation: CopyObservation,
    /// How often the pool had invalidated all its connections when this one was opened; see
    /// [`Connector::invalidate_all`].
    pub(crate) generation: u64,
    /// Whether a pooler stands in between, so that other clients may use the session between
    /// transactions.
    pub(crate) pooled: bool,
    /// Whether the server has the setting `transaction_timeout`.
    pub(crate) has_transaction_timeout: bool,
    /// The session's search path; `None` if a call that changed it may not have finished.
    pub(crate) path: Option<SearchPath>,
    /// Whether the last call may not have finished, so that the connection must be tested before
    /// reuse.
    pub(crate) unfinished: bool,
    /// The session's prepared statements. There are none behind a pooler.
    pub(crate) prepared: Arc<PreparedStatements>,
}

impl Connection {
    /// Allows answers with any number of rows, for a caller that does not collect them.
    pub fn allow_streaming(&self) {
        self.wire.limit.set(AnswerSize::Streamed);
    }

    /// Runs a statement and keeps it prepared, which costs one more round trip the first time.
    /// Behind a pooler, where other clients use the same session, nothing is kept.
    pub fn query_prepared<'a>(
        &'a self,
        sql: &'a str,
        params: &'a [Param<'_>],
    ) -> BoxFuture<'a, std::result::Result<Vec<Row>, tokio_postgres::Error>> {
        if self.pooled {
            return query_rows(&self.client, sql, params);
        }
        Box::pin(async move {
            match self.prepared.query(&self.client, sql, params).await {
                Err(error) if is_lost(&error) => query_rows(&self.client, sql, params).await,
                answer => answer,
            }
        })
    }
}

/// Opens and checks the pool's connections.
pub(crate) struct Connector {
    pub(crate) hosts: Hosts,
    /// The settings that are sent at login. They follow the URL's own options, and so override
    /// them.
    settings: String,
    /// Whether a pooler or the server has refused settings at login.
    settings_refused: AtomicBool,
    /// Whether the server has refused [`CLIENT_CHECK`], so that later logins leave it out.
    check_refused: AtomicBool,
    generation: AtomicU64,
    copies: Arc<DatabaseCopies>,
}

impl Connector {
    pub(crate) fn new(options: &PoolSettings<'_>, copies: Arc<DatabaseCopies>) -> Result<Self> {
        let address = Address::parse_secret(options.url, options.tls)?
            .with_login(options.password, options.login)?;
        let milliseconds = options.statement_timeout.as_millis();
        // These settings make the server clean up after a client that has vanished: timeouts end an
        // idle transaction, and TCP keepalives end a dead connection. JIT is off because compiling
        // a plan for all segments takes longer than any of the statements.
        let settings = format!(
            "-c statement_timeout={milliseconds} -c lock_timeout={milliseconds} \
             -c idle_in_transaction_session_timeout={milliseconds} -c idle_session_timeout=0 \
             -c tcp_keepalives_idle=10 \
             -c tcp_keepalives_interval=5 -c tcp_keepalives_count=4 -c tcp_user_timeout=20000 \
             -c default_transaction_isolation=read\\ committed -c jit=off"
        );
        Ok(Self {
            hosts: Hosts::new(address, options.connect_timeout)?,
            settings,
            settings_refused: AtomicBool::new(false),
            check_refused: AtomicBool::new(false),
            generation: AtomicU64::new(0),
            copies,
        })
    }

    /// Makes the pool drop all existing connections before their next use, unless that was already
    /// done since `like` was opened. A network failure or a failover usually breaks them all, and
    /// each would otherwise cost a whole timeout.
    pub(crate) fn invalidate_all(&self, like: &Connection) {
        let old = like.generation;
        let new = like.generation + 1;
        // If another caller has already invalidated `like`, the connections that were opened since
        // then stay valid.
        let _ = self.generation.compare_exchange(old, new, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Tests a connection whose last call failed or was cancelled. Returns whether it can be
    /// reused.
    ///
    /// # Cancellation
    /// Safe: the connection stays marked `unfinished`, so it is tested again.
    pub(crate) async fn try_reset(&self, connection: &mut Connection) -> bool {
        let clear = query_rows(&connection.client, TAKES_WRITES, &[]);
        let Ok(Ok(rows)) = tokio::time::timeout(CLEAR_WITHIN, clear).await else { return false };
        let writable = rows.first().is_some_and(|row| row.try_get(0).unwrap_or(false));
        connection.unfinished = self.hosts.needs_writable() && !writable;
        !connection.unfinished
    }

    /// Connects to the first host that accepts.
    pub(crate) fn connect_first(&self) -> BoxFuture<'_, Result<Connection>> {
        self.hosts.connect_first(|host| self.connect(host).boxed()).boxed()
    }

    /// Logs in with Postrider's session settings, such as the timeouts. If the server or a pooler
    /// refuses them, logs in again with fewer or none.
    pub(crate) async fn start_session(
        &self,
        host: &Host,
        login: Config,
        session: &str,
    ) -> Result<(Client, ClientTask)> {
        let mut refused = self.settings_refused.load(Ordering::Acquire);
        let mut check_refused = self.check_refused.load(Ordering::Acquire);
        loop {
            let mut config = login.clone();
            if !refused {
                let own = login.get_options().unwrap_or_default();
                let settings = &self.settings;
                let check = if check_refused { "" } else { CLIENT_CHECK };
                config.options(format!("{own} {settings} {check} -c postrider.session={session}"));
            }
            let error = match open_client(host, &config).await? {
                Ok(both) => {
                    // A refusal is remembered only now: the successful login shows that the
                    // settings caused it.
                    self.settings_refused.fetch_or(refused, Ordering::AcqRel);
                    self.check_refused.fetch_or(check_refused, Ordering::AcqRel);
                    return Ok(both);
                }
                Err(error) => error,
            };
            if refused || !is_settings_refusal(&error) {
                return Err(connect_error(&host.place.name, error));
            }
            refused = check_refused || error.code() != Some(&SqlState::INVALID_PARAMETER_VALUE);
            check_refused = true;
        }
    }

    async fn connect(&self, host: &Host) -> Result<Connection> {
        let generation = self.generation.load(Ordering::Acquire);
        // A random value shows whether the login's settings reached the session. Any other setting
        // could have the expected value by default.
        let own = Uuid::new_v4().to_string();
        let (client, wire) =
            host.log_in(|login| self.start_session(host, login, &own).boxed()).await?;
        let before = self.copies.last_observation();
        let Identity { observation, is_writable, session, has_transaction_timeout } =
            identify(&client, [true; 3]).await?;
        self.hosts.check_writable(host, is_writable)?;
        let pooled = session != Some(own);
        // This is not set at login, because a server before PostgreSQL 17 would refuse the login.
        if has_transaction_timeout && !pooled {
            let lifted = client.batch_execute("SET transaction_timeout = 0").await;
            lifted.map_err(failed("turn off transaction_timeout"))?;
        }
        let copy = self.copies.observe(before, observation);
        Ok(Connection {
            client,
            wire,
            copy,
            observation,
            generation,
            pooled,
            has_transaction_timeout,
            path: None,
            unfinished: false,
            prepared: Arc::default(),
        })
    }

    /// Runs one statement on a separate connection that overrides no settings, so that the server's
    /// own are visible.
    pub(crate) fn query_without_settings<'a>(
        &'a self,
        action: &'static str,
        sql: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Row>>> {
        Box::pin(async move {
            let ask = |host: &'a Host| async move {
                let attempt = |login: Config| async move {
                    let connected = open_client(host, &login).await?;
                    connected.map_err(|error| connect_error(&host.place.name, error))
                };
                let (client, _wire) = host.log_in(attempt).await?;
                query_pinned(&client, sql, &[]).await.map_err(failed(action))
            };
            self.hosts.connect_first(|host| ask(host).boxed()).await
        })
    }
}

/// Connects and logs in. The outer error is the connection's, the inner one the login's.
fn open_client<'a>(
    host: &'a Host,
    config: &'a Config,
) -> BoxFuture<'a, Result<Result<(Client, ClientTask), tokio_postgres::Error>>> {
    Box::pin(async move { Ok(log_in(Channel::open(host).await?, config).await) })
}

impl deadpool::managed::Manager for Connector {
    type Type = Connection;
    type Error = Error;

    async fn create(&self) -> Result<Connection> {
        self.connect_first().await
    }

    async fn recycle(&self, connection: &mut Connection, _: &Metrics) -> RecycleResult<Error> {
        let old = connection.generation != self.generation.load(Ordering::Acquire)
            || connection.copy != self.copies.number();
        if connection.client.is_closed() || old {
            return Err(Error::transient("the connection is no longer usable").into());
        }
        Ok(())
    }
}

/// Returns whether PgBouncer refused `options` (08P01), or the server refused an unknown setting.
/// Neon sends every refusal as an internal error, also that of a password.
fn is_settings_refusal(error: &tokio_postgres::Error) -> bool {
    let refusals = [
        SqlState::PROTOCOL_VIOLATION,
        SqlState::INVALID_PARAMETER_VALUE,
        SqlState::UNDEFINED_OBJECT,
        SqlState::FEATURE_NOT_SUPPORTED,
        SqlState::INTERNAL_ERROR,
    ];
    error.code().is_some_and(|code| refusals.contains(code))
}
