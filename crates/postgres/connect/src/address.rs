//! Turns a connection string into the connection settings for each host.
//!
//! Invariant: errors repeat only the names of hosts and parameters. Any other part of the string
//! may belong to a password that was not encoded.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use postrider_core::{Error, Notice, Result, Secret};
use postrider_transport::connection_string::url_error;
use postrider_transport::{AuthConfig, TlsConfig, check_plain_text, is_loopback};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation, TargetSessionAttrs};

use crate::dialects::{normalise, translate};
use crate::environment::{Environment, list_defaults, read_variable};
use crate::syntax::{GivenPairs, Pairs, find_value, invalid_parameter, parse_pairs, split_port};
use crate::tls::TlsMode;

const PORT: u16 = 5432;
/// A dead peer is noticed after `idle + interval * retries`: half a minute, while nothing is sent.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 4;
/// How long sent data may stay unacknowledged by the peer's kernel before the connection counts as
/// dead.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(20);

/// The connection settings for one host.
#[derive(Clone)]
#[non_exhaustive]
pub struct Place {
    /// The host's name in messages: `host:port`, or the directory of a Unix socket.
    pub name: String,
    /// The login and socket settings for this host.
    pub config: Config,
    /// How the certificate of this host is checked.
    pub tls: TlsMode,
}

impl Place {
    pub(crate) fn has_password(&self) -> bool {
        self.config.get_password().is_some_and(|password| !password.is_empty())
    }
}

/// A parsed connection string.
pub struct Address {
    /// The hosts, in the order in which they are tried.
    pub places: Vec<Place>,
    /// Whether connecting skips a read-only server and tries the next host.
    pub(crate) needs_writable: bool,
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) files: TlsConfig,
    pub(crate) url: Secret,
    /// The password to use if the URL has none: the setting `password`, or else `PGPASSWORD`.
    pub(crate) password: Option<Secret>,
    /// The `.pgpass` file to read if neither `url` nor `password` has a password.
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) auth: AuthConfig,
    /// The notices of [`Self::notes`] without the setting's name.
    pub ignored: Vec<Notice>,
    notes: Vec<Notice>,
}

/// The parameters of a connection string, collected while parsing.
#[derive(Default)]
struct AddressParams {
    config: Config,
    hosts: Vec<String>,
    addresses: Vec<IpAddr>,
    ports: Vec<u16>,
    tls: Option<TlsMode>,
    files: TlsConfig,
    needs_writable: bool,
    connect_timeout: Option<Duration>,
    password_file: Option<PathBuf>,
    notes: Vec<Notice>,
}

impl Address {
    /// Parses a URL, or the `key=value` pairs of libpq or Npgsql. If the text names no host, the
    /// `PG…` environment variables supply the missing parameters.
    ///
    /// # Errors
    /// `Permanent`, naming the wrong parameter but never its value.
    pub fn parse(text: &str, tls: &TlsConfig) -> Result<Self> {
        Self::parse_secret(&Secret::new(text), tls)
    }

    /// Like [`parse`](Self::parse). If `url` came from a file, new connections log in with the user
    /// and password that the file holds then.
    ///
    /// # Errors
    /// The same as [`parse`](Self::parse).
    pub fn parse_secret(url: &Secret, tls: &TlsConfig) -> Result<Self> {
        Self::parse_in(url, tls, &read_variable)
    }

    /// Adds a source's settings `password` and `auth` (a login with a token) to the address.
    ///
    /// # Errors
    /// `Permanent` if they contradict each other or the URL.
    pub fn with_login(mut self, password: Option<&Secret>, auth: &AuthConfig) -> Result<Self> {
        auth.check()?;
        let is_in_url = self.places.iter().any(Place::has_password);
        let has_user = self.places.iter().all(|place| place.config.get_user().is_some());
        if auth.has_token() && (is_in_url || password.is_some()) {
            return Err(Error::for_setting("auth", "a token replaces the password")
                .with_remedy("remove the password, also from the url"));
        }
        if auth.has_token() && !has_user {
            return Err(url_error("a login with a token needs a user")
                .with_remedy("write postgres://user@host/database"));
        }
        if is_in_url && password.is_some() {
            return Err(Error::for_setting("password", "the url has a password too")
                .with_remedy("remove one of them"));
        }
        self.password = password.cloned().or(self.password);
        self.auth = auth.clone();
        Ok(self)
    }

    /// Returns notices about the parameters and environment variables that were ignored. Each text
    /// starts with `url: `.
    pub fn notes(&self) -> &[Notice] {
        &self.notes
    }

    /// Returns the `.pgpass` file that logins read, or `None` if they have a password or a token.
    pub fn password_file(&self) -> Option<&Path> {
        let has_password = self.password.is_some() || self.places.iter().any(Place::has_password);
        if has_password || self.auth.has_token() { None } else { self.password_file.as_deref() }
    }

    fn parse_in(url: &Secret, tls: &TlsConfig, environment: Environment<'_>) -> Result<Self> {
        let mut params = AddressParams::new();
        let pairs = translate(&parse_pairs(url.expose())?, &mut params.notes)?;
        params.apply_all(&pairs)?;
        let defaults = list_defaults(&pairs, tls, environment, &mut params.notes);
        translate(&GivenPairs::new(defaults), &mut params.notes)
            .and_then(|defaults| params.apply_all(&defaults))
            .map_err(|error| {
                Error::permanent(format!("{} (the value is a PG… variable's)", error.problem()))
                    .with_remedy(error.remedy().unwrap_or_default())
                    .with_key("url")
            })?;
        let in_url = std::mem::replace(&mut params.files, tls.clone());
        let TlsConfig { ca_file, client_certificate_file: chain, client_key_file, .. } =
            &mut params.files;
        for (key, file, parameter, other) in [
            ("ca_file", ca_file, "sslrootcert", in_url.ca_file),
            ("client_certificate_file", chain, "sslcert", in_url.client_certificate_file),
            ("client_key_file", client_key_file, "sslkey", in_url.client_key_file),
        ] {
            if other.is_some_and(|other| *file.get_or_insert_with(|| other.clone()) != other) {
                let text = format!("{key} and {parameter} in the url differ");
                return Err(Error::permanent(text)
                    .with_remedy("set only one of them")
                    .with_key(key));
            }
        }
        params.finish(url.clone(), environment)
    }
}

/// Returns a connection string for the same database as another user, without a password.
///
/// # Errors
/// The same as [`Address::parse`].
pub fn replace_user(text: &str, user: &str) -> Result<String> {
    let mut pairs = translate(&parse_pairs(text)?, &mut Vec::new())?;
    if find_value(&pairs, "dbname").is_none() {
        // The database has the user's name by default.
        let name = find_value(&pairs, "user").map(str::to_owned);
        pairs.extend(name.map(|name| ("dbname".to_owned(), name)));
    }
    pairs.retain(|(key, _)| key != "user" && key != "password");
    pairs.push(("user".to_owned(), user.to_owned()));
    Ok(format_pairs(&pairs))
}

/// Returns a connection string for another database of the same server.
///
/// # Errors
/// The same as [`Address::parse`].
pub fn replace_database(text: &str, database: &str) -> Result<String> {
    let mut pairs = translate(&parse_pairs(text)?, &mut Vec::new())?;
    pairs.retain(|(key, _)| key != "dbname");
    pairs.push(("dbname".to_owned(), database.to_owned()));
    Ok(format_pairs(&pairs))
}

fn format_pairs(pairs: &Pairs) -> String {
    let quote = |value: &str| value.replace('\\', "\\\\").replace('\'', "\\'");
    Vec::from_iter(pairs.iter().map(|(key, value)| format!("{key}='{}'", quote(value)))).join(" ")
}

impl AddressParams {
    fn new() -> Self {
        let mut config = Config::new();
        config
            .application_name("postrider")
            .keepalives(true)
            .keepalives_idle(KEEPALIVE_IDLE)
            .keepalives_interval(KEEPALIVE_INTERVAL)
            .keepalives_retries(KEEPALIVE_RETRIES)
            .tcp_user_timeout(TCP_USER_TIMEOUT);
        Self { config, needs_writable: true, ..Self::default() }
    }

    fn apply_all(&mut self, pairs: &Pairs) -> Result<()> {
        pairs.iter().try_for_each(|(key, value)| self.apply(key, value))
    }

    fn apply(&mut self, key: &str, value: &str) -> Result<()> {
        match key {
            "host" => self.hosts.extend(value.split(',').map(|host| host.trim().to_owned())),
            "hostaddr" => {
                for one in value.split(',') {
                    let address =
                        one.parse().map_err(|_| invalid_parameter(key, "an IP address"))?;
                    self.addresses.push(address);
                }
            }
            "port" => {
                for one in value.split(',') {
                    self.ports.push(parse_port(one)?.unwrap_or(PORT));
                }
            }
            "passfile" => self.password_file = Some(value.into()),
            "sslmode" => self.tls = Some(TlsMode::parse(value)?),
            "sslrootcert" if value == "system" => self.files.ca_file = None,
            "sslrootcert" => self.files.ca_file = Some(value.into()),
            "sslcert" => self.files.client_certificate_file = Some(value.into()),
            "sslkey" => self.files.client_key_file = Some(value.into()),
            "target_session_attrs" => {
                self.needs_writable = match value {
                    "read-write" | "primary" => true,
                    "any" => false,
                    _ => return Err(invalid_parameter(key, "read-write, primary or any")),
                };
            }
            "connect_timeout" => self.connect_timeout = parse_seconds(key, value)?,
            _ => self.apply_to_driver(key, value)?,
        }
        Ok(())
    }

    fn apply_to_driver(&mut self, key: &str, value: &str) -> Result<()> {
        let config = &mut self.config;
        match key {
            "user" => config.user(value),
            "password" => config.password(value),
            "dbname" => config.dbname(value),
            "options" => config.options(value),
            "application_name" => config.application_name(value),
            "channel_binding" => config.channel_binding(match &*normalise(value) {
                "disable" => ChannelBinding::Disable,
                "prefer" => ChannelBinding::Prefer,
                "require" => ChannelBinding::Require,
                _ => return Err(invalid_parameter(key, "disable, prefer or require")),
            }),
            "sslnegotiation" => config.ssl_negotiation(match &*normalise(value) {
                "postgres" => SslNegotiation::Postgres,
                "direct" => SslNegotiation::Direct,
                _ => return Err(invalid_parameter(key, "postgres or direct")),
            }),
            "keepalives" => config.keepalives(value != "0"),
            "keepalives_idle" => {
                config.keepalives_idle(parse_seconds(key, value)?.unwrap_or(KEEPALIVE_IDLE))
            }
            "keepalives_interval" => {
                config.keepalives_interval(parse_seconds(key, value)?.unwrap_or(KEEPALIVE_INTERVAL))
            }
            "keepalives_count" => {
                let count = value.parse().map_err(|_| invalid_parameter(key, "a number"))?;
                config.keepalives_retries(count)
            }
            "tcp_user_timeout" => {
                // libpq takes this parameter in milliseconds, not in seconds.
                let wait: u64 =
                    value.parse().map_err(|_| invalid_parameter(key, "milliseconds"))?;
                config.tcp_user_timeout(Duration::from_millis(wait))
            }
            _ => unreachable!("translate passes on only known parameters"),
        };
        Ok(())
    }

    fn finish(mut self, url: Secret, environment: Environment<'_>) -> Result<Address> {
        if self.hosts.is_empty() {
            self.hosts = self.addresses.iter().map(IpAddr::to_string).collect();
        }
        if self.hosts.is_empty() || self.hosts.iter().any(String::is_empty) {
            return Err(url_error("the host is missing")
                .with_remedy("write postgres://user:password@host:5432/database, or set PGHOST"));
        }
        let hosts = self.hosts.len();
        if !self.addresses.is_empty() && self.addresses.len() != hosts {
            return Err(invalid_parameter("hostaddr", "as many addresses as there are hosts"));
        }
        if self.ports.len() > 1 && self.ports.len() != hosts {
            return Err(invalid_parameter("port", "one port, or one for each host"));
        }
        if self.files.client_certificate_file.is_some() != self.files.client_key_file.is_some() {
            return Err(url_error("sslcert and sslkey belong together").with_remedy(
                "set both or neither; for the server's authority, which Prisma calls sslcert, \
                 write sslrootcert",
            ));
        }
        if self.config.get_password().is_some_and(|password| password.contains(&0)) {
            return Err(url_error("the password contains a zero byte"));
        }
        // The caller checks whether a server is writable after connecting, so the driver need not
        // check that.
        self.config.target_session_attrs(TargetSessionAttrs::Any);
        let places = (0..hosts).map(|number| self.build_endpoint(number)).collect::<Result<_>>()?;
        let in_home = || Some(Path::new(&environment("HOME")?).join(".pgpass"));
        let configured_file =
            self.password_file.or_else(|| environment("PGPASSFILE").map(PathBuf::from));
        Ok(Address {
            places,
            needs_writable: self.needs_writable,
            connect_timeout: self.connect_timeout,
            files: self.files,
            url,
            password: environment("PGPASSWORD").map(Secret::new),
            password_file: configured_file.or_else(in_home),
            auth: AuthConfig::default(),
            notes: self.notes.iter().map(|notice| notice.clone().prefixed("url: ")).collect(),
            ignored: self.notes,
        })
    }

    fn build_endpoint(&self, number: usize) -> Result<Place> {
        let host = self.hosts[number].as_str();
        let socket = host.starts_with('/');
        // Npgsql and SQLAlchemy write the port behind each host.
        let has_port = host.starts_with('[') || !socket && host.matches(':').count() == 1;
        let (host, port) = if has_port { split_port(host)? } else { (host, "") };
        let listed = self.ports.get(number).or(self.ports.first()).copied();
        let port = parse_port(port)?.or(listed).unwrap_or(PORT);
        let address = self.addresses.get(number).copied();
        let mut config = self.config.clone();
        config.host(host).port(port);
        if let Some(address) = address {
            config.hostaddr(address);
        }
        // With `hostaddr`, the connection would use TCP. But TLS is off for a socket directory, so
        // that connection would be unencrypted.
        if socket && address.is_some() {
            return Err(invalid_parameter(
                "hostaddr",
                "a host name in `host` too, not a socket directory",
            ));
        }
        let target = address.map_or_else(|| host.to_owned(), |address| address.to_string());
        let tls = match self.tls {
            _ if socket => TlsMode::Disable,
            // Loopback defaults to plain text, unless a CA file shows that the user wants TLS.
            None if is_loopback(&target) && self.files.ca_file.is_none() => TlsMode::Disable,
            None => TlsMode::VerifyFull,
            Some(TlsMode::Require) if self.files.ca_file.is_some() => TlsMode::VerifyCa,
            Some(mode) => mode,
        };
        if tls == TlsMode::Disable && !socket {
            check_plain_text("url", &target, self.files.allow_plain, "remove sslmode=disable")
                .map_err(|error| error.with_key("url"))?;
        }
        config.ssl_mode(match tls {
            TlsMode::Disable => SslMode::Disable,
            TlsMode::Require | TlsMode::VerifyCa | TlsMode::VerifyFull => SslMode::Require,
        });
        let name = if socket {
            host.to_owned()
        } else if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        Ok(Place { name, config, tls })
    }
}

fn parse_port(text: &str) -> Result<Option<u16>> {
    let port = (!text.is_empty()).then(|| text.parse()).transpose();
    port.map_err(|_| invalid_parameter("port", "a number up to 65535"))
}

/// Parses a number of seconds. As in libpq, zero or less means that the parameter is not set.
fn parse_seconds(key: &str, value: &str) -> Result<Option<Duration>> {
    let seconds: i64 = value.parse().map_err(|_| invalid_parameter(key, "whole seconds"))?;
    Ok(u64::try_from(seconds).ok().filter(|seconds| *seconds > 0).map(Duration::from_secs))
}

#[cfg(test)]
mod tests;
