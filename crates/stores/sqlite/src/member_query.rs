//! Runs the operator's query for a fleet's members, on a connection that cannot write.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use postrider_adapter::MemberRows;
use postrider_core::{Error, Result};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode};

use crate::config::SqliteConfig;
use crate::connections::connect_to_read;
use crate::error::sqlite_error;

/// The time limit of the query. Listing the largest allowed number of members takes far less.
const TIME_LIMIT: Duration = Duration::from_secs(10);

pub(crate) fn query_members(config: &SqliteConfig, sql: &str) -> Result<MemberRows> {
    let connection = connect_to_read(config)?;
    let handle = connection.get_interrupt_handle();
    std::thread::scope(|scope| {
        let (_running, ended) = channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(TIME_LIMIT) == Err(RecvTimeoutError::Timeout) {
                handle.interrupt();
            }
        });
        read_rows(&connection, sql)
    })
}

fn convert_error(cause: rusqlite::Error) -> Error {
    match cause.sqlite_error_code() {
        Some(ErrorCode::OperationInterrupted) => {
            Error::transient(format!("run the query: it took over {TIME_LIMIT:?}"))
                .with_remedy("simplify it")
        }
        None | Some(ErrorCode::Unknown) => Error::permanent("run the query: SQLite refused it")
            .with_remedy("write one SELECT that only reads")
            .with_source(cause),
        Some(_) => sqlite_error("run the query", cause),
    }
}

fn read_rows(connection: &Connection, sql: &str) -> Result<MemberRows> {
    let mut statement = connection.prepare(sql).map_err(convert_error)?;
    if !statement.readonly() {
        return Err(Error::permanent("run the query: SQLite refused it")
            .with_remedy("write one SELECT that only reads"));
    }
    let columns = statement.column_names().into_iter().map(str::to_owned).collect();
    let mut members = MemberRows::new(columns)?;
    let mut rows = statement.query([]).map_err(convert_error)?;
    while let Some(row) = rows.next().map_err(convert_error)? {
        let cells = (0..members.columns.len()).map(|at| row.get_ref(at).map(to_text));
        members.push(cells.collect::<rusqlite::Result<_>>().map_err(convert_error)?)?;
    }
    Ok(members)
}

fn to_text(value: ValueRef<'_>) -> Option<String> {
    Some(match value {
        ValueRef::Null => return None,
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => number.to_string(),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => String::from_utf8_lossy(bytes).into(),
    })
}
