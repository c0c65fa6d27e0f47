//! What a driver's error means for the pool. Its kind comes from `postrider-postgres-connect`.

pub(crate) use postrider_postgres_connect::error::{
    BEYOND_HEAD, NAMES_NOTHING, code_of, connect_error, driver_error, failed,
};
use tokio_postgres::error::SqlState;

/// Returns whether the connection is unusable after this error.
pub(crate) fn breaks_connection(error: &tokio_postgres::Error) -> bool {
    match error.as_db_error() {
        None => !error.to_string().starts_with("error serializing"),
        Some(cause) => {
            let code = cause.code().code();
            code.starts_with("57P") || code.starts_with("08") || code == "25006" || code == "25P03"
        }
    }
}

/// Returns whether the pool's other existing connections are probably unusable too.
pub(crate) fn breaks_all_connections(error: &tokio_postgres::Error) -> bool {
    match error.code() {
        None => breaks_connection(error),
        Some(code) => *code == SqlState::READ_ONLY_SQL_TRANSACTION,
    }
}
