//! The adapter for rusqlite.

use rusqlite::{Connection, Savepoint, ToSql};

use crate::adapter::{Dialect, Transaction, Value};
use crate::transaction::Rows;

fn query(connection: &Connection, sql: &str, values: &[Value<'_>]) -> Rows {
    let values = Vec::from_iter(values.iter().map(|value| match value {
        Value::Text(text) => text as &dyn ToSql,
        Value::Bytes(bytes) => bytes,
    }));
    let mut statement = connection.prepare_cached(sql)?;
    let rows = statement.query_map(values.as_slice(), |row| row.get(0))?;
    Ok(rows.collect::<Result<_, _>>()?)
}

macro_rules! adapt {
    ($($reference:ty),*) => {$(
        impl Transaction for $reference {
            fn dialect(&self) -> Option<Dialect> {
                Some(Dialect::Sqlite)
            }

            fn query_texts(&mut self, sql: &str, values: &[Value<'_>]) -> Rows {
                query(self, sql, values)
            }
        }
    )*};
}

adapt!(&Connection, &rusqlite::Transaction<'_>, &Savepoint<'_>);
adapt!(&mut Connection, &mut rusqlite::Transaction<'_>, &mut Savepoint<'_>);
