//! The adapter for diesel-async, and for its pool of bb8.

use async_trait::async_trait;
use diesel::deserialize::FromSql;
use diesel::serialize::ToSql;
use diesel::sql_types::{Binary, Text};
#[cfg(feature = "diesel-async-bb8")]
use diesel_async::pooled_connection::AsyncDieselConnectionManager as Connector;
use diesel_async::{AsyncConnection, RunQueryDsl, TransactionManager};

use super::diesel::{Backend, Diesel, Query, Row, count_levels};
use crate::BoxError;
use crate::adapter::{AsyncTransaction, Control, Dialect, Value};
use crate::error::nesting_error;
use crate::transaction::Rows;

#[async_trait]
impl<C, DB: Backend> AsyncTransaction<Diesel> for &mut C
where
    C: AsyncConnection<Backend = DB>,
    String: FromSql<Text, DB>,
    str: ToSql<Text, DB>,
    [u8]: ToSql<Binary, DB>,
{
    fn dialect(&self) -> Option<Dialect> {
        Some(DB::DIALECT)
    }

    async fn query_texts(&mut self, sql: &str, values: &[Value<'_>]) -> Rows {
        let rows = erase(Query { sql, values }.load::<Row>(&mut **self));
        Ok(rows.await?.into_iter().map(|row| row.0).collect())
    }

    fn is_known_open(&mut self) -> bool {
        matches!(count_levels(C::TransactionManager::transaction_manager_status_mut(self)), Ok(1..))
    }

    async fn control(&mut self, control: Control) -> Result<(), BoxError> {
        let levels = count_levels(C::TransactionManager::transaction_manager_status_mut(self))?;
        // Diesel calls each open transaction broken, except one for a test, which is never
        // committed. Inside that, the inbox's transaction is a savepoint.
        let is_test = levels > 0 && !C::TransactionManager::is_broken_transaction_manager(self);
        let levels = levels - u32::from(is_test);
        match (control, levels) {
            (Control::Begin, 0) => C::TransactionManager::begin_transaction(self).await?,
            (Control::Commit, 1) => C::TransactionManager::commit_transaction(self).await?,
            (_, 0) if is_test => {}
            // The handler has ended Diesel's transaction, and the inbox may have begun another.
            (_, 0) => C::batch_execute(self, control.as_sql()).await?,
            (Control::Begin | Control::Commit, _) => return Err(nesting_error().into()),
            (Control::Rollback, _) => {
                for _ in 0..levels {
                    C::TransactionManager::rollback_transaction(self).await?;
                }
            }
        }
        Ok(())
    }
}

/// Inside an async function, the compiler cannot prove that the query's own future is `Send`.
fn erase<'a, T>(
    future: impl Future<Output = T> + Send + 'a,
) -> std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(future)
}

/// diesel-async tells bb8 to close a connection that comes back with an open transaction.
#[cfg(feature = "diesel-async-bb8")]
#[async_trait]
impl<C> crate::adapter::AsyncPool<Diesel> for bb8::Pool<Connector<C>>
where
    C: Send + 'static,
    Connector<C>: bb8::ManageConnection<Connection = C, Error: std::error::Error + Sync>,
    for<'c> &'c mut C: AsyncTransaction<Diesel>,
{
    type Guard = bb8::PooledConnection<'static, Connector<C>>;
    type Transaction = C;

    async fn begin_guard(&self) -> Result<Self::Guard, BoxError> {
        let mut guard = self.get_owned().await?;
        Self::adapt(&mut guard).control(Control::Begin).await?;
        Ok(guard)
    }

    async fn commit(mut guard: Self::Guard) -> Result<(), BoxError> {
        Self::adapt(&mut guard).control(Control::Commit).await
    }

    async fn roll_back(mut guard: Self::Guard) -> Result<(), BoxError> {
        Self::adapt(&mut guard).control(Control::Rollback).await
    }

    fn lend(guard: &mut Self::Guard) -> &mut C {
        guard
    }

    fn adapt(tx: &mut C) -> Box<dyn AsyncTransaction<Diesel> + '_> {
        Box::new(tx)
    }

    fn find_pool_size(&self) -> Option<usize> {
        self.config().max_size.try_into().ok()
    }
}
