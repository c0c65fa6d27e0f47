//! Cheap sessions for checking a fleet's many databases. They have no pool, and run only the
//! caller's statements.
//!
//! Invariant: the search path is left as the server sets it, so a caller writes every name and
//! operator with its schema.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join3};
use postrider_core::{Error, Result};
use postrider_postgres_connect::{ClientTask, Host, codes};
use tokio::time::timeout;
use tokio_postgres::{Client, Config, Row};

use crate::server::{Connector, PoolSettings};
use crate::statement::{Param, ReadCell, only_row, query_rows};

/// Whether the server is a primary. It must be the first column of a session's first statement.
pub const IS_PRIMARY: &str = "NOT pg_catalog.pg_is_in_recovery()";

/// How long to wait beyond `statement_timeout` for the server's error, and for a session to close.
const GRACE: Duration = Duration::from_secs(1);

/// The rows of a statement, or the driver's error for the caller to classify.
pub type Answer = Result<Vec<Row>, tokio_postgres::Error>;

/// One statement of a [`LightSession`].
#[derive(Clone, Copy)]
pub struct LightQuery<'a> {
    /// SQL that begins a transaction around the statement. That transaction is always rolled back.
    pub begin: Option<&'a str>,
    /// The statement's text.
    pub sql: &'a str,
    /// The statement's parameters.
    pub params: &'a [Param<'a>],
}

/// Opens [`LightSession`]s. It holds no connection.
pub struct LightConnector {
    connector: Connector,
    timeout: Duration,
}

impl LightConnector {
    /// Reads the address and its certificate files.
    pub fn new<'a>(options: impl Into<PoolSettings<'a>>) -> Result<Self> {
        let options = options.into();
        let connector = Connector::new(&options, Arc::default())?;
        Ok(Self { connector, timeout: options.statement_timeout + GRACE })
    }

    /// Connects to the primary and runs `first`, which selects [`IS_PRIMARY`]. `database` replaces
    /// the one in the URL.
    pub fn open<'a>(
        &'a self,
        database: Option<&'a str>,
        first: LightQuery<'a>,
    ) -> BoxFuture<'a, Result<(LightSession, Answer)>> {
        let hosts = &self.connector.hosts;
        let attempt = move |host: &'a Host| async move {
            let start = |mut login: Config| {
                if let Some(database) = database {
                    login.dbname(database);
                }
                self.connector.start_session(host, login, "light").boxed()
            };
            let (client, wire) = host.log_in(start).await?;
            let session = LightSession { client, wire, timeout: self.timeout };
            let answer = session.query(first).await?;
            if let Ok(rows) = &answer {
                hosts.check_writable(host, only_row(rows)?.cell(0)?)?;
            }
            Ok((session, answer))
        };
        hosts.connect_first(move |host| attempt(host).boxed()).boxed()
    }
}

/// One connection outside any pool, which runs only the caller's statements. Dropping it closes it.
pub struct LightSession {
    client: Client,
    wire: ClientTask,
    timeout: Duration,
}

impl LightSession {
    /// Runs a statement in one round trip. The outer error is a time-out.
    pub async fn query(&self, query: LightQuery<'_>) -> Result<Answer> {
        let client = &self.client;
        let answer = async {
            let rows = query_rows(client, query.sql, query.params);
            let Some(begin) = query.begin else { return rows.await };
            let (begun, rows, _) =
                join3(client.batch_execute(begin), rows, client.batch_execute("ROLLBACK")).await;
            begun.and(rows)
        };
        timeout(self.timeout, answer).await.map_err(|_| {
            Error::transient("the server did not answer within statement_timeout")
                .with_remedy("check its load")
                .with_code(codes::NET_CONNECT)
        })
    }

    /// Ends the session cleanly, so that the server neither logs nor counts it as abandoned.
    pub async fn close(self) {
        drop(self.client);
        let _ = timeout(GRACE, self.wire.finish()).await;
    }
}
