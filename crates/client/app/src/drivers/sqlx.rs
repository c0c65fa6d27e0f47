//! The adapter for sqlx. Its two versions differ only in how a query takes its text and arguments.

use crate::adapter::Dialect;

/// How far the inbox's transaction has come.
#[derive(Clone, Copy)]
enum Stage {
    Beginning,
    Open,
    Ended,
}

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
        use $sqlx::pool::{Pool, PoolConnection};
        use $sqlx::row::Row;
        use $sqlx::transaction::{Transaction, TransactionManager};
        use $sqlx::types::Type;

        use super::Stage;
        use crate::BoxError;
        use crate::adapter::{AsyncPool, AsyncTransaction, Dialect, Value};
        use crate::transaction::Rows;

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

        /// sqlx's own `Transaction` undoes only its innermost level when it is dropped. Before
        /// 0.9.1, it also leaves the transaction open if it is dropped during `BEGIN`.
        pub struct Guard<DB: Database> {
            connection: PoolConnection<DB>,
            stage: Stage,
        }

        impl<DB: Database> Guard<DB> {
            fn count_levels(&self) -> usize {
                DB::TransactionManager::get_transaction_depth(&self.connection)
            }
        }

        impl<DB: Database> Drop for Guard<DB> {
            fn drop(&mut self) {
                match self.stage {
                    // SQLite's driver rolls back itself, and its database may be in memory.
                    Stage::Beginning if DB::NAME != "SQLite" => self.connection.close_on_drop(),
                    Stage::Beginning | Stage::Ended => {}
                    // That driver expects one such call even after a dropped commit.
                    Stage::Open => {
                        for _ in 0..self.count_levels().max(1) {
                            DB::TransactionManager::start_rollback(&mut self.connection);
                        }
                    }
                }
            }
        }

        #[async_trait]
        impl<DB: Backend> AsyncPool<Sqlx> for Pool<DB> {
            type Guard = Guard<DB>;
            type Transaction = DB::Connection;

            async fn begin_guard(&self) -> Result<Guard<DB>, BoxError> {
                let connection = self.acquire().await?;
                let mut guard = Guard { connection, stage: Stage::Beginning };
                DB::TransactionManager::begin(&mut guard.connection, None).await?;
                guard.stage = Stage::Open;
                Ok(guard)
            }

            async fn commit(mut guard: Guard<DB>) -> Result<(), BoxError> {
                if guard.count_levels() > 1 {
                    return Err(crate::error::nesting_error().into());
                }
                DB::TransactionManager::commit(&mut guard.connection).await?;
                guard.stage = Stage::Ended;
                Ok(())
            }

            async fn roll_back(mut guard: Guard<DB>) -> Result<(), BoxError> {
                for _ in 0..guard.count_levels() {
                    DB::TransactionManager::rollback(&mut guard.connection).await?;
                }
                guard.stage = Stage::Ended;
                Ok(())
            }

            fn lend(guard: &mut Guard<DB>) -> &mut DB::Connection {
                &mut guard.connection
            }

            fn adapt(tx: &mut DB::Connection) -> Box<dyn AsyncTransaction<Sqlx> + '_> {
                Box::new(tx)
            }

            fn find_pool_size(&self) -> Option<usize> {
                self.options().get_max_connections().try_into().ok()
            }

            fn find_pool_address(&self) -> Option<usize> {
                Some(std::ptr::from_ref(self.options()).addr())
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
