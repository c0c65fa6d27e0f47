//! Hides the types of the application's pool and handler from the inbox's logic.
//!
//! Invariant: a worker holds at most one connection, and dropping the worker rolls back.

use std::marker::PhantomData;
use std::pin::Pin;

use async_trait::async_trait;

use crate::adapter::{AsyncPool, Handler};
use crate::session::Session;
use crate::statements::Names;
use crate::{BoxError, Received, Result};

pub(super) const HAS_BEGUN: &str = "the inbox begins a transaction before it uses one";

pub(super) type Done = Result<(), BoxError>;
pub(super) type Running<'a> = Pin<Box<dyn Future<Output = Done> + Send + 'a>>;

#[async_trait]
pub(super) trait Worker: Send {
    async fn begin(&mut self) -> Done;
    async fn commit(&mut self) -> Done;
    /// Does nothing without a transaction. It ignores errors, since a dead connection rolls back.
    async fn roll_back(&mut self);
    fn session<'a>(&'a mut self, names: &'a Names) -> Result<Session<'a>>;
    fn handle<'a>(&'a mut self, event: &'a Received) -> Running<'a>;
    fn find_pool_size(&self) -> Option<usize>;
    fn find_pool_address(&self) -> Option<usize>;
}

pub(super) struct AsyncWorker<'p, P: AsyncPool<D>, D, H, E> {
    pool: &'p P,
    guard: Option<P::Guard>,
    handler: H,
    error: PhantomData<fn() -> E>,
}

impl<'p, P: AsyncPool<D>, D, H, E> AsyncWorker<'p, P, D, H, E> {
    pub(super) fn new(pool: &'p P, handler: H) -> Self {
        Self { pool, guard: None, handler, error: PhantomData }
    }
}

#[async_trait]
impl<P: AsyncPool<D>, D, H, E: Into<BoxError>> Worker for AsyncWorker<'_, P, D, H, E>
where
    H: for<'t, 'e> Handler<&'t mut P::Transaction, &'e Received, Result<(), E>>,
{
    async fn begin(&mut self) -> Done {
        self.guard = Some(self.pool.begin_guard().await?);
        Ok(())
    }

    async fn commit(&mut self) -> Done {
        P::commit(self.guard.take().expect(HAS_BEGUN)).await
    }

    async fn roll_back(&mut self) {
        if let Some(guard) = self.guard.take() {
            let _ = P::roll_back(guard).await;
        }
    }

    fn session<'a>(&'a mut self, names: &'a Names) -> Result<Session<'a>> {
        Session::new(P::adapt(P::lend(self.guard.as_mut().expect(HAS_BEGUN))), names)
    }

    fn handle<'a>(&'a mut self, event: &'a Received) -> Running<'a> {
        let tx = P::lend(self.guard.as_mut().expect(HAS_BEGUN));
        erase(self.handler.clone().start(tx, event))
    }

    fn find_pool_size(&self) -> Option<usize> {
        self.pool.find_pool_size()
    }

    fn find_pool_address(&self) -> Option<usize> {
        self.pool.find_pool_address()
    }
}

fn erase<'a, E: Into<BoxError>>(
    running: impl Future<Output = Result<(), E>> + Send + 'a,
) -> Running<'a> {
    Box::pin(async move { running.await.map_err(Into::into) })
}
