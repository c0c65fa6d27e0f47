//! Fills in what a connection string leaves out, from libpq's `PG…` environment variables.
//!
//! Invariant: a string that names a host takes only its password from the environment. So no
//! variable changes that string's server, database, role or TLS.

use postrider_core::Notice;
use postrider_transport::TlsConfig;

use crate::codes;
use crate::syntax::{Pairs, find_value};

/// A function that returns an environment variable's value, or `None` if it is unset or empty.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Each variable with the parameter that it sets. Postrider does not support the last five, and
/// reads them in order to refuse them.
const VARIABLES: [(&str, &str); 20] = [
    ("PGHOST", "host"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGPORT", "port"),
    ("PGDATABASE", "dbname"),
    ("PGUSER", "user"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGTARGETSESSIONATTRS", "target_session_attrs"),
    ("PGAPPNAME", "application_name"),
    ("PGOPTIONS", "options"),
    ("PGCONNECT_TIMEOUT", "connect_timeout"),
    ("PGSERVICE", "service"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
    ("PGREQUIREAUTH", "require_auth"),
];

pub(crate) fn read_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the parameters that the environment adds to `pairs`. If `pairs` names a host, returns
/// none, and adds a notice about the variables that psql would have used.
pub(crate) fn list_defaults(
    pairs: &Pairs,
    tls: &TlsConfig,
    environment: Environment<'_>,
    notes: &mut Vec<Notice>,
) -> Pairs {
    let is_given = |name: &str| {
        find_value(pairs, name).is_some()
            || name == "sslrootcert" && tls.ca_file.is_some()
            || matches!(name, "sslcert" | "sslkey") && tls.client_key_file.is_some()
    };
    let missing = VARIABLES.into_iter().filter(|(_, name)| !is_given(name));
    let (variables, defaults): (Vec<&str>, Pairs) = missing
        .filter_map(|(variable, name)| Some((variable, (name.to_owned(), environment(variable)?))))
        .unzip();
    if defaults.is_empty() || !(is_given("host") || is_given("hostaddr")) {
        return defaults;
    }
    let problem =
        format!("it names a host, so these variables are ignored: {}", variables.join(", "));
    let remedy = "write their values in the url if Postrider should use them";
    notes.push(codes::CONFIG_IGNORED.notice(problem).with_remedy(remedy));
    Pairs::new()
}
