//! The inbox, which lets each received event take effect once.
//!
//! Invariant: an event counts as handled only if its handler has returned, and its work is
//! committed.

#[cfg(feature = "blocking")]
mod blocking;
mod cursor;
mod delivery;
#[cfg(feature = "feed")]
mod reading;
mod rows;
mod turn;
mod worker;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::InboxOptions;

use self::delivery::Delivery;
use self::worker::{AsyncWorker, Worker};
use crate::adapter::AsyncPool;
use crate::statements::Names;
use crate::{BoxError, Error, Received, Result};

/// Remembers which events a consumer has handled, in the consumer's own database.
///
/// ```
/// use postrider_app::{Inbox, Received};
///
/// async fn ship(tx: &mut sqlx::PgConnection, event: &Received, by: &str) -> sqlx::Result<()> {
///     let insert = sqlx::query("INSERT INTO shipments VALUES ($1, $2)");
///     insert.bind(&event.key).bind(by).execute(tx).await.map(drop)
/// }
///
/// # #[cfg(feature = "sqlx")]
/// # fn receive(pool: sqlx::PgPool, event: Received) -> impl Future + Send { async move {
/// let inbox = Inbox::new(pool, "shipping");
/// let carrier = String::from("post");
/// inbox.handle_once(&event, async |tx, event| ship(tx, event, &carrier).await).await
/// # }}
/// ```
#[derive(Clone)]
#[must_use]
pub struct Inbox<P> {
    pool: P,
    options: Options,
}

type Hook = dyn Fn(Failure) -> Pin<Box<dyn Future<Output = Decision> + Send>> + Send + Sync;

#[derive(Clone)]
struct Options {
    consumer: String,
    names: Names,
    keep: Duration,
    on_failure: Option<Arc<Hook>>,
    pool_size: Option<usize>,
    /// Clones of the inbox share its address, which stands in for that of a pool that shows none.
    identity: Arc<u8>,
}

/// What the hook of [`Inbox::on_failure`] decides about. Its text names the event and its place.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Failure {
    /// The event.
    pub event: Received,
    /// The event's topic and, in the HTTP feed, its cursor.
    pub place: String,
    /// What the call returns if you stop. Its `source()` is the handler's own error.
    pub error: Error,
    /// The attempt's number, which starts at 1 in each call.
    pub attempt: u32,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "event {} (key {}, {})", self.event.id, self.event.key, self.place)
    }
}

/// What an inbox does after a handler has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision {
    /// Returns the error.
    Stop,
    /// Runs the handler again, after a pause that doubles from 0.1 to 25.6 seconds.
    Retry,
    /// Goes on, and leaves the event unhandled.
    Skip,
}

/// What a call has done with an event. In each case, acknowledge the broker's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The handler has run, and its work is committed.
    Handled,
    /// The event was handled before.
    Repeated,
    /// The handler has failed, and the hook chose [`Decision::Skip`]. The event is unhandled.
    Skipped,
}

/// An async function or closure whose future is `Send`. Each attempt calls a clone of it.
///
/// Every such function has this trait. It exists because `AsyncFnOnce` cannot demand `Send`.
pub trait Handler<Tx, Event, Output>: Clone + Send {
    /// Starts the function.
    fn start(self, tx: Tx, event: Event) -> impl Future<Output = Output> + Send;
}

impl<H, Tx, Event, F> Handler<Tx, Event, F::Output> for H
where
    H: FnOnce(Tx, Event) -> F + Clone + Send,
    F: Future + Send,
{
    fn start(self, tx: Tx, event: Event) -> impl Future<Output = F::Output> + Send {
        self(tx, event)
    }
}

impl<P> Inbox<P> {
    /// Returns the inbox of a consumer, whose name you choose. It takes a
    /// [`Pool`](crate::adapter::Pool) or an [`AsyncPool`].
    pub fn new(pool: P, consumer: impl Into<String>) -> Self {
        let options = Options {
            consumer: consumer.into(),
            names: Names::default(),
            keep: InboxOptions::default().dedup_window,
            on_failure: None,
            pool_size: None,
            identity: Arc::default(),
        };
        Self { pool, options }
    }

    /// Names the inbox's schema on PostgreSQL, if that is not `postrider`.
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.options.names.schema = schema.into();
        self
    }

    /// Sets how long ids are remembered. The default is 14 days. The inbox deletes older ones.
    pub fn keep(mut self, keep: Duration) -> Self {
        self.options.keep = keep;
        self
    }

    /// Tells the inbox how many connections its pool has. It leaves one of them to the application,
    /// so that a handler can read through the pool.
    ///
    /// The inbox asks the pools of sqlx, deadpool, bb8 and r2d2. For SeaORM it assumes 10.
    pub fn pool_size(mut self, size: usize) -> Self {
        self.options.pool_size = Some(size);
        self
    }

    /// Asks `hook` after a handler has failed or panicked, or its commit has failed. Without a
    /// hook, the call stops.
    ///
    /// A blocking call runs the hook's future on its own thread, where it may block.
    pub fn on_failure<F>(mut self, hook: impl Fn(Failure) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Decision> + Send + 'static,
    {
        self.options.on_failure = Some(Arc::new(move |failure| Box::pin(hook(failure))));
        self
    }

    /// Runs `handler` in a new transaction, and commits. Returns false for a repeated or skipped
    /// event. Acknowledge the broker's message only after this call has returned `Ok`.
    ///
    /// The handler is an `async fn`, or an **async closure**, which can use your state:
    /// `async |tx, event| ship(tx, event, &state).await`. It returns no value. With sqlx, `tx` is a
    /// connection, such as `&mut PgConnection`. Each attempt calls a clone of the closure, so it
    /// cannot capture a `&mut` reference.
    ///
    /// If the compiler says "type annotations needed" or "implementation of `AsyncFnOnce` is not
    /// general enough", put `async` before the first `|`, and not after the second. If the closure
    /// ends in `Ok(())`, write `Ok::<_, BoxError>(())`.
    ///
    /// # Errors
    /// The error names the event, and its `source()` is the error of the handler or the database.
    /// The next delivery runs the handler again. An error of this crate that the handler passes on,
    /// such as `message.invalid`, keeps its code and kind. Any other error of the handler counts as
    /// retryable, because only you can know whether it will pass.
    ///
    /// # Panics
    /// A handler's panic goes on after the rollback, unless the hook retries or skips the event.
    ///
    /// # Cancellation
    /// A dropped call rolls back, unless the commit was sent. A web server drops a request whose
    /// caller has hung up, so spawn a task for the call, or a slow handler never finishes.
    pub fn handle_once<'a, D: 'a, H, E>(
        &'a self,
        event: &'a Received,
        handler: H,
    ) -> impl Future<Output = Result<bool>> + Send
    where
        P: AsyncPool<D>,
        H: AsyncFnOnce(&mut P::Transaction, &Received) -> Result<(), E>, // Write `async |tx, e|`.
        H: for<'t, 'e> Handler<&'t mut P::Transaction, &'e Received, Result<(), E>> + 'a,
        E: Into<BoxError> + 'a,
    {
        let delivering =
            self.options.deliver(Box::new(AsyncWorker::new(&self.pool, handler)), event);
        async move { Ok(delivering.await? == Outcome::Handled) }
    }

    /// The same as [`handle_once`](Self::handle_once), but it tells a repeated event from a skipped
    /// one.
    pub fn handle_with_outcome<'a, D: 'a, H, E>(
        &'a self,
        event: &'a Received,
        handler: H,
    ) -> impl Future<Output = Result<Outcome>> + Send
    where
        P: AsyncPool<D>,
        H: AsyncFnOnce(&mut P::Transaction, &Received) -> Result<(), E>, // Write `async |tx, e|`.
        H: for<'t, 'e> Handler<&'t mut P::Transaction, &'e Received, Result<(), E>> + 'a,
        E: Into<BoxError> + 'a,
    {
        self.options.deliver(Box::new(AsyncWorker::new(&self.pool, handler)), event)
    }
}

impl Options {
    async fn deliver(&self, worker: Box<dyn Worker + '_>, event: &Received) -> Result<Outcome> {
        Delivery::new(worker, self)?.deliver(event).await
    }
}

impl<P> fmt::Debug for Inbox<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox").field("consumer", &self.options.consumer).finish_non_exhaustive()
    }
}
