//! Runs a statement from the connection's cache, and converts its errors.

use postrider_core::Result;
use rusqlite::{CachedStatement, Connection, OptionalExtension, Params, Row};

use crate::error::map_error;

type Decode<T> = fn(&Row<'_>) -> rusqlite::Result<T>;

/// A prepared statement, and the action that its errors name.
pub(crate) struct Statement<'a> {
    prepared: CachedStatement<'a>,
    action: &'static str,
}

pub(crate) fn prepare<'a>(
    tx: &'a Connection,
    action: &'static str,
    sql: &str,
) -> Result<Statement<'a>> {
    Ok(Statement { prepared: tx.prepare_cached(sql).map_err(map_error(action))?, action })
}

impl Statement<'_> {
    /// Returns the number of changed rows.
    pub(crate) fn execute(&mut self, params: impl Params) -> Result<usize> {
        self.prepared.execute(params).map_err(map_error(self.action))
    }

    pub(crate) fn has_row(&mut self, params: impl Params) -> Result<bool> {
        self.prepared.exists(params).map_err(map_error(self.action))
    }

    /// Returns the row of a statement that always has one.
    pub(crate) fn read_row<T>(&mut self, params: impl Params, decode: Decode<T>) -> Result<T> {
        self.prepared.query_row(params, decode).map_err(map_error(self.action))
    }

    pub(crate) fn find_row<T>(
        &mut self,
        params: impl Params,
        decode: Decode<T>,
    ) -> Result<Option<T>> {
        self.prepared.query_row(params, decode).optional().map_err(map_error(self.action))
    }

    pub(crate) fn read_all<T>(&mut self, params: impl Params, decode: Decode<T>) -> Result<Vec<T>> {
        let rows = self.prepared.query_map(params, decode);
        rows.and_then(Iterator::collect).map_err(map_error(self.action))
    }
}
