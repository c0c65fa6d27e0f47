//! Opens and pools connections, and runs statements with a timeout.
//!
//! Invariant: a connection is never reused after a call that was dropped or may have left a
//! transaction open. Reads never hold the connections that leases and checkpoints need. The
//! driver's own log lines are suppressed, because they repeat the values of rows.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use deadpool::Runtime;
use deadpool::managed::{
    Manager, Metrics, Object, Pool, PoolError, RecycleError, RecycleResult, TimeoutType,
};
use futures_util::future::BoxFuture;
use postrider_core::{Error, Result, Secret, codes};
use postrider_transport::tls::{self, ClientConfig, Verify};
use postrider_transport::{
    AnswerLimit, AnswerSize, Filter, Reload, Reloading, Stream, connect_tcp,
};
use socket2::{SockRef, TcpKeepalive};
use tiberius::error::{Error as DriverError, IoErrorKind};
use tiberius::{AuthMethod, Client, Config, EncryptionLevel, Row, ToSql};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};
use tokio_util::compat::{Compat, TokioAsyncWriteCompatExt};
use tracing::Dispatch;
use tracing::instrument::WithSubscriber;

use crate::address::{Address, Encryption, format_address};
use crate::bounds::{ByteCounter, collect_sets};
use crate::config::SqlServerConfig;
use crate::error::{
    connect_error, is_connection_broken, is_deadlock, is_duplicate, map_error, no_tls_error,
    sqlserver_error,
};
use crate::sql;
use crate::tokens::AccessTokens;

/// A parameter of a statement.
pub(crate) type Param<'a> = &'a dyn ToSql;
/// All result sets of a statement.
pub(crate) type ResultSets = Vec<Vec<Row>>;

/// The server times out a lock wait by itself. The client waits this much longer for its answer.
const GRACE: Duration = Duration::from_secs(1);
/// How often a statement is tried if it loses a deadlock or hits a duplicate key.
const MAX_ATTEMPTS: u32 = 3;
/// The most servers that one attempt to connect tries while gateways redirect it. Azure redirects
/// once.
const MAX_REDIRECTS: u32 = 3;
/// A dead peer is noticed after `idle + interval * retries`: half a minute, while nothing is sent.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// The driver's client for one connection.
pub(crate) type Session = Client<Compat<Stream>>;

/// A connection in the pool.
pub(crate) struct Connection {
    session: Session,
    limit: AnswerLimit,
    /// Whether the last call failed, or was dropped before its answer came. Such a connection is
    /// not reused.
    is_unfinished: bool,
    /// The value of `Connector::generation` when this connection was opened.
    generation: u64,
}

/// Opens the pool's connections.
pub(crate) struct Connector {
    address: Address,
    /// The connection string, read again when a secret's file changes. It supplies the current user
    /// and password.
    login: Reloading<Address>,
    tokens: Option<Arc<dyn AccessTokens>>,
    connect_timeout: Duration,
    statement_timeout: Duration,
    /// Grows each time a connection breaks. The pool discards the connections that were opened
    /// under a lower value.
    generation: AtomicU64,
}

impl Reload for Address {
    type Config = SqlServerConfig;
    const ADAPTER: &'static str = "sqlserver";

    fn list_secrets(config: &mut SqlServerConfig) -> Vec<&mut Secret> {
        [&mut config.url].into_iter().chain(&mut config.password).collect()
    }

    fn build(config: &SqlServerConfig) -> Result<Self> {
        config.parse_address()
    }

    fn has_same_address(&self, other: &Self) -> bool {
        // If the string names no database, the login's default database is used.
        let has_same_database =
            self.database == other.database && (self.database.is_some() || self.user == other.user);
        self.host == other.host && self.port == other.port && has_same_database
    }
}

impl Connector {
    fn new(options: &SqlServerConfig) -> Result<Self> {
        let address = options.parse_address()?;
        Ok(Self {
            connect_timeout: address.connect_timeout.unwrap_or(options.connect_timeout),
            statement_timeout: address.command_timeout.unwrap_or(options.statement_timeout),
            tokens: options.build_tokens()?,
            generation: AtomicU64::new(0),
            login: Reloading::new(options.clone(), &address.tls)?,
            address,
        })
    }

    /// Makes the pool discard all existing connections. Call it when one connection breaks, because
    /// a restart or failover of the server has broken the others too.
    fn invalidate_pool(&self) {
        self.generation.fetch_add(1, Ordering::Relaxed);
    }

    async fn build_config(&self, server: &str, host: &str, port: u16) -> Result<Config> {
        let address = &self.address;
        let mut config = Config::new();
        config.host(server);
        config.port(port);
        config.application_name(&address.application);
        config.encryption(match address.encryption {
            // With certificate files, `open_stream` does the TLS, so the driver must not encrypt
            // again.
            _ if tls::has_files(&address.tls) => EncryptionLevel::NotSupported,
            Encryption::All => EncryptionLevel::Required,
            Encryption::Login => EncryptionLevel::Off,
            Encryption::Nothing => EncryptionLevel::NotSupported,
        });
        if address.any_certificate {
            config.trust_cert();
        }
        config.hostname_in_certificate(address.name_in_certificate.as_deref().unwrap_or(host));
        if let Some(database) = &address.database {
            config.database(database);
        }
        if let Some(name) = &address.workstation {
            config.client_name(name);
        }
        if let Some(bytes) = address.packet_bytes {
            config.packet_size(bytes);
        }
        // An event that was inserted by hand may contain an unpaired UTF-16 surrogate, which must
        // not stop the reader.
        config.lossy_utf16_decoding(true);
        config.handshake_timeout(Some(self.connect_timeout));
        config.command_timeout(Some(self.statement_timeout + GRACE));
        let login = self.login.get();
        config.authentication(match &self.tokens {
            Some(tokens) => AuthMethod::aad_token(tokens.token().await?.expose()),
            None => AuthMethod::sql_server(
                login.user.as_deref().unwrap_or_default(),
                login.password.as_ref().map_or("", |password| password.expose()),
            ),
        });
        Ok(config)
    }

    /// Reads the certificate files, if the settings name any.
    fn load_tls(&self) -> Result<Option<ClientConfig>> {
        let Address { tls, any_certificate, .. } = &self.address;
        let verify = if *any_certificate { Verify::Nothing } else { Verify::Full };
        tls::has_files(tls).then(|| tls::load(tls, verify)).transpose()
    }

    /// Opens the connection on which the driver logs in. Returns `None` if the server refuses TLS.
    async fn open_stream(
        &self,
        host: &str,
        port: u16,
        tls: Option<ClientConfig>,
    ) -> tiberius::Result<Option<Stream>> {
        let socket = connect_tcp(host, port).await?;
        let probes =
            TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL);
        SockRef::from(&socket).set_tcp_keepalive(&probes)?;
        let Some(tls) = tls else { return Ok(Some(Box::new(socket))) };
        let name = self.address.name_in_certificate.as_deref().unwrap_or(host);
        crate::tls::encrypt(socket, tls, name, self.tokens.is_some()).await
    }

    /// Connects, follows a gateway's redirects, and sets the session up.
    async fn connect(&self, limit: &AnswerLimit) -> Result<Session> {
        let deadline = Instant::now() + self.connect_timeout;
        let mut server = self.address.host.clone();
        let mut port = self.address.port;
        for _ in 0..MAX_REDIRECTS {
            // A gateway may redirect to `host\instance`. The login needs the whole name, but the
            // socket and TLS need only the host.
            let host = server.split('\\').next().unwrap_or_default();
            self.address.check_plain_text(host)?;
            let action = format!("connect to {}", format_address(host, port));
            let timeout_error = || {
                let message = "connecting timed out".to_owned();
                connect_error(&action, DriverError::Io { kind: IoErrorKind::TimedOut, message })
            };
            let config = timeout_at(deadline, self.build_config(&server, host, port)).await;
            let config = config.map_err(|_| timeout_error())??;
            let stream = Box::pin(self.open_stream(host, port, self.load_tls()?));
            let stream = timeout_at(deadline, stream).await.map_err(|_| timeout_error())?;
            let stream = stream.map_err(|error| connect_error(&action, error))?;
            let stream = stream.ok_or_else(|| no_tls_error(&action))?;
            let (stream, filter) = Filter::new(stream, ByteCounter::new(limit.clone()));
            let stream: Stream = Box::new(stream);
            // The future is boxed because it is large, and the caller's thread may have little
            // stack left.
            let login = Box::pin(Client::connect(config, stream.compat_write()));
            match timeout_at(deadline, login).await.map_err(|_| timeout_error())? {
                Err(DriverError::Routing { host: to, port: at }) => (server, port) = (to, at),
                Err(error) => {
                    let error = connect_error(&action, error);
                    if let Some(tokens) = &self.tokens
                        && error.code() == Some(codes::NET_LOGIN)
                    {
                        tokens.reject_token();
                    }
                    return Err(error);
                }
                Ok(mut session) => {
                    let setup = set_up(&mut session, self.statement_timeout);
                    let result = timeout_at(deadline, setup).await.map_err(|_| timeout_error())?;
                    result.map_err(|error| connect_error(&action, error))?;
                    filter.finish_login();
                    return Ok(session);
                }
            }
        }
        let name = self.address.name();
        Err(Error::transient(format!(
            "connect to {name}: the connection was redirected {MAX_REDIRECTS} times"
        ))
        .with_remedy("try again"))
    }
}

/// Sets a session up: an error rolls back the whole transaction, lock waits end at the statement
/// timeout, and no row counts are sent.
async fn set_up(session: &mut Session, lock_timeout: Duration) -> tiberius::Result<()> {
    let sql = format!("{}set lock_timeout {};\n", sql::SESSION, lock_timeout.as_millis());
    execute_batch(session, &sql).await
}

impl Manager for Connector {
    type Type = Connection;
    type Error = Error;

    async fn create(&self) -> Result<Connection> {
        let generation = self.generation.load(Ordering::Relaxed);
        let limit = AnswerLimit::default();
        let session = self.connect(&limit).with_subscriber(Dispatch::none()).await?;
        Ok(Connection { session, limit, is_unfinished: false, generation })
    }

    async fn recycle(&self, connection: &mut Connection, _: &Metrics) -> RecycleResult<Error> {
        if connection.is_unfinished
            || connection.generation != self.generation.load(Ordering::Relaxed)
        {
            return Err(RecycleError::message(
                "discarding the connection: it has an unfinished request, or the server may have \
                 closed it",
            ));
        }
        Ok(())
    }
}

/// What a call is for, which decides how many of the pool's connections it may use.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    /// Anything else. Such a call can wait for as long as an application's transaction is open.
    Ordinary,
    /// A write under a lease, such as that of a checkpoint.
    Fenced,
    /// Acquiring, renewing or releasing a lease.
    Lease,
}

/// The permits that a call keeps for as long as it has its connection.
type Permits<'a> = [Option<SemaphorePermit<'a>>; 2];

/// The pool of one store.
pub(crate) struct Connections {
    pool: Pool<Connector>,
    /// One permit for each connection that ordinary and fenced calls may hold. That leaves one
    /// connection to the leases, unless the pool has fewer than four.
    unreserved: Semaphore,
    /// One permit fewer, for ordinary calls. So checkpoints get a connection however long reads
    /// wait.
    ordinary: Semaphore,
    timeout: Duration,
}

impl Connections {
    pub(crate) fn new(options: &SqlServerConfig) -> Result<Self> {
        let connector = Connector::new(options)?;
        let timeout = connector.statement_timeout;
        let pool = Pool::builder(connector)
            .max_size(options.connections)
            .runtime(Runtime::Tokio1)
            .wait_timeout(Some(timeout))
            .build()
            .map_err(|error| Error::permanent("connections").with_source(error))?;
        // A small pool reserves only one connection, so that one slow call does not stop all reads.
        let reserved = if options.connections < 4 { 1 } else { 2 };
        let ordinary = options.connections.saturating_sub(reserved).max(1);
        let unreserved = Semaphore::new(ordinary + 1);
        Ok(Self { pool, unreserved, ordinary: Semaphore::new(ordinary), timeout })
    }

    /// Returns the server's address, for messages.
    pub(crate) fn name(&self) -> String {
        self.pool.manager().address.name()
    }

    /// Takes a session out of the pool for good. Dropping it closes it, which frees its locks.
    pub(crate) async fn take_dedicated(&self, action: &'static str) -> Result<DedicatedSession> {
        let session = Object::take(self.take(Purpose::Ordinary, action).await?.1).session;
        Ok(DedicatedSession { session, action, timeout: self.timeout })
    }

    async fn wait_for_permits(&self, purpose: Purpose) -> Permits<'_> {
        match purpose {
            Purpose::Ordinary => {
                [self.ordinary.acquire().await.ok(), self.unreserved.acquire().await.ok()]
            }
            Purpose::Fenced => [None, self.unreserved.acquire().await.ok()],
            Purpose::Lease => [None, None],
        }
    }

    async fn take(
        &self,
        purpose: Purpose,
        action: &'static str,
    ) -> Result<(Permits<'_>, Object<Connector>)> {
        let permits = tokio::time::timeout(self.timeout, self.wait_for_permits(purpose)).await;
        let permits = permits.map_err(|_| busy_error(action))?;
        let mut connection = self.pool.get().await.map_err(|error| pool_error(action, error))?;
        // The flag is cleared only after the whole answer has arrived, so it stays set if the call
        // is dropped.
        connection.is_unfinished = true;
        connection.limit.set(AnswerSize::current());
        Ok((permits, connection))
    }

    /// Runs one ordinary batch, as [`Self::run_for`] does.
    pub(crate) async fn run(
        &self,
        action: &'static str,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<ResultSets> {
        self.run_for(Purpose::Ordinary, action, sql, params).await
    }

    /// Runs one batch and returns its result sets. The batch manages its own transaction. After a
    /// deadlock or a duplicate key the server has rolled it back, so it is run again.
    ///
    /// # Errors
    /// As [`sqlserver_error`] maps them.
    ///
    /// # Cancellation
    /// A dropped call may still be carried out by the server, whole or not at all.
    pub(crate) async fn run_for(
        &self,
        purpose: Purpose,
        action: &'static str,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<ResultSets> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let (_permits, mut connection) = self.take(purpose, action).await?;
            let request = run_query(&mut connection.session, sql, params);
            let error = match run_with_timeout(request, self.timeout).await {
                Ok(sets) => {
                    connection.is_unfinished = false;
                    return Ok(sets);
                }
                Err(error) => error,
            };
            // The connection may have a transaction open. Closing the connection rolls it back.
            drop(Object::take(connection));
            if is_connection_broken(&error) {
                self.pool.manager().invalidate_pool();
            }
            if attempts >= MAX_ATTEMPTS || !(is_deadlock(&error) || is_duplicate(&error)) {
                return Err(sqlserver_error(action, error));
            }
        }
    }

    /// Opens a connection outside the pool, for a caller that keeps it.
    pub(crate) async fn connect_unpooled(&self) -> Result<Session> {
        let connection = self.pool.manager().create().await?;
        connection.limit.set(AnswerSize::Unbounded);
        Ok(connection.session)
    }

    /// Runs `work` in a transaction, and commits it when `work` succeeds.
    pub(crate) async fn run_in_transaction<T, E: From<Error>>(
        &self,
        work: impl for<'c> FnOnce(&'c mut Session) -> BoxFuture<'c, Result<T, E>> + Send,
    ) -> Result<T, E> {
        let (_permits, mut connection) =
            self.take(Purpose::Ordinary, "begin a transaction").await?;
        connection.limit.set(AnswerSize::Unbounded);
        let session = &mut connection.session;
        let result = run_with_timeout(execute_batch(session, sql::BEGIN), self.timeout).await;
        result.map_err(map_error("begin a transaction"))?;
        // The driver's log lines repeat the values of rows, so logging is off during `work` too.
        match work(session).with_subscriber(Dispatch::none()).await {
            Ok(value) => {
                let commit = execute_batch(session, sql::COMMIT);
                run_with_timeout(commit, self.timeout).await.map_err(map_error("commit"))?;
                connection.is_unfinished = false;
                Ok(value)
            }
            Err(error) => {
                let rollback = execute_batch(session, sql::ROLLBACK);
                // If the rollback fails, the connection is not reused. Closing it rolls the
                // transaction back.
                connection.is_unfinished = run_with_timeout(rollback, self.timeout).await.is_err();
                Err(error)
            }
        }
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

/// A connection that was taken out of the pool for one task, and is closed afterwards.
pub(crate) struct DedicatedSession {
    session: Session,
    action: &'static str,
    timeout: Duration,
}

impl DedicatedSession {
    /// Runs a batch, and drops its answer.
    pub(crate) async fn execute(&mut self, batch: &str) -> Result<()> {
        let request = run_with_timeout(execute_batch(&mut self.session, batch), self.timeout).await;
        request.map_err(map_error(self.action))
    }

    /// Runs a statement without parameters.
    pub(crate) async fn query(&mut self, sql: &str) -> Result<ResultSets> {
        let request = run_with_timeout(run_query(&mut self.session, sql, &[]), self.timeout).await;
        request.map_err(map_error(self.action))
    }
}

/// Runs a batch without parameters. A transaction that it begins stays open.
async fn execute_batch(session: &mut Session, sql: &str) -> tiberius::Result<()> {
    Box::pin(async { collect_sets(session.simple_query(sql).await?).await }).await.map(drop)
}

async fn run_query(
    session: &mut Session,
    sql: &str,
    params: &[Param<'_>],
) -> tiberius::Result<ResultSets> {
    Box::pin(async { collect_sets(session.query(sql, params).await?).await }).await
}

/// Limits the time for a whole answer, and silences the driver's log. The driver's own timeout
/// applies only to each part of an answer.
async fn run_with_timeout<T>(
    request: impl Future<Output = tiberius::Result<T>>,
    timeout: Duration,
) -> tiberius::Result<T> {
    let request = request.with_subscriber(Dispatch::none());
    tokio::time::timeout(timeout + GRACE, request).await.unwrap_or_else(|_| {
        let message = "the statement timed out".to_owned();
        Err(DriverError::Io { kind: IoErrorKind::TimedOut, message })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_rotated_login_is_used_for_the_same_database_only() {
        let url =
            |user, database| format!("Server=db;Database={database};User ID={user};Password=p");
        let file = tempfile::NamedTempFile::new().expect("a file");
        let secret = Secret::new(url("old_user", "a")).with_file(file.path());
        let connector = Connector::new(&SqlServerConfig::new(secret)).expect("valid");
        for text in [url("new_user", "a"), url("other_user", "b")] {
            std::fs::write(file.path(), text).expect("written");
            let config = connector.build_config("db", "db", 1_433).await.expect("valid");
            assert!(format!("{config:?}").contains("new_user"));
        }
    }
}
