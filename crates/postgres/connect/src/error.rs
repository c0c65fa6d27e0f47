//! Maps SQLSTATEs and connection failures to error kinds and messages.
//!
//! Invariant: an error's kind follows from its SQLSTATE, never from the server's message, which may
//! be translated. No error shows the URL, or the row that a constraint refused.

use std::error::Error as StdError;
use std::fmt;
use std::io;

use postrider_core::{Code, Error, ErrorKind, Level};
use postrider_transport::{find_code, list_causes};
use rustls::CertificateError;
use tokio_postgres::error::{DbError, Severity, SqlState};

use crate::codes;

/// The SQLSTATE that the feed's functions raise for a position beyond the head.
pub const BEYOND_HEAD: &str = "PR001";
/// The SQLSTATE for a feed position that refers neither to a stored tick nor to a point in time.
pub const NAMES_NOTHING: &str = "PR002";
/// The SQLSTATE for a position below the retention horizon.
const BELOW_HORIZON: &str = "PR003";
/// The SQLSTATE for an outbox whose sequence was reset to a lower value.
const SEQUENCE_RESET: &str = "PR006";
/// The SQLSTATE for a call of a function whose precondition is not met.
const PRECONDITION_FAILED: &str = "PR007";
/// The SQLSTATE for a table that is not safe to read or to delete from, until an operator changes
/// the table.
const UNSAFE_TABLE: &str = "PR010";

/// The server routine that refuses a query because row security would hide rows. Only this name
/// tells that error from a missing privilege, which has the same SQLSTATE.
const ROW_SECURITY_ROUTINE: &str = "check_enable_rls";

/// An error's kind, what is wrong, and what to do. The remedy may be empty.
pub type Diagnosis = (ErrorKind, &'static str, &'static str);

/// The login lacks a password, or requires a feature which the server lacks.
pub const LOGIN_AS_ASKED: Diagnosis = (
    ErrorKind::Permanent,
    "authentication failed: the server wants a password and the url has none, or the server lacks \
     a feature that the url requires",
    "add the password (in the url, `password`, PGPASSWORD or .pgpass), or check channel_binding in \
     the url",
);

/// The server offers no TLS.
pub(crate) const NO_TLS: Diagnosis = (
    ErrorKind::Permanent,
    "the server offers no TLS",
    "set ssl = on in the server, or turn TLS off with sslmode=disable and allow_plain = true",
);

/// Builds the error for a diagnosis; `action` is a verb and an object.
pub fn diagnosed_error(action: &str, (kind, problem, remedy): Diagnosis) -> Error {
    Error::new(kind, format!("{action}: {problem}")).with_remedy(remedy)
}

/// Returns the diagnosis for the SQLSTATE of one of Postrider's statements.
pub fn classify(code: &str) -> Diagnosis {
    use ErrorKind::{Permanent, Transient};
    match code {
        "40001" | "40P01" => (
            Transient,
            "the transaction conflicted with another one",
            "retry the whole transaction",
        ),
        "40003" => {
            (Transient, "the outcome of the statement is unknown", "check whether it took effect")
        }
        "55P03" => (Transient, "waiting for a lock timed out", "try again"),
        "55006" => (Transient, "another session is using the object", "try again"),
        "55000" => (
            Transient,
            "the server or the object is not in the required state (is it a standby?)",
            "try again",
        ),
        "57014" => (Transient, "the statement timed out or was cancelled", "try again"),
        "57P01" | "57P02" | "57P05" => (Transient, "the server ended the connection", "try again"),
        "57P03" => (Transient, "the server is starting or stopping", "try again"),
        "57P04" => (Permanent, "the database was dropped", "restore it, or connect to another one"),
        "25P03" | "25P04" => {
            (Transient, "the transaction stayed open for too long and was rolled back", "retry it")
        }
        "25P02" => {
            (Permanent, "an earlier statement aborted the transaction", "roll it back and retry it")
        }
        "25006" => (
            Transient,
            "the server is read-only (a standby)",
            "wait for the failover, or connect to the primary",
        ),
        "26000" | "42P05" => (
            Permanent,
            "a pooler mixed up prepared statements",
            "turn prepared statements off when the pooler is in transaction mode",
        ),
        "28P01" => (Permanent, "the server refused the password", "check role and password"),
        "28000" => (
            Permanent,
            "the server refused the role or the connection method",
            "check the role's name, its LOGIN attribute, and pg_hba.conf, which may require TLS",
        ),
        "3D000" => (Permanent, "there is no database of that name", "create it"),
        "42501" => (
            Permanent,
            "the role lacks a privilege",
            "for a relay, run `SELECT postrider.grant_relay('<relay role>')` as the tables' \
             owner. After a restore without privileges, run `postrider init` as that owner. A \
             first `postrider init` needs CREATE on the database (see Roles in \
             docs/stores/postgres.md)",
        ),
        "3F000" | "42P01" | "42883" | "42703" => (
            Permanent,
            "Postrider's tables are missing",
            "run `postrider init`, with --full if only the outbox is installed",
        ),
        "42P06" | "42P07" | "42710" | "42723" | "42701" => (
            Permanent,
            "an object of that name already exists and is not Postrider's",
            "choose another schema or outbox name",
        ),
        _ if code.starts_with("53") => classify_shortage(code),
        _ => classify_data_error(code),
    }
}

/// Classifies the codes for a resource that the server has run out of.
fn classify_shortage(code: &str) -> Diagnosis {
    use ErrorKind::Transient;
    match code {
        "53100" => {
            (Transient, "the server's disk is full, so nothing was saved", "free some space")
        }
        "53200" => (Transient, "the server is out of memory", "try again later"),
        "53300" => (
            Transient,
            "the server has no connection left",
            "raise its max_connections (or the role's limit), or lower the option `connections`",
        ),
        _ => classify_data_error(code),
    }
}

/// Classifies the codes that Postrider's own functions raise, and those of damaged data.
fn classify_data_error(code: &str) -> Diagnosis {
    use ErrorKind::{Corrupt, Permanent, Transient};
    match code {
        BEYOND_HEAD | NAMES_NOTHING | BELOW_HORIZON => {
            (Permanent, "the position is not valid for this outbox", "")
        }
        // Not retried: the sequence could grow past the feed's head again. The error would then
        // end, although the rows with the lower numbers were skipped.
        SEQUENCE_RESET => (
            Corrupt,
            "the outbox's sequence was reset to a lower value",
            "call the SQL function renumber",
        ),
        PRECONDITION_FAILED => (Permanent, "a precondition of the SQL function is not met", ""),
        UNSAFE_TABLE => (Transient, "the adopted table is not safe to use", ""),
        "P0003" => (
            Corrupt,
            "Postrider's own tables have a row twice",
            "stop the relay and restore a backup",
        ),
        "P0002" => (
            Permanent,
            "a row is missing from Postrider's own tables, as after TRUNCATE or a copy without \
             data",
            "run `postrider init` first",
        ),
        "XX001" | "XX002" => (
            Corrupt,
            "the database reports damaged data",
            "stop, check its disks, restore a backup",
        ),
        _ => classify_class(code),
    }
}

/// Classifies a code by its class, which is its first two characters.
fn classify_class(code: &str) -> Diagnosis {
    use ErrorKind::{Permanent, Transient, Unsupported};
    match &code.as_bytes()[..2.min(code.len())] {
        b"08" => (Transient, "the connection failed", "try again"),
        b"0A" => (Unsupported, "this server lacks a feature that Postrider needs", ""),
        b"22" | b"23" => (Permanent, "the server refused the value", ""),
        b"28" => (Permanent, "the server refused the login", "check role and password"),
        b"40" => (Transient, "the server rolled the transaction back", "retry it"),
        b"53" => (Transient, "the server is short of a resource", "try again later"),
        b"54" => (Permanent, "the value exceeds a limit of the server", ""),
        b"57" => (Transient, "an administrator interrupted the session", "try again"),
        b"58" => (Transient, "the server had an operating system error", "see its log"),
        b"XX" => (Transient, "the server had an internal error", "see its log"),
        _ => (Permanent, "the server refused the statement", ""),
    }
}

/// Returns Postrider's error code for the SQLSTATE with which one of its statements failed.
fn find_state_code(state: &str, message: &str) -> Option<&'static Code> {
    Some(match state {
        "25006" => codes::POSTGRES_READ_ONLY,
        "28000" | "28P01" => codes::NET_LOGIN,
        "3D000" => codes::POSTGRES_DATABASE,
        "42501" => codes::POSTGRES_RIGHTS,
        "3F000" | "42P01" | "42883" | "42703" | "P0002" => codes::SOURCE_SCHEMA,
        SEQUENCE_RESET => codes::POSTGRES_NUMBERS,
        UNSAFE_TABLE => return find_routine_code(message, |level| level == Level::Problem),
        _ => return None,
    })
}

/// Phrases in the messages of Postrider's SQL routines, each with the error code that it implies.
/// The routines return only a message, so the code has to be found from the words.
pub const ROUTINE_PHRASES: &[(&str, &Code)] = &[
    ("could run code with the privileges", codes::ADOPTED_OWNER),
    ("row security on one of", codes::POSTGRES_ROW_SECURITY),
    ("can hide events from role", codes::ADOPTED_ROW_SECURITY),
    ("cannot check row security", codes::ADOPTED_ROW_SECURITY),
    ("now belongs to another table", codes::ADOPTED_REPLACED),
    ("which was adopted as outbox", codes::ADOPTED_REPLACED),
    ("no longer fits", codes::ADOPTED_MAPPING),
    ("are not kept for delivery", codes::ADOPTED_TRIGGERS),
    ("are stopped: ", codes::ADOPTED_DELETES),
    ("has no time zone and ", codes::ADOPTED_TIME_ZONE),
    ("follows the settings of each session", codes::ADOPTED_KEY_TEXT),
    ("postrider_seq were changed", codes::ADOPTED_COLUMNS),
    ("has no index on", codes::ADOPTED_INDEX),
    ("the column list of publication", codes::ADOPTED_COLUMN_LIST),
    ("only if writers lock the key first", codes::ADOPTED_LIMITS),
    ("has no transaction ids", codes::ADOPTED_LIMITS),
    ("was set by hand, or taken", codes::ADOPTED_LIMITS),
    ("Postrider deletes no rows from it", codes::ADOPTED_LIMITS),
];

/// Returns the code of the first phrase of `ROUTINE_PHRASES` that occurs in `text`, among the codes
/// whose level `fits` accepts. The text may include a table's name. Without the check of the level,
/// a name that contains a warning's phrase could make a problem look harmless.
pub fn find_routine_code(text: &str, fits: fn(Level) -> bool) -> Option<&'static Code> {
    let found = ROUTINE_PHRASES.iter().filter(|(phrase, _)| text.contains(phrase));
    found.map(|(_, code)| *code).find(|code| fits(code.level))
}

/// Splits a message of Postrider's SQL routines into what is wrong and what to do. The routines
/// give one text, because people also call them by hand. The remedy is empty if there is none.
///
/// The text may quote an untrusted name, which must not supply the remedy. So the text is never
/// split within double quotes, nor after a backslash, which may have escaped a quote.
pub fn split_routine_message(text: &str) -> (&str, &str) {
    let mut parts = text.match_indices("; ").map(|(at, _)| (&text[..at], &text[at + "; ".len()..]));
    let outside = parts.find(|(head, _)| head.matches('"').count().is_multiple_of(2));
    outside.filter(|(head, _)| !head.contains('\\')).unwrap_or((text, ""))
}

/// Returns whether the server's message can be shown as it is: Postrider's functions or constraints
/// wrote the message, or the message says what is wrong with a value.
fn has_clear_message(code: &str) -> bool {
    [
        BEYOND_HEAD,
        NAMES_NOTHING,
        BELOW_HORIZON,
        SEQUENCE_RESET,
        PRECONDITION_FAILED,
        "P0001",
        "25000",
    ]
    .contains(&code)
        || code == UNSAFE_TABLE
        || is_refusal(code)
}

/// Returns whether the server refused a value. The details of such an error repeat the row, and so
/// may contain a payload.
pub fn is_refusal(code: &str) -> bool {
    code.starts_with("22") || code.starts_with("23")
}

/// Builds the error for a SQLSTATE, with its kind and remedy; `action` is a verb and an object.
pub fn compose(action: &str, code: &str, message: &str, constraint: Option<&str>) -> Error {
    compose_as(classify(code), action, code, message, constraint)
        .with_code(find_state_code(code, message))
}

fn compose_as(
    diagnosis: Diagnosis,
    action: &str,
    code: &str,
    message: &str,
    constraint: Option<&str>,
) -> Error {
    // The name of each of Postrider's check constraints is the sentence that the error should show.
    let sentence = constraint.filter(|name| code.starts_with("23") && name.contains(' '));
    let Some(text) = sentence.or(has_clear_message(code).then_some(message)) else {
        return diagnosed_error(action, diagnosis);
    };
    // The server's own messages may quote a value, which must not supply a remedy.
    let is_own = code.starts_with("PR") || code == "P0001";
    let (problem, remedy) = if is_own { split_routine_message(text) } else { (text, "") };
    Error::new(diagnosis.0, format!("{action}: {problem}")).with_remedy(remedy)
}

/// Converts the driver's error for one of Postrider's statements; `action` is a verb and an object.
pub fn own_error(action: &str, error: tokio_postgres::Error) -> Error {
    if error.as_db_error().is_some_and(|cause| cause.routine() == Some(ROW_SECURITY_ROUTINE)) {
        return Error::transient(format!(
            "{action}: row security on one of Postrider's tables can hide rows"
        ))
        .with_remedy(
            "run ALTER TABLE … DISABLE ROW LEVEL SECURITY on the table that the server names. Or \
             give BYPASSRLS to the relay's role, and with FORCE also to the table's owner",
        )
        .with_code(codes::POSTGRES_ROW_SECURITY)
        .with_source(error);
    }
    let code = error.as_db_error().and_then(|it| find_state_code(it.code().code(), it.message()));
    if error.as_db_error().is_some_and(is_creation_refused) {
        return Error::permanent(format!("{action}: the role may not create in this database"))
            .with_remedy("run `GRANT CREATE ON DATABASE <database> TO <role>` as its owner")
            .with_code(code)
            .with_source(error);
    }
    driver_error_as(classify, action, error).with_code(code)
}

/// A refused login has the same message, but is fatal. A server that answers in another language
/// gets the general remedy for a missing privilege.
fn is_creation_refused(error: &DbError) -> bool {
    error.parsed_severity() == Some(Severity::Error)
        && error.message().starts_with("permission denied for database")
}

/// Converts the driver's error, with `classify` giving the diagnosis for a SQLSTATE.
pub fn driver_error_as(
    classify: fn(&str) -> Diagnosis,
    action: &str,
    error: tokio_postgres::Error,
) -> Error {
    if let Some(cause) = error.as_db_error() {
        let code = cause.code().code();
        let message = cause.message();
        let constraint = cause.constraint();
        let composed = compose_as(classify(code), action, code, message, constraint);
        return if is_refusal(code) {
            composed
        } else if code.starts_with("PR") && has_clear_message(code) {
            composed.with_source(RaisedError(error))
        } else {
            composed.with_source(error)
        };
    }
    let text = error.to_string();
    if text.starts_with("error deserializing") || text.starts_with("invalid column") {
        return Error::corrupt(format!(
            "{action}: a stored value has an unexpected type or format"
        ))
        .with_remedy("check whether Postrider's tables were changed by hand")
        .with_source(error);
    }
    if text.starts_with("error serializing") || text.starts_with("error encoding") {
        let context = format!("{action}: a value can't be encoded for PostgreSQL");
        return Error::permanent(context).with_source(error);
    }
    Error::transient(format!("{action}: the connection failed"))
        .with_remedy("try again")
        .with_source(error)
}

/// An error that one of Postrider's SQL functions raised. It displays only the SQLSTATE and the
/// hint, because the outer error already has the message.
#[derive(Debug)]
struct RaisedError(tokio_postgres::Error);

impl fmt::Display for RaisedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(cause) = self.0.as_db_error() else { return Ok(()) };
        write!(f, "SQLSTATE {}", cause.code().code())?;
        cause.hint().map_or(Ok(()), |hint| write!(f, "; HINT: {hint}"))
    }
}

impl StdError for RaisedError {}

/// Converts the driver's error while connecting; `name` is the host and its port.
pub fn connect_error(name: &str, error: tokio_postgres::Error) -> Error {
    let action = format!("connect to {name}");
    match error.code().map(SqlState::code) {
        // CONNECT is the only privilege that a login needs, so it must be the missing one.
        Some("42501") => {
            Error::permanent(format!("{action}: the role may not connect to this database"))
                .with_remedy(
                    "as the database's owner, run GRANT CONNECT ON DATABASE <database> TO <role>",
                )
                .with_code(codes::POSTGRES_CONNECT_RIGHT)
                .with_source(error)
        }
        Some(_) => own_error(&action, error),
        None => transport_error(name, error),
    }
}

/// Converts an I/O error while connecting without the driver, like [`connect_error`].
pub fn connect_io_error(name: &str, error: io::Error) -> Error {
    transport_error(name, error)
}

/// An error that the server sent on a connection that does not use the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerError {
    /// The SQLSTATE.
    pub code: String,
    /// The primary message, in the server's language.
    pub message: String,
    /// The server's details about the cause. They may repeat the values of a row.
    pub detail: Option<String>,
    /// The server's suggestion.
    pub hint: Option<String>,
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (SQLSTATE {})", self.message, self.code)?;
        let more = [("DETAIL", &self.detail), ("HINT", &self.hint)];
        more.iter().try_for_each(|(what, text)| match text {
            Some(text) => write!(f, "; {what}: {text}"),
            None => Ok(()),
        })
    }
}

impl StdError for ServerError {}

/// Converts a failure to connect that has no SQLSTATE: an error of the network, TLS or the driver.
fn transport_error(name: &str, error: impl StdError + Send + Sync + 'static) -> Error {
    let mut code = find_code(&error);
    let io = list_causes(&error).find_map(|cause| cause.downcast_ref::<io::Error>());
    let diagnosis = match (io, error.to_string().as_str()) {
        (Some(io), _) => {
            code = code.or((io.kind() == io::ErrorKind::NotFound).then_some(codes::NET_CONNECT));
            let tls = io.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
            if let Some(rustls::Error::InvalidCertificate(CertificateError::Other(_))) = tls {
                code = Some(codes::POSTGRES_CERTIFICATE);
            }
            tls.map_or_else(|| classify_io_error(io.kind()), classify_tls_error)
        }
        // The driver has no codes for the next errors. Matching their texts is safe, because the
        // driver writes them itself, always in English.
        (None, "error performing TLS handshake") => NO_TLS,
        (None, "authentication error" | "invalid configuration") => {
            code = Some(codes::NET_LOGIN);
            LOGIN_AS_ASKED
        }
        (None, _) => (ErrorKind::Transient, "the connection failed", "try again"),
    };
    diagnosed_error(&format!("connect to {name}"), diagnosis).with_code(code).with_source(error)
}

fn classify_io_error(kind: io::ErrorKind) -> Diagnosis {
    let (problem, remedy) = match kind {
        io::ErrorKind::ConnectionRefused => {
            ("the connection was refused", "is the server running?")
        }
        io::ErrorKind::NotFound => ("there is no such socket", "is the server running?"),
        io::ErrorKind::TimedOut => {
            ("no answer in time", "check whether a firewall blocks the connection")
        }
        io::ErrorKind::PermissionDenied => ("the operating system denied the connection", ""),
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
            ("there is no route to the host", "")
        }
        _ => (
            "the connection failed, or the host name can't be resolved",
            "check the name and the network",
        ),
    };
    (ErrorKind::Transient, problem, remedy)
}

fn classify_tls_error(error: &rustls::Error) -> Diagnosis {
    use CertificateError as C;
    use webpki::Error::{CaUsedAsEndEntity, UnsupportedCertVersion};
    let (problem, remedy) = match error {
        rustls::Error::InvalidCertificate(cause) => match cause {
            C::UnknownIssuer
            | C::BadSignature
            | C::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => (
                "the server's certificate is not signed by a trusted authority",
                "set ca_file (sslrootcert in the url) to the authority's certificate, or to the \
                 server's if that is self-signed",
            ),
            C::Expired | C::ExpiredContext { .. } => (
                "the server's certificate has expired",
                "renew it on the server, and update ca_file (sslrootcert) if the authority \
                 changes",
            ),
            C::NotValidYet | C::NotValidYetContext { .. } => (
                "the server's certificate is not valid yet",
                "check the clocks, then ca_file (sslrootcert)",
            ),
            C::NotValidForNameContext { presented, .. } if presented.is_empty() => (
                "the server's certificate has no subjectAltName, and a name in its CN does not \
                 count",
                "issue it again with one, or skip the name check with sslmode=verify-ca and \
                 ca_file (sslrootcert)",
            ),
            C::NotValidForName | C::NotValidForNameContext { .. } => (
                "the server's certificate is for another name",
                "use the host name that is in the certificate, or skip the name check with \
                 sslmode=verify-ca and ca_file (sslrootcert)",
            ),
            C::Revoked => ("the server's certificate was revoked", "give the server a new one"),
            C::Other(other) if other.0.downcast_ref() == Some(&UnsupportedCertVersion) => (
                "the server's certificate is X.509 v1, which cannot be verified",
                "issue it again with a subjectAltName, or accept any certificate with \
                 sslmode=require and no ca_file (sslrootcert)",
            ),
            C::Other(other) if other.0.downcast_ref() == Some(&CaUsedAsEndEntity) => (
                "the server uses a CA certificate as its own certificate",
                "give it a server certificate, and set ca_file (sslrootcert) to the CA \
                 certificate",
            ),
            _ => ("the server's certificate is refused", "check it and ca_file (sslrootcert)"),
        },
        rustls::Error::AlertReceived(_) => (
            "the server refused the TLS handshake",
            "it may require a client certificate (sslcert and sslkey in the url)",
        ),
        rustls::Error::InvalidMessage(_) => {
            ("the server does not speak TLS", "check host and port")
        }
        rustls::Error::PeerIncompatible(_) => (
            "server and client have no TLS version in common",
            "allow TLS 1.2 or newer on the server",
        ),
        _ => ("TLS failed", "check the server's `ssl` settings"),
    };
    (ErrorKind::Permanent, problem, remedy)
}

/// Returns the driver's error among the sources of `error`.
pub fn driver_error(error: &Error) -> Option<&tokio_postgres::Error> {
    find_cause::<RaisedError>(error).map(|raised| &raised.0).or_else(|| find_cause(error))
}

fn find_cause<T: StdError + 'static>(error: &Error) -> Option<&T> {
    list_causes(error).find_map(|cause| cause.downcast_ref())
}

/// Returns the SQLSTATE among the sources of `error`.
pub fn code_of(error: &Error) -> Option<&str> {
    let of_driver = driver_error(error).and_then(tokio_postgres::Error::code).map(SqlState::code);
    of_driver.or_else(|| find_cause::<ServerError>(error).map(|error| error.code.as_str()))
}

/// Returns a closure for `map_err` that calls [`own_error`].
pub fn failed(action: &'static str) -> impl FnOnce(tokio_postgres::Error) -> Error {
    move |error| own_error(action, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_turn_an_unsafe_table_into_a_note() {
        let code = |message| compose("read", UNSAFE_TABLE, message, None).code();
        assert_eq!(code("table \"has no transaction ids\" is on fire"), None);
        assert_eq!(code("the mapping no longer fits"), Some(codes::ADOPTED_MAPPING));
    }

    /// Covers every row of the table. The store's `tests/it` also provoke these codes on a real
    /// server where that is possible.
    #[test]
    fn codes_have_their_reactions_and_remedies() {
        use ErrorKind::{Corrupt, Permanent, Transient};
        for (code, kind, says) in [
            ("40001", Transient, "retry the whole transaction"),
            ("40P01", Transient, "retry the whole transaction"),
            ("40003", Transient, "is unknown"),
            ("40000", Transient, "rolled the transaction back"),
            ("55P03", Transient, "waiting for a lock"),
            ("55006", Transient, "another session is using"),
            ("55000", Transient, "not in the required state"),
            ("57014", Transient, "timed out"),
            ("57P01", Transient, "ended the connection"),
            ("57P02", Transient, "ended the connection"),
            ("57P03", Transient, "starting or stopping"),
            ("57P04", Permanent, "was dropped"),
            ("57P05", Transient, "ended the connection"),
            ("57000", Transient, "interrupted"),
            ("25P02", Permanent, "roll it back"),
            ("25P03", Transient, "open for too long"),
            ("25P04", Transient, "open for too long"),
            ("25006", Transient, "read-only"),
            ("25000", Permanent, "the server's text"),
            ("26000", Permanent, "a pooler"),
            ("42P05", Permanent, "a pooler"),
            ("28P01", Permanent, "refused the password"),
            ("28000", Permanent, "pg_hba.conf"),
            ("28XXX", Permanent, "refused the login"),
            ("3D000", Permanent, "create it"),
            ("42501", Permanent, "lacks a privilege"),
            ("3F000", Permanent, "postrider init"),
            ("42P01", Permanent, "postrider init"),
            ("42883", Permanent, "postrider init"),
            ("42703", Permanent, "postrider init"),
            ("42P06", Permanent, "choose another"),
            ("42P07", Permanent, "choose another"),
            ("42710", Permanent, "choose another"),
            ("42723", Permanent, "choose another"),
            ("42701", Permanent, "choose another"),
            ("42601", Permanent, "refused the statement"),
            ("53100", Transient, "disk is full"),
            ("53200", Transient, "out of memory"),
            ("53300", Transient, "max_connections"),
            ("53400", Transient, "short of a resource"),
            ("54000", Permanent, "exceeds a limit"),
            ("58030", Transient, "operating system"),
            ("08006", Transient, "connection failed"),
            ("08P01", Transient, "connection failed"),
            ("0A000", ErrorKind::Unsupported, "lacks a feature"),
            ("22P02", Permanent, "the server's text"),
            ("23505", Permanent, "the server's text"),
            ("P0001", Permanent, "the server's text"),
            ("P0002", Permanent, "postrider init"),
            ("P0003", Corrupt, "restore a backup"),
            ("PR001", Permanent, "the server's text"),
            ("PR002", Permanent, "the server's text"),
            ("PR003", Permanent, "the server's text"),
            ("PR006", Corrupt, "the server's text"),
            ("PR007", Permanent, "the server's text"),
            ("PR010", Transient, "the server's text"),
            ("XX000", Transient, "its log"),
            ("XX001", Corrupt, "damaged"),
            ("XX002", Corrupt, "damaged"),
            ("", Permanent, "refused the statement"),
            ("é", Permanent, "refused the statement"),
        ] {
            let error = compose("read", code, "the server's text", None);
            assert_eq!(error.kind(), kind, "{code}");
            assert!(error.to_string().contains(says), "{code}: {error}");
        }
    }

    #[test]
    fn a_constraint_whose_name_is_a_sentence_says_it() {
        let text = |code, name| compose("append", code, "violates", Some(name)).to_string();
        assert_eq!(text("23514", "a key has 1 byte or more"), "append: a key has 1 byte or more");
        assert_eq!(text("23505", "outbox_given_pkey"), "append: violates");
        assert_eq!(text("40001", "a key has 1 byte or more"), compose_text("40001"));
    }

    fn compose_text(code: &str) -> String {
        compose("append", code, "violates", None).to_string()
    }

    /// Covers the certificate errors that no test server produces. The store's tests cover the
    /// others.
    #[test]
    fn certificates_are_refused_for_good_and_name_the_file_to_look_at() {
        use CertificateError as C;
        for (cause, says) in [
            (C::UnknownIssuer, "ca_file (sslrootcert"),
            (C::Expired, "has expired"),
            (C::NotValidYet, "clocks"),
            (C::NotValidForName, "another name"),
            (C::Revoked, "revoked"),
            (C::BadSignature, "not signed by a trusted authority"),
            (C::BadEncoding, "ca_file (sslrootcert)"),
        ] {
            let diagnosis = classify_tls_error(&rustls::Error::InvalidCertificate(cause));
            let error = diagnosed_error("connect", diagnosis);
            assert_eq!(error.kind(), ErrorKind::Permanent);
            assert!(error.to_string().contains(says) && error.remedy().is_some(), "{error}");
        }
        let (kind, problem, _) = classify_tls_error(&rustls::Error::DecryptError);
        assert_eq!((kind, problem), (ErrorKind::Permanent, "TLS failed"));
    }

    #[test]
    fn only_a_routine_gives_a_remedy_and_no_name_or_value_can() {
        let remedy = |code, text| compose("read", code, text, None).remedy().map(str::to_owned);
        let text = r#"table "a; drop it" is hidden; grant it; then wait"#;
        assert_eq!(remedy(UNSAFE_TABLE, text).as_deref(), Some("grant it; then wait"));
        assert_eq!(remedy(UNSAFE_TABLE, r#"role "a\"; drop it" is hidden"#), None);
        assert_eq!(remedy("22P02", "invalid input: a; drop it"), None);
    }
}
