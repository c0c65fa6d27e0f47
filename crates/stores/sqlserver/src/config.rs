//! How to open the store.
//!
//! Invariant: every default is safe; impossible values are refused before any connection.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Error, PollInterval, Result, SchemaOnOpen, Secret};
use postrider_settings::units::{HOUR, MINUTE, MS, PARTITIONS};
use postrider_settings::{EntraConfig, Settings, choices};
use postrider_transport::TlsConfig;
use postrider_transport::connection_string::url_error;

use crate::address::Address;
use crate::table::TableConfig;
use crate::tokens::AccessTokens;

/// Longest name of a schema, in characters: the names of its objects and locks are built from it.
pub(crate) const MAX_SCHEMA_NAME_CHARS: usize = 19;

/// How the store authenticates to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Auth {
    /// With the user and password of the connection string.
    Sql,
    /// With tokens of Microsoft Entra ID. Needs the feature `entra`.
    Entra,
}

choices!(Auth { Sql = "sql", Entra = "entra" });

/// An outbox in a SQL Server or Azure SQL database, read as a feed.
///
/// The settings of a [`SqlServerStore`](crate::SqlServerStore).
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct SqlServerConfig {
    /// A connection string: `Server=host,1433;Database=name;User ID=…;Password=…`, or in the form
    /// of ODBC, JDBC, Prisma, SQLAlchemy or go-mssqldb.
    ///
    /// By default the connection is encrypted and the certificate is checked.
    /// `TrustServerCertificate=true` accepts any certificate; `Encrypt=false` encrypts only the
    /// login.
    #[setting(required)]
    pub url: Secret,
    /// The login's password. It overrides one in `url`.
    pub password: Option<Secret>,
    /// How the store authenticates: with the user and password in `url`, or with Microsoft Entra ID
    /// (needs the cargo feature `entra`).
    pub auth: Auth,
    /// The identity for `auth = "entra"`.
    #[setting(flatten)]
    pub entra: EntraConfig,
    /// The name of the schema that holds Postrider's tables and procedures: up to 19 characters.
    #[setting(default = "postrider")]
    pub schema: String,
    /// The number of partitions for a new outbox. It does not change an existing outbox.
    #[setting(default = "8", range = PARTITIONS)]
    pub partitions: u32,
    /// The maximum number of open connections. Two are reserved for leases and checkpoints, or one
    /// if there are fewer than four. With two, all other calls take turns on one connection.
    #[setting(default = "8", range = 2..=1_000)]
    pub connections: usize,
    /// The timeout for a statement, for a lock, and for getting a free connection. `Command
    /// Timeout` in `url` overrides it.
    #[setting(default = "30s", range = 100 * MS..=HOUR)]
    pub statement_timeout: Duration,
    /// How long connecting and logging in may take, for each host. `Connect Timeout` in `url`
    /// overrides it.
    #[setting(default = "15s", range = 100 * MS..=HOUR)]
    pub connect_timeout: Duration,
    /// The longest wait between two polls of an idle partition.
    #[setting(default = "1s", range = 5 * MS..=MINUTE)]
    pub poll_interval: Duration,
    /// The TLS certificates, and whether unencrypted connections to other hosts are allowed.
    #[setting(flatten)]
    pub tls: TlsConfig,
    /// A feed on a table of your own, to read in place of the outbox.
    #[setting(flatten)]
    pub table: TableConfig,
    /// What to do on opening if the tables are missing or have an older version.
    #[setting(skip)]
    pub on_open: SchemaOnOpen,
    /// A source of access tokens to log in with. It overrides `auth`.
    #[setting(skip)]
    pub access_tokens: Option<Arc<dyn AccessTokens>>,
}

impl SqlServerConfig {
    /// Returns the waits for a `FeedSource`: 5 ms after an event, doubling up to `poll_interval`.
    pub fn to_poll_interval(&self) -> PollInterval {
        PollInterval { busy: Duration::from_millis(5), idle: self.poll_interval }
    }

    /// Checks the settings without connecting.
    ///
    /// # Errors
    /// `Permanent`, naming the option.
    pub fn check(&self) -> Result<()> {
        self.check_ranges()?;
        check_schema(&self.schema)?;
        self.table.check()?;
        self.build_tokens()?;
        self.parse_address().map(drop)
    }

    /// Returns the source of tokens, unless the login uses a password.
    pub(crate) fn build_tokens(&self) -> Result<Option<Arc<dyn AccessTokens>>> {
        if self.access_tokens.is_some() || self.auth == Auth::Sql {
            self.entra.check(false)?;
            return Ok(self.access_tokens.clone());
        }
        #[cfg(feature = "entra")]
        return crate::entra::entra_tokens(&self.entra.to_credential()?).map(Some);
        #[cfg(not(feature = "entra"))]
        Err(Error::for_setting("auth", "this build does not support Entra ID")
            .with_remedy("build with the cargo feature entra"))
    }

    pub(crate) fn parse_address(&self) -> Result<Address> {
        let mut address = Address::parse(self.url.expose(), &self.tls)?;
        let has_login = address.user.is_some() || address.password.is_some();
        let has_tokens = self.access_tokens.is_some() || self.auth == Auth::Entra;
        if has_tokens && self.password.is_some() {
            return Err(Error::for_setting("password", "is not used with auth = \"entra\"")
                .with_remedy("remove it"));
        }
        address.password = self.password.clone().or(address.password);
        if address.wants_token && !has_tokens {
            return Err(url_error("Authentication does not choose the identity here")
                .with_remedy("use the settings `auth` and `credential`"));
        }
        if has_tokens && has_login {
            return Err(url_error("User ID and Password are not used with auth = \"entra\"")
                .with_remedy("remove them"));
        }
        if !has_tokens && address.user.is_none() {
            return Err(url_error("the login is missing")
                .with_remedy("add User ID=…;Password=…, or set auth = \"entra\""));
        }
        Ok(address)
    }
}

pub(crate) fn check_schema(name: &str) -> Result<()> {
    let chars = name.encode_utf16().count();
    if chars == 0 || chars > MAX_SCHEMA_NAME_CHARS {
        return Err(schema_error(format!(
            "the name has {chars} characters; 1 to {MAX_SCHEMA_NAME_CHARS} are allowed"
        )));
    }
    if name.chars().any(char::is_control) {
        return Err(schema_error("the name has a control character").with_remedy("remove it"));
    }
    if name.contains('\'') {
        return Err(schema_error("the name has a quotation mark (')").with_remedy("remove it"));
    }
    // The name is inserted into SQL templates, in which braces mark the placeholders.
    if name.contains(['{', '}']) {
        return Err(schema_error("the name has a brace").with_remedy("remove it"));
    }
    let reserved = ["sys", "information_schema", "guest"];
    if reserved.iter().any(|taken| name.eq_ignore_ascii_case(taken)) {
        return Err(schema_error("SQL Server reserves this name").with_remedy("choose another one"));
    }
    Ok(())
}

fn schema_error(problem: impl AsRef<str>) -> Error {
    Error::for_setting("schema", problem.as_ref())
}

#[cfg(test)]
mod tests {
    use postrider_core::limits::MAX_PARTITIONS;

    use super::*;

    #[test]
    fn impossible_options_are_refused_before_any_connection() {
        let good = || SqlServerConfig::new("Server=db;User ID=a;Password=b");
        good().check().expect("well formed");
        for (options, says) in [
            (good().schema(""), "schema"),
            (good().schema("s".repeat(20)), "schema"),
            (good().schema("it's"), "schema"),
            (good().schema("a\nb"), "schema"),
            (good().schema("SYS"), "schema"),
            (good().partitions(0), "partitions"),
            (good().partitions(MAX_PARTITIONS + 1), "partitions"),
            (good().connections(1), "connections"),
            (good().statement_timeout(Duration::from_millis(1)), "statement_timeout"),
            (good().connect_timeout(Duration::ZERO), "connect_timeout"),
            (SqlServerConfig::new("Server=db"), "the login is missing"),
            (
                SqlServerConfig::new("Server=db;Authentication=Active Directory Default"),
                "`credential`",
            ),
            (SqlServerConfig::new("Database=db"), "the server is missing"),
        ] {
            let error = options.check().expect_err("impossible");
            assert!(error.to_string().contains(says), "{error}");
        }
        assert!(!format!("{:?}", good()).contains("Password=b"));
    }
}
