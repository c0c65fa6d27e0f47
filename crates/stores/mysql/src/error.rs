//! Gives the drivers' errors their kinds and codes.
//!
//! Invariant: an unknown failure is `Transient`, so it is retried and never drops an event.

use std::error::Error as StdError;

use mysql_async::DriverError;
use postrider_core::{Code, Error, ErrorKind};
use postrider_transport::{list_causes, network_error};

use crate::codes;

pub(crate) const NO_COLUMN: u16 = 1054;
pub(crate) const DUPLICATE_KEY: u16 = 1062;
pub(crate) const NO_TABLE: u16 = 1146;
pub(crate) const LOCK_TIMEOUT: u16 = 1205;
pub(crate) const OUT_OF_RANGE: u16 = 1690;

fn classify(number: u16) -> (ErrorKind, Option<&'static Code>) {
    use ErrorKind::{Permanent, Transient};
    match number {
        // The login was refused: wrong password, host or plugin, expired password, locked account,
        // or no TLS.
        1045 | 1698 | 1130 | 1251 | 1820 | 1862 | 3118 | 4151 | 3159 => {
            (Permanent, Some(codes::NET_LOGIN))
        }
        1044 | 1142 | 1143 | 1227 | 1370 | 1410 => (Permanent, Some(codes::MYSQL_RIGHTS)),
        1049 => (Permanent, Some(codes::MYSQL_DATABASE)),
        NO_TABLE => (Permanent, Some(codes::SOURCE_SCHEMA)),
        1305 | 1449 => (Permanent, Some(codes::MYSQL_PROCEDURES)),
        1153 | 1301 => (Permanent, Some(codes::MYSQL_PACKET)),
        // The server or the account has reached a limit, usually that on connections.
        1040 | 1203 | 1226 => (Transient, Some(codes::MYSQL_CONNECTIONS)),
        1665 => (Permanent, Some(codes::MYSQL_BINLOG_FORMAT)),
        // The server is read-only. These errors also occur during a failover, so they are retried.
        1290 | 1792 | 1836 => (Transient, Some(codes::MYSQL_READ_ONLY)),
        // A wrong statement or value, a constraint, or a procedure's refusal.
        1048 | 1054 | DUPLICATE_KEY | 1064 | 1264 | 1366 | 1406 | 1451 | 1452 | 1644 => {
            (Permanent, None)
        }
        _ => (Transient, None),
    }
}

fn server_error(action: &str, number: u16, cause: impl StdError + Send + Sync + 'static) -> Error {
    let (kind, code) = classify(number);
    let text = code.map_or_else(|| action.to_owned(), |code| format!("{action} ({})", code.remedy));
    Error::new(kind, text).with_code(code).with_source(cause)
}

/// Converts an error of `mysql_async`. `action` says what was tried, such as "save the order".
pub fn mysql_error(action: &str, error: mysql_async::Error) -> Error {
    use mysql_async::Error::{Driver, Io, Server};
    match error {
        Server(cause) => server_error(action, cause.code, cause),
        Io(mysql_async::IoError::Io(cause)) => network_error(action, cause),
        Driver(DriverError::CleartextPluginDisabled) => {
            Error::permanent(format!("{action}: the server asks for the password in clear text"))
                .with_remedy("use TLS with a verified certificate")
                .with_code(codes::NET_LOGIN)
        }
        Driver(cause @ DriverError::UnknownAuthPlugin { .. }) => {
            Error::permanent(action.to_owned()).with_code(codes::NET_LOGIN).with_source(cause)
        }
        // Only the error's text is kept, because its `Debug` output shows rows and packets.
        other => Error::transient(action.to_owned()).with_source(other.to_string()),
    }
}

/// Returns the server's error packet, if one is among the causes of `error`.
pub(crate) fn find_server_error(error: &Error) -> Option<&mysql_async::ServerError> {
    list_causes(error).find_map(|cause| cause.downcast_ref())
}

pub(crate) fn has_number(error: &Error, number: u16) -> bool {
    find_server_error(error).is_some_and(|answer| answer.code == number)
}
