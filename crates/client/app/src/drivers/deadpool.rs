//! The pools of deadpool, for any async driver.
//!
//! Invariant: a connection returns to its pool only after its transaction has ended.

use async_trait::async_trait;
use deadpool::managed::{Manager, Object, Pool};

use crate::BoxError;
use crate::adapter::{AsyncPool, AsyncTransaction, Control};

/// Closes its connection when it is dropped, because deadpool would not roll back.
pub struct Guard<M: Manager>(Option<Object<M>>);

impl<M: Manager> Guard<M> {
    fn release(mut self) {
        self.0 = None;
    }
}

impl<M: Manager> Drop for Guard<M> {
    fn drop(&mut self) {
        drop(self.0.take().map(Object::take));
    }
}

#[async_trait]
impl<D: 'static, M> AsyncPool<D> for Pool<M>
where
    M: Manager<Error: std::error::Error + Sync> + 'static,
    for<'c> &'c mut M::Type: AsyncTransaction<D>,
{
    type Guard = Guard<M>;
    type Transaction = M::Type;

    async fn begin_guard(&self) -> Result<Guard<M>, BoxError> {
        let mut guard = Guard(Some(self.get().await?));
        Self::adapt(Self::lend(&mut guard)).control(Control::Begin).await?;
        Ok(guard)
    }

    async fn commit(mut guard: Guard<M>) -> Result<(), BoxError> {
        Self::adapt(Self::lend(&mut guard)).control(Control::Commit).await?;
        guard.release();
        Ok(())
    }

    async fn roll_back(mut guard: Guard<M>) -> Result<(), BoxError> {
        Self::adapt(Self::lend(&mut guard)).control(Control::Rollback).await?;
        guard.release();
        Ok(())
    }

    fn lend(guard: &mut Guard<M>) -> &mut M::Type {
        guard.0.as_mut().expect("a guard has its connection until it is dropped")
    }

    fn adapt(tx: &mut M::Type) -> Box<dyn AsyncTransaction<D> + '_> {
        Box::new(tx)
    }

    fn find_pool_size(&self) -> Option<usize> {
        Some(self.status().max_size)
    }

    fn find_pool_address(&self) -> Option<usize> {
        Some(std::ptr::from_ref(self.manager()).addr())
    }
}
