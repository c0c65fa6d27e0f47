//! Translates the parameters of other drivers into libpq's.
//!
//! Invariant: a parameter that asks for a security check or for another server is applied or
//! refused, never ignored. No error shows text that may be part of a password.

use postrider_core::{Error, Notice, Result};
use postrider_transport::connection_string::url_error;

use crate::codes;
use crate::syntax::{GivenPairs, Pairs, find_value, invalid_parameter};

const KNOWN: &str = "host hostaddr port dbname user password passfile sslmode sslrootcert sslcert \
    sslkey sslnegotiation channel_binding target_session_attrs application_name options \
    connect_timeout keepalives keepalives_idle keepalives_interval keepalives_count \
    tcp_user_timeout";

/// Each of libpq's parameter names, with the names that other drivers use for the same parameter.
const ALIASES: [(&str, &str); 7] = [
    ("host", "Server"),
    ("dbname", "Database DB"),
    ("user", "Username UserId UID"),
    ("password", "PWD PSW"),
    ("sslrootcert", "RootCertificate ssl-ca"),
    ("sslcert", "SslCertificate ClientCertificate"),
    ("sslkey", "ClientCertificateKey"),
];

/// The parameters that are ignored, because they concern only another driver's pool, statements or
/// session.
const IGNORED: &[&str] = &[
    // libpq
    "client_encoding fallback_application_name sslcompression sslsni krbsrvname gsslib \
     gssdelegation load_balance_hosts max_protocol_version ssl_max_protocol_version",
    // Prisma, Supabase and Vercel
    "schema pgbouncer connection_limit pool_timeout socket_timeout statement_cache_size \
     max_connection_lifetime max_idle_connection_lifetime supa workaround pool_mode",
    // node-pg and Postgres.js
    "uselibpqcompat statement_timeout query_timeout lock_timeout \
     idle_in_transaction_session_timeout connectionTimeoutMillis idleTimeoutMillis max min \
     prepare idle_timeout max_lifetime",
    // Rails, Ecto, Django, Doctrine and SQLAlchemy
    "pool encoding timeout checkout_timeout reaping_frequency prepared_statements \
     statement_limit advisory_locks schema_search_path min_messages reconnect pool_size \
     conn_max_age serverVersion charset prepared_statement_cache_size async_fallback",
    // pgx, pq and sqlx
    "pool_max_conns pool_min_conns pool_max_conn_lifetime pool_max_conn_idle_time \
     pool_health_check_period default_query_exec_mode statement_cache_capacity \
     binary_parameters",
    // JDBC
    "currentSchema prepareThreshold preparedStatementCacheQueries preparedStatementCacheSizeMiB \
     reWriteBatchedInserts stringtype loginTimeout cancelSignalTimeout sslResponseTimeout \
     tcpKeepAlive tcpNoDelay defaultRowFetchSize adaptiveFetch preferQueryMode autosave \
     cleanupSavepoints binaryTransfer assumeMinServerVersion escapeSyntaxCallMode loggerLevel \
     loggerFile logServerErrorDetail logUnclosedConnections hostRecheckSeconds targetServerType \
     readOnly readOnlyMode sendBufferSize receiveBufferSize maxResultBuffer useUnicode \
     characterEncoding",
    // Npgsql
    "Pooling MinimumPoolSize MaximumPoolSize MinPoolSize MaxPoolSize ConnectionIdleLifetime \
     ConnectionPruningInterval ConnectionLifetime CommandTimeout InternalCommandTimeout \
     CancellationTimeout Keepalive TcpKeepaliveTime TcpKeepaliveInterval MaxAutoPrepare \
     AutoPrepareMinUsages ReadBufferSize WriteBufferSize SocketReceiveBufferSize \
     SocketSendBufferSize NoResetOnClose Multiplexing Enlist SearchPath Timezone \
     IncludeErrorDetail LogParameters PersistSecurityInfo KerberosServiceName IncludeRealm \
     TargetSessionAttributes EFTemplateDatabase EFAdminDatabase LoadTableComposites \
     ArrayNullabilityMode ServerCompatibilityMode",
];

/// The parameters that Postrider does not support. Each row has their names, the values that are
/// accepted because they turn the feature off or change nothing, and the remedy for any other
/// value.
const UNSUPPORTED: [(&str, &str, &str); 8] = [
    ("gssencmode GssEncryptionMode", "disable allow prefer", "use sslmode=verify-full"),
    ("IntegratedSecurity authenticationPluginClassName", "false no", "set `password` or `auth`"),
    ("ssl_min_protocol_version", "TLSv1 TLSv1.1 TLSv1.2", "set it in the server"),
    (
        "sslcrl sslcrldir CheckCertificateRevocation sslhostnameverifier require_auth requirepeer",
        "false no",
        "remove it if you can do without that check",
    ),
    ("sslidentity sslpassword", "", "set sslcert and sslkey to PEM files without a passphrase"),
    ("service", "", "write the service's host, database and user in the url"),
    ("replication", "false no off 0", "remove it, for Postrider opens such connections itself"),
    ("socketFactory cloudSqlInstance", "", "set host to the Cloud SQL Auth Proxy or its socket"),
];

/// No driver has a longer parameter name. Errors do not show a longer name, which may be a secret.
const MAX_NAME_BYTES: usize = 40;

/// Lowers the case and removes spaces, `_` and `-`, so that the spellings of all drivers are equal.
pub(crate) fn normalise(word: &str) -> String {
    word.replace([' ', '_', '-'], "").to_ascii_lowercase()
}

fn is_listed(list: &str, word: &str) -> bool {
    find_listed(list, word).is_some()
}

fn find_listed<'a>(list: &'a str, word: &str) -> Option<&'a str> {
    let word = normalise(word);
    list.split(' ').find(|one| normalise(one) == word)
}

/// Returns libpq's name for a parameter that Postrider applies.
fn find_name(key: &str) -> Option<&'static str> {
    let alias = || ALIASES.iter().find(|(_, others)| is_listed(others, key)).map(|row| row.0);
    find_listed(KNOWN, key).or_else(alias)
}

pub(crate) fn is_password(key: &str) -> bool {
    find_name(key) == Some("password")
}

/// Returns the given parameters under libpq's names: `Username` becomes `user`, for example. Adds a
/// notice that lists the ignored parameters.
pub(crate) fn translate(given: &GivenPairs, notes: &mut Vec<Notice>) -> Result<Pairs> {
    let mut pairs = Pairs::new();
    let mut ignored = Vec::new();
    let mut switches = TlsSwitches::default();
    let mut previous = None;
    for (at, (key, value)) in given.pairs.iter().enumerate() {
        let name = find_name(key);
        if let Some(name) = name {
            pairs.push((name.to_owned(), value.clone()));
        } else if key == "unix_sock" {
            // pg8000 names the socket's file.
            let (folder, port) = value.rsplit_once("/.s.PGSQL.").unwrap_or((value, ""));
            pairs.extend([("host".into(), folder.into()), ("port".into(), port.into())]);
        } else if let Some((_, harmless, remedy)) =
            UNSUPPORTED.iter().find(|(names, ..)| is_listed(names, key))
        {
            if !is_listed(harmless, value) {
                return Err(url_error(format!("{key} is not supported")).with_remedy(remedy));
            }
            ignored.push(key.as_str());
        } else if IGNORED.iter().any(|names| is_listed(names, key)) {
            ignored.push(key);
        } else if !switches.apply(key, value)? {
            return Err(unknown_parameter(key, value, previous, at < given.safe_names));
        }
        previous = name.or(Some(key));
    }
    let mode = switches.choose_mode(find_value(&pairs, "sslmode"))?;
    if mode.as_deref() != Some("require") {
        ignored.extend(switches.accept_any_key);
    }
    pairs.extend(mode.map(|mode| ("sslmode".to_owned(), mode)));
    if !ignored.is_empty() {
        notes.push(codes::CONFIG_IGNORED.notice(format!(
            "these parameters are for other drivers, and are ignored: {}",
            ignored.join(", ")
        )));
    }
    Ok(pairs)
}

fn unknown_parameter(key: &str, value: &str, previous: Option<&str>, is_safe: bool) -> Error {
    let is_name = key.len() <= MAX_NAME_BYTES
        && key.chars().all(|letter| letter.is_ascii_alphanumeric() || " _-.[]".contains(letter));
    let which = match previous {
        // The first key is not shown, because the whole text may be a secret that contains `=`.
        None => "at the start".to_owned(),
        Some(_) if !is_safe => "after the password (not shown, as it may belong to it)".to_owned(),
        Some(_) if is_name && !value.is_empty() => format!("{key:?}"),
        Some(previous) => format!("after {previous}"),
    };
    let known = KNOWN.replace(' ', ", ");
    url_error(format!("unknown parameter {which}")).with_remedy(format!(
        "remove it, or use one of {known}; inside a URL's value, write & as %26"
    ))
}

/// Collects the TLS parameters that other drivers use in addition to `sslmode`.
#[derive(Default)]
struct TlsSwitches<'a> {
    /// The `sslmode` that the parameter `ssl` or `requiressl` stands for.
    mode: Option<String>,
    /// The name of the parameter that asks to accept any certificate, if one was given.
    accept_any_key: Option<&'a str>,
    is_strict: bool,
    /// Whether the value of `ssl` names a mode, such as `require`. In JDBC, `ssl=true` leaves the
    /// choice of the mode to `sslmode`.
    is_mode_named: bool,
}

impl<'a> TlsSwitches<'a> {
    /// Records the parameter if it is another driver's TLS parameter, such as `ssl` or
    /// `TrustServerCertificate`. Returns whether it is one.
    fn apply(&mut self, key: &'a str, value: &str) -> Result<bool> {
        match (&*normalise(key), &*normalise(value)) {
            ("ssl" | "requiressl", "true" | "1" | "on" | "yes" | "") => {
                self.mode = Some("verifyfull".into());
            }
            ("ssl", "false" | "0" | "off" | "no") => self.mode = Some("disable".into()),
            ("ssl", mode @ ("disable" | "require" | "noverify" | "verifyca" | "verifyfull")) => {
                self.mode = Some(mode.into());
                self.is_mode_named = true;
            }
            ("trustservercertificate", "true" | "yes")
            | ("sslaccept", "acceptinvalidcerts")
            | ("sslfactory", "org.postgresql.ssl.nonvalidatingfactory") => {
                self.accept_any_key = Some(key)
            }
            ("trustservercertificate", "false" | "no")
            | ("sslaccept", "strict")
            | ("sslfactory", "org.postgresql.ssl.defaultjavasslfactory") => self.is_strict = true,
            ("requiressl", "0") | ("sslfactory", "org.postgresql.ssl.libpqfactory") => {}
            ("ssl" | "requiressl" | "trustservercertificate" | "sslaccept" | "sslfactory", _) => {
                return Err(
                    invalid_parameter(key, "another value").with_remedy("write sslmode instead")
                );
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the mode that results from the URL's `sslmode` and other drivers' TLS parameters,
    /// such as `ssl`. These parameters never weaken an explicit `sslmode`.
    fn choose_mode(&self, sslmode: Option<&str>) -> Result<Option<String>> {
        let sslmode = sslmode.map(normalise);
        let mode = match (sslmode.as_deref(), self.mode.as_deref()) {
            (Some("disable"), Some(other)) if other != "disable" => {
                return Err(url_error("ssl asks for TLS, but sslmode turns it off")
                    .with_remedy("remove one of them"));
            }
            (Some(mode), Some(other)) if self.is_mode_named && mode != other => {
                return Err(url_error("ssl and sslmode name different modes")
                    .with_remedy("remove one of them"));
            }
            (None, Some("verifyfull")) if self.accept_any_key.is_some() => "require",
            (Some(mode), _) | (None, Some(mode)) => mode,
            (None, None) => return Ok(None),
        };
        Ok(Some(if mode == "require" && self.is_strict { "verifyfull" } else { mode }.to_owned()))
    }
}
