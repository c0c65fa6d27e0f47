//! The settings for opening the store.
//!
//! Invariant: every default is safe; impossible values are refused before any connection.

use std::time::Duration;

use postrider_core::{Error, Notice, Result, SchemaOnOpen, Secret};
use postrider_postgres_connect::{Address, TlsMode};
use postrider_postgres_session::PoolSettings;
use postrider_settings::units::{HOUR, MINUTE, MS, PARTITIONS};
use postrider_settings::{Setting, Settings, Shape, Value, choices};
use postrider_transport::{AuthConfig, TlsConfig};

/// The longest name of an outbox, in bytes. PostgreSQL cuts names at 63 bytes, and the names of an
/// outbox's tables and functions add up to 15.
pub(crate) const MAX_OUTBOX_NAME_BYTES: usize = 48;
/// Longest name of a schema, in bytes: PostgreSQL's own limit.
pub(crate) const MAX_SCHEMA_NAME_BYTES: usize = 63;

/// How a new outbox stores payloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PayloadType {
    /// Any bytes, as they are.
    #[default]
    Bytea,
    /// JSON text, kept as it was given; anything else is refused at append.
    Json,
}

impl PayloadType {
    /// Parses the column `payload` of the table `feed`.
    pub(crate) fn from_column(name: &str) -> Self {
        if name == "json" { Self::Json } else { Self::Bytea }
    }
}

choices!(PayloadType { Bytea = "bytea", Json = "json" });

/// An outbox in a PostgreSQL database, read as a feed.
///
/// The settings of a [`PostgresStore`](crate::PostgresStore).
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct PostgresConfig {
    /// The database: `postgres://user:password@host:5432/name`, or the connection string of libpq,
    /// JDBC or Npgsql. Several hosts, separated by commas, are tried in order.
    ///
    /// A read-only server is skipped unless the URL has `target_session_attrs=any`. For a remote
    /// host, `sslmode` defaults to `verify-full`. The other modes are `verify-ca`, `require`
    /// (accepts any certificate) and `disable` (needs `allow_plain`). The URL also takes
    /// `sslrootcert`, `sslcert`, `sslkey`, `channel_binding`, `application_name`, `connect_timeout`
    /// and libpq's keepalive settings. The `PG…` variables complete a URL without a host.
    #[setting(required)]
    pub url: Secret,
    /// The password, if `url` has none. Without either, `PGPASSWORD` or `.pgpass` is used.
    pub password: Option<Secret>,
    /// How the login gets a token in place of a password.
    #[setting(flatten)]
    pub login: AuthConfig,
    /// The schema that holds Postrider's tables and functions. The name is case-sensitive; write it
    /// without SQL quotes.
    #[setting(default = "postrider")]
    pub schema: String,
    /// The outbox in that schema. The name is case-sensitive; write it without SQL quotes.
    #[setting(default = "outbox")]
    pub outbox: String,
    /// The number of partitions of a new outbox. An existing outbox keeps its number.
    #[setting(default = "8", range = PARTITIONS)]
    pub partitions: u32,
    /// How a new outbox stores payloads: any bytes, or only JSON text. An existing outbox keeps its
    /// type.
    pub payload: PayloadType,
    /// The maximum number of open connections. Two are reserved for leases and checkpoints, or one
    /// if there are fewer than four. With two, all other calls take turns on one connection. All
    /// but three are closed after 30 s without use.
    #[setting(default = "8", range = 2..=1_000)]
    pub connections: usize,
    /// The time limit for a statement, for a lock, and for getting a free connection.
    ///
    /// The server cancels a statement that takes longer. If the server does not answer, the
    /// connection is closed one second later.
    #[setting(default = "30s", range = 100 * MS..=HOUR)]
    pub statement_timeout: Duration,
    /// How long connecting and logging in may take, for each host. `connect_timeout` in `url`
    /// overrides it.
    #[setting(default = "10s", range = 100 * MS..=HOUR)]
    pub connect_timeout: Duration,
    /// The shortest time between two ticks. An event waits up to this long before it can be read.
    /// A value above 20 ms also slows an idle relay's probes for new events.
    #[setting(default = "10ms", range = 0..=MINUTE)]
    pub tick_interval: Duration,
    /// The certificates, and whether unencrypted connections to remote hosts are allowed. Setting
    /// `ca_file` turns TLS on, even for localhost.
    #[setting(flatten)]
    pub tls: TlsConfig,
    /// What happens when the store is opened and its tables are missing or outdated.
    #[setting(skip)]
    pub on_open: SchemaOnOpen,
}

/// Lets one setting, such as `mirror_url`, name a whole database by its URL.
impl Setting for PostgresConfig {
    const SHAPE: Shape = Shape::Secret;

    fn from_value(value: Value) -> Self {
        Self::new(Secret::from_value(value))
    }
}

impl<'a> From<&'a PostgresConfig> for PoolSettings<'a> {
    fn from(config: &'a PostgresConfig) -> Self {
        Self {
            url: &config.url,
            password: config.password.as_ref(),
            login: &config.login,
            tls: &config.tls,
            connections: config.connections,
            statement_timeout: config.statement_timeout,
            connect_timeout: config.connect_timeout,
        }
    }
}

impl PostgresConfig {
    /// Validates the settings without connecting.
    ///
    /// # Errors
    /// `Permanent`, naming the option.
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        self.check_names()?;
        self.address().map(drop)
    }

    /// Returns a notice if `url` skips the check of the server's certificate.
    pub fn find_weak_tls(&self) -> Option<Notice> {
        let servers = self.address().map(|address| address.places).unwrap_or_default();
        let weakness = servers.iter().find_map(|server| match server.tls {
            TlsMode::Require => Some("sslmode=require accepts any certificate"),
            TlsMode::VerifyCa => Some("this sslmode accepts a certificate for any host name"),
            _ => None,
        });
        let problem = format!("{}, so another server can get the password", weakness?);
        Some(crate::codes::CONFIG_WEAK.notice(problem).with_remedy("write sslmode=verify-full"))
    }

    pub(crate) fn check_names(&self) -> Result<()> {
        check_name("schema", &self.schema, MAX_SCHEMA_NAME_BYTES)?;
        check_name("outbox", &self.outbox, MAX_OUTBOX_NAME_BYTES)
    }

    pub(crate) fn address(&self) -> Result<Address> {
        Address::parse_secret(&self.url, &self.tls)?.with_login(self.password.as_ref(), &self.login)
    }
}

fn check_name(key: &'static str, name: &str, most: usize) -> Result<()> {
    let refuse = |problem: &str| Error::for_setting(key, problem);
    if name.is_empty() || name.len() > most {
        let error = refuse(&format!("the name has {} bytes", name.len()));
        return Err(error.with_remedy(format!("1 to {most} are allowed")));
    }
    if name.chars().any(char::is_control) {
        return Err(refuse("the name has a control character"));
    }
    if name.matches('$').count() > 1 {
        let error = refuse("the name contains $ twice, which SQL would read as a dollar quote");
        return Err(error.with_remedy("use at most one"));
    }
    if key == "schema" && name.starts_with("pg_") {
        return Err(refuse("names that begin with pg_ are reserved by PostgreSQL"));
    }
    Ok(())
}
