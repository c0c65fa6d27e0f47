//! Lets the blocking calls share the code of the async ones.
//!
//! Invariant: a future that holds a [`SendWrapper`] runs in [`block_on`], on its own thread.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use async_trait::async_trait;
use send_wrapper::SendWrapper;

use crate::adapter::{AsyncTransaction, Dialect, Transaction, Value};
use crate::transaction::Rows;
use crate::{EventId, NewEvent, Outbox, Received, Result};

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs a future on this thread. Unlike a library's executor, it may be nested, as it is when a
/// handler appends.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(value) => return value,
            Poll::Pending => thread::park(),
        }
    }
}

/// A blocking transaction that stands in for an async one.
pub(crate) struct Blocking<T>(SendWrapper<T>);

impl<T> Blocking<T> {
    pub(crate) fn new(tx: T) -> Self {
        Self(SendWrapper::new(tx))
    }
}

#[async_trait]
impl<D, T: Transaction<D>> AsyncTransaction<D> for Blocking<T> {
    fn dialect(&self) -> Option<Dialect> {
        T::dialect(&self.0)
    }

    async fn query_texts(&mut self, sql: &str, values: &[Value<'_>]) -> Rows {
        T::query_texts(&mut self.0, sql, values)
    }

    fn is_known_open(&mut self) -> bool {
        T::is_known_open(&mut self.0)
    }
}

/// The same calls for blocking drivers, such as Diesel and rusqlite.
impl Outbox {
    /// See [`append`](Self::append).
    pub fn append_blocking<D>(
        &self,
        tx: impl Transaction<D>,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        block_on(self.append::<D>(Blocking::new(tx), events))
    }

    /// See [`cancel`](Self::cancel).
    pub fn cancel_blocking<D>(&self, tx: impl Transaction<D>, id: EventId) -> Result<bool> {
        block_on(self.cancel::<D>(Blocking::new(tx), id))
    }

    /// See [`first_time`](Self::first_time).
    pub fn first_time_blocking<D>(
        &self,
        tx: impl Transaction<D>,
        consumer: &str,
        id: EventId,
    ) -> Result<bool> {
        block_on(self.first_time::<D>(Blocking::new(tx), consumer, id))
    }

    /// See [`prune_inbox`](Self::prune_inbox).
    pub fn prune_inbox_blocking<D>(
        &self,
        tx: impl Transaction<D>,
        consumer: &str,
        older_than: Duration,
    ) -> Result<u64> {
        block_on(self.prune_inbox::<D>(Blocking::new(tx), consumer, older_than))
    }

    /// See [`appended`](Self::appended).
    pub fn appended_blocking<D>(&self, tx: impl Transaction<D>) -> Result<Vec<Received>> {
        block_on(self.appended::<D>(Blocking::new(tx)))
    }

    /// See [`committed`](Self::committed).
    pub fn committed_blocking<D>(&self, tx: impl Transaction<D>) -> Result<Vec<Received>> {
        block_on(self.committed::<D>(Blocking::new(tx)))
    }

    /// See [`reset`](Self::reset).
    pub fn reset_blocking<D>(&self, tx: impl Transaction<D>) -> Result<()> {
        block_on(self.reset::<D>(Blocking::new(tx)))
    }
}
