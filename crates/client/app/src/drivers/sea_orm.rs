//! The adapter for SeaORM. Its `DatabaseConnection` is a pool, and so takes no append.
//!
//! SeaORM does not show how deeply its transaction is nested, or whether it has ended.

use async_trait::async_trait;
use sea_orm::{
    ConnectionTrait, DatabaseConnection, DatabaseTransaction, DbBackend, Statement,
    TransactionTrait,
};

use crate::BoxError;
use crate::adapter::{AsyncPool, AsyncTransaction, Dialect, Value};
use crate::transaction::Rows;

/// SeaORM shows its pool only with a database's feature. This is the default of sqlx beneath it.
const USUAL_POOL_SIZE: usize = 10;

async fn query(tx: &DatabaseTransaction, sql: &str, values: &[Value<'_>]) -> Rows {
    let values = Vec::from_iter(values.iter().map(|value| match *value {
        Value::Text(text) => sea_orm::Value::from(text),
        Value::Bytes(bytes) => bytes.into(),
    }));
    let statement = Statement::from_sql_and_values(tx.get_database_backend(), sql, values);
    tx.query_all_raw(statement).await?.iter().map(|row| Ok(row.try_get_by_index(0)?)).collect()
}

macro_rules! adapt {
    ($($reference:ty),*) => {$(
        #[async_trait]
        impl AsyncTransaction for $reference {
            fn dialect(&self) -> Option<Dialect> {
                match self.get_database_backend() {
                    DbBackend::Postgres => Some(Dialect::Postgres),
                    DbBackend::MySql => Some(Dialect::MySql),
                    DbBackend::Sqlite => Some(Dialect::Sqlite),
                    _ => None,
                }
            }

            async fn query_texts(&mut self, sql: &str, values: &[Value<'_>]) -> Rows {
                query(self, sql, values).await
            }
        }
    )*};
}

adapt!(&DatabaseTransaction, &mut DatabaseTransaction);

#[async_trait]
impl AsyncPool for DatabaseConnection {
    type Guard = DatabaseTransaction;
    type Transaction = DatabaseTransaction;

    async fn begin_guard(&self) -> Result<DatabaseTransaction, BoxError> {
        Ok(self.begin().await?)
    }

    async fn commit(tx: DatabaseTransaction) -> Result<(), BoxError> {
        // While a nested transaction lives on, SeaORM's commit would only release a savepoint.
        tx.execute_unprepared("COMMIT; BEGIN").await?;
        Ok(tx.commit().await?)
    }

    async fn roll_back(tx: DatabaseTransaction) -> Result<(), BoxError> {
        Ok(tx.rollback().await?)
    }

    fn lend(tx: &mut DatabaseTransaction) -> &mut DatabaseTransaction {
        tx
    }

    fn adapt(tx: &mut DatabaseTransaction) -> Box<dyn AsyncTransaction + '_> {
        Box::new(tx)
    }

    fn find_pool_size(&self) -> Option<usize> {
        Some(USUAL_POOL_SIZE)
    }
}
