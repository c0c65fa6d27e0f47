//! The adapter for Diesel, and what diesel-async shares with it.

use std::sync::atomic::{AtomicBool, Ordering};

use diesel::connection::{
    LoadConnection, SimpleConnection, TransactionManager, TransactionManagerStatus,
};
use diesel::deserialize::FromSql;
use diesel::expression::QueryMetadata;
use diesel::query_builder::{AstPass, QueryFragment, QueryId};
use diesel::row::NamedRow;
use diesel::serialize::ToSql;
use diesel::sql_types::{Binary, Text, Untyped};
use diesel::{QueryResult, QueryableByName};

use crate::adapter::{Control, Dialect, Transaction, Value};
use crate::error::nesting_error;
use crate::transaction::Rows;
use crate::{BoxError, Error};

/// The `Driver` of Diesel's connections.
pub struct Diesel;

#[diagnostic::on_unimplemented(note = "turn on a feature such as `diesel-postgres`")]
pub trait Backend: diesel::backend::Backend + QueryMetadata<Untyped> + 'static {
    const DIALECT: Dialect;
}

#[cfg(feature = "diesel-postgres")]
impl Backend for diesel::pg::Pg {
    const DIALECT: Dialect = Dialect::Postgres;
}

#[cfg(feature = "diesel-mysql")]
impl Backend for diesel::mysql::Mysql {
    const DIALECT: Dialect = Dialect::MySql;
}

#[cfg(feature = "diesel-mariadb")]
impl Backend for diesel::mariadb::Mariadb {
    const DIALECT: Dialect = Dialect::MySql;
}

#[cfg(feature = "diesel-sqlite")]
impl Backend for diesel::sqlite::Sqlite {
    const DIALECT: Dialect = Dialect::Sqlite;
}

/// Like `sql_query`, except that the connection may keep it prepared. That saves diesel-async two
/// round trips, and SQLite the compilation of our triggers.
pub(super) struct Query<'a> {
    pub(super) sql: &'a str,
    pub(super) values: &'a [Value<'a>],
}

impl QueryId for Query<'_> {
    type QueryId = ();
    const HAS_STATIC_QUERY_ID: bool = false;
}

impl diesel::query_builder::Query for Query<'_> {
    type SqlType = Untyped;
}

impl diesel::query_dsl::RunQueryDslSupport for Query<'_> {}

impl<DB: Backend> QueryFragment<DB> for Query<'_>
where
    str: ToSql<Text, DB>,
    [u8]: ToSql<Binary, DB>,
{
    fn walk_ast<'b>(&'b self, mut out: AstPass<'_, 'b, DB>) -> QueryResult<()> {
        if DB::DIALECT == Dialect::MySql {
            // Diesel does not read the last answer of a `CALL`. Closing the statement discards it.
            out.unsafe_to_cache_prepared();
        }
        // Diesel writes the placeholders itself. Each of our statements has them in order.
        let mut is_quoted = false;
        let mut parts = self.sql.split(|letter| {
            is_quoted ^= letter == '"';
            !is_quoted && matches!(letter, '$' | '?')
        });
        out.push_sql(parts.next().unwrap_or_default());
        for (value, rest) in self.values.iter().zip(parts) {
            match *value {
                Value::Text(text) => out.push_bind_param::<Text, str>(text)?,
                Value::Bytes(bytes) => out.push_bind_param::<Binary, [u8]>(bytes)?,
            }
            out.push_sql(rest.trim_start_matches(char::is_numeric));
        }
        Ok(())
    }
}

pub(super) struct Row(pub(super) String);

impl<DB: Backend> QueryableByName<DB> for Row
where
    String: FromSql<Text, DB>,
{
    fn build<'a>(row: &impl NamedRow<'a, DB>) -> Result<Self, BoxError> {
        NamedRow::get::<Text, String>(row, "result").map(Self)
    }
}

/// After a `CALL`, Oracle's client library refuses every statement. This finds that out once, and
/// says why, before the application's commit fails.
fn check_mysql_library(connection: &mut impl SimpleConnection) -> Result<(), BoxError> {
    static IS_CHECKED: AtomicBool = AtomicBool::new(false);
    if !IS_CHECKED.load(Ordering::Relaxed)
        && let Err(cause) = connection.batch_execute("DO 0")
    {
        if !cause.to_string().contains("out of sync") {
            return Err(cause.into());
        }
        let error = Error::unsupported("Diesel cannot call a procedure through libmysqlclient");
        return Err(error.with_remedy("link libmariadb instead, or use diesel-async").into());
    }
    IS_CHECKED.store(true, Ordering::Relaxed);
    Ok(())
}

/// Returns how many transactions and savepoints Diesel has open.
pub(super) fn count_levels(status: &TransactionManagerStatus) -> QueryResult<u32> {
    Ok(status.transaction_depth()?.map_or(0, u32::from))
}

impl<C, DB: Backend> Transaction<Diesel> for &mut C
where
    C: LoadConnection<Backend = DB>,
    String: FromSql<Text, DB>,
    str: ToSql<Text, DB>,
    [u8]: ToSql<Binary, DB>,
{
    fn dialect(&self) -> Option<Dialect> {
        Some(DB::DIALECT)
    }

    fn query_texts(&mut self, sql: &str, values: &[Value<'_>]) -> Rows {
        let rows = diesel::RunQueryDsl::<C>::load::<Row>(Query { sql, values }, self)?;
        if sql.starts_with("CALL") {
            check_mysql_library(*self)?;
        }
        Ok(rows.into_iter().map(|row| row.0).collect())
    }

    fn is_known_open(&mut self) -> bool {
        matches!(count_levels(C::TransactionManager::transaction_manager_status_mut(self)), Ok(1..))
    }

    fn control(&mut self, control: Control) -> Result<(), BoxError> {
        let levels = count_levels(C::TransactionManager::transaction_manager_status_mut(self))?;
        // Diesel calls each open transaction broken, except one for a test, which is never
        // committed. Inside that, the inbox's transaction is a savepoint.
        let is_test = levels > 0 && !C::TransactionManager::is_broken_transaction_manager(self);
        let levels = levels - u32::from(is_test);
        match (control, levels) {
            (Control::Begin, 0) => C::TransactionManager::begin_transaction(self)?,
            (Control::Commit, 1) => C::TransactionManager::commit_transaction(self)?,
            (_, 0) if is_test => {}
            // The handler has ended Diesel's transaction, and the inbox may have begun another.
            (_, 0) => self.batch_execute(control.as_sql())?,
            (Control::Begin | Control::Commit, _) => return Err(nesting_error().into()),
            (Control::Rollback, _) => {
                for _ in 0..levels {
                    C::TransactionManager::rollback_transaction(self)?;
                }
            }
        }
        Ok(())
    }
}
