//! The traits through which an inbox gets its transactions.

use std::ops::DerefMut;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;

use crate::BoxError;
use crate::adapter::AsyncTransaction;

/// A pool of a blocking driver, or one connection in a `Mutex`.
#[diagnostic::on_unimplemented(
    note = "turn on the feature `r2d2`, or put a single connection into a `Mutex`"
)]
pub trait Pool {
    /// What a handler gets. A `&mut` of it must implement
    /// [`Transaction`](crate::adapter::Transaction).
    type Connection;

    /// Returns a connection that nobody else uses until it is dropped.
    ///
    /// # Errors
    /// The pool's error, unchanged.
    fn check_out(&self) -> Result<impl DerefMut<Target = Self::Connection>, BoxError>;

    /// Returns the largest number of connections, if the pool shows it. The inbox then leaves one
    /// of them to the application.
    fn find_pool_size(&self) -> Option<usize> {
        None
    }
}

impl<C> Pool for Mutex<C> {
    type Connection = C;

    fn check_out(&self) -> Result<impl DerefMut<Target = C>, BoxError> {
        // The inbox rolls back while a handler's panic unwinds, so the connection is still usable.
        Ok(self.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl<P: Pool> Pool for Arc<P> {
    type Connection = P::Connection;

    fn check_out(&self) -> Result<impl DerefMut<Target = P::Connection>, BoxError> {
        P::check_out(self)
    }

    fn find_pool_size(&self) -> Option<usize> {
        P::find_pool_size(self)
    }
}

/// A pool of an async driver. Implement it with `#[async_trait]`.
#[async_trait]
#[diagnostic::on_unimplemented(
    note = "give the inbox a clone of your pool, and turn on the features that it needs",
    note = "for Diesel and rusqlite, call the method that ends in `_blocking`"
)]
pub trait AsyncPool<Driver = ()>: Sync {
    /// Owns an open transaction. Dropping it must roll back, or close the connection.
    type Guard: Send;
    /// What a handler gets.
    type Transaction: Send;

    /// Takes a connection, and begins a transaction on it.
    async fn begin_guard(&self) -> Result<Self::Guard, BoxError>;

    /// Commits, and gives the connection back.
    async fn commit(guard: Self::Guard) -> Result<(), BoxError>;

    /// Rolls back, and gives the connection back.
    async fn roll_back(guard: Self::Guard) -> Result<(), BoxError>;

    /// Returns the transaction for the handler.
    fn lend(guard: &mut Self::Guard) -> &mut Self::Transaction;

    /// Returns the transaction for the inbox's own statements, usually as `Box::new(tx)`.
    fn adapt(tx: &mut Self::Transaction) -> Box<dyn AsyncTransaction<Driver> + '_>;

    /// Returns the largest number of connections, if the pool shows it. The inbox then leaves one
    /// of them to the application.
    fn find_pool_size(&self) -> Option<usize> {
        None
    }

    /// Returns an address that all clones of the pool share, if the pool shows one. Inboxes on the
    /// same pool then share its limit.
    fn find_pool_address(&self) -> Option<usize> {
        None
    }
}
