//! The adapter for sqlx. Its two versions differ only in how a query takes its text and arguments.

use crate::Dialect;

fn find_dialect(name: &str) -> Option<Dialect> {
    match name {
        "PostgreSQL" => Some(Dialect::Postgres),
        "MySQL" => Some(Dialect::MySql),
        "SQLite" => Some(Dialect::Sqlite),
        _ => None,
    }
}

macro_rules! adapt {
    ($sqlx:ident, $to_sql:path, $($arguments:tt)*) => {
        use async_trait::async_trait;
        use $sqlx::arguments::IntoArguments;
        use $sqlx::column::ColumnIndex;
        use $sqlx::connection::Connection;
        use $sqlx::database::Database;
        use $sqlx::decode::Decode;
        use $sqlx::encode::Encode;
        use $sqlx::executor::Executor;
        use $sqlx::pool::Pool;
        use $sqlx::row::Row;
        use $sqlx::transaction::{Transaction, TransactionManager};
        use $sqlx::types::Type;

        use crate::transaction::Rows;
        use crate::{AsyncPool, AsyncTransaction, BoxError, Dialect, Value};

        /// The `Driver` of this version's connections.
        pub struct Sqlx;

        /// A database that takes and returns texts, as each of sqlx's own does.
        #[async_trait]
        pub trait Backend: Database {
            async fn query(on: &mut Self::Connection, sql: &str, values: &[Value<'_>]) -> Rows;
        }

        #[async_trait]
        impl<DB: Database> Backend for DB
        where
            for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
            for<'v> String: Encode<'v, DB> + Decode<'v, DB> + Type<DB>,
            for<'v> Vec<u8>: Encode<'v, DB> + Type<DB>,
            usize: ColumnIndex<DB::Row>,
            $($arguments)*
        {
            async fn query(on: &mut DB::Connection, sql: &str, values: &[Value<'_>]) -> Rows {
                let empty = $sqlx::query::query::<DB>($to_sql(sql));
                let fetching = on.fetch_all(values.iter().fold(empty, |query, value| match *value {
                    Value::Text(text) => query.bind(text.to_owned()),
                    Value::Bytes(bytes) => query.bind(bytes.to_vec()),
                }));
                // MySQL declares a text as binary if its collation is.
                fetching.await?.iter().map(|row| Ok(row.try_get_unchecked(0)?)).collect()
            }
        }

        #[async_trait]
        impl<C: Connection<Database: Backend>> AsyncTransaction<Sqlx> for &mut C {
            fn dialect(&self) -> Option<Dialect> {
                super::find_dialect(C::Database::NAME)
            }

            async fn query_texts(&mut self, sql: &str, values: &[Value<'_>]) -> Rows {
                C::Database::query(self, sql, values).await
            }

            fn is_known_open(&mut self) -> bool {
                self.is_in_transaction()
            }
        }

        #[async_trait]
        impl<DB: Backend> AsyncTransaction for &mut Transaction<'_, DB> {
            fn dialect(&self) -> Option<Dialect> {
                super::find_dialect(DB::NAME)
            }

            async fn query_texts(&mut self, sql: &str, values: &[Value<'_>]) -> Rows {
                DB::query(self, sql, values).await
            }

            fn is_known_open(&mut self) -> bool {
                // A nested `begin` that fails or is cancelled also ends the outer transaction.
                self.is_in_transaction()
            }
        }

        #[async_trait]
        impl<DB: Backend> AsyncPool<Sqlx> for Pool<DB> {
            type Guard = Transaction<'static, DB>;
            type Transaction = DB::Connection;

            async fn begin_guard(&self) -> Result<Self::Guard, BoxError> {
                Ok(self.begin().await?)
            }

            async fn commit(tx: Self::Guard) -> Result<(), BoxError> {
                if DB::TransactionManager::get_transaction_depth(&tx) > 1 {
                    return Err(crate::error::nesting_error().into());
                }
                Ok(tx.commit().await?)
            }

            async fn roll_back(tx: Self::Guard) -> Result<(), BoxError> {
                Ok(tx.rollback().await?)
            }

            fn lend(tx: &mut Self::Guard) -> &mut DB::Connection {
                tx
            }

            fn adapt(tx: &mut DB::Connection) -> Box<dyn AsyncTransaction<Sqlx> + '_> {
                Box::new(tx)
            }
        }
    };
}

#[cfg(feature = "sqlx")]
pub mod v0_9 {
    adapt! { sqlx_core, sqlx_core::sql_str::AssertSqlSafe, DB::Arguments: IntoArguments<DB> }
}

#[cfg(feature = "sqlx-0-8")]
pub mod v0_8 {
    adapt! {
        sqlx_core_0_8, std::convert::identity, for<'q> DB::Arguments<'q>: IntoArguments<'q, DB>
    }
}
