//! The task of one partition: fetch a page, handle it, save its cursor.
//!
//! Invariant: cancellation ends a request or a wait, never a call of the handler or a save.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Backoff, MAX_RETRY_AFTER, Result, Retry};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::connection::{Connection, Interruption, ReadResult};
use crate::cursors::CursorStore;
use crate::discovery::Partition;
use crate::page::Page;

/// The cursor that stands for the oldest event.
pub(crate) const FIRST: &str = "_first";
/// The first wait after a failure or an empty page. The wait doubles with each further failure or
/// empty page.
pub(crate) const FIRST_WAIT: Duration = Duration::from_millis(25);
/// The longest interval between polls of an idle partition, for servers without long polls.
const IDLE_POLL: Duration = Duration::from_secs(1);

pub(crate) type Handler =
    Box<dyn Fn(Page) -> Pin<Box<dyn Future<Output = Result<()>> + Send>> + Send + Sync>;

/// What the tasks of one call of `run` share.
pub(crate) struct Reader {
    pub(crate) connection: Arc<Connection>,
    /// `None` if the server keeps the cursors.
    pub(crate) cursors: Option<Box<dyn CursorStore>>,
    pub(crate) handler: Handler,
    pub(crate) stop: CancellationToken,
}

impl Reader {
    /// Calls `call` once, and again after each retryable error unless `cancel` is cancelled.
    pub(crate) async fn retry<T, E, F>(
        &self,
        action: &'static str,
        cancel: &CancellationToken,
        call: impl Fn() -> F,
    ) -> ReadResult<T>
    where
        E: Into<Interruption>,
        F: Future<Output = Result<T, E>>,
    {
        let backoff = Backoff::new(FIRST_WAIT, self.connection.config.max_backoff);
        let mut retry = Retry::new(action, backoff.max_requested(MAX_RETRY_AFTER));
        let began = Instant::now();
        loop {
            let wait = match call().await.map_err(Into::into) {
                Err(Interruption::Failed(error)) if error.is_retryable() => {
                    retry.record_failure(&error, began.elapsed())
                }
                done => return done.inspect(|_| retry.record_success()),
            };
            cancel.run_until_cancelled(sleep(wait)).await.ok_or(Interruption::Cancelled)?;
        }
    }

    /// Reads a partition to its end, and returns the cursor with which its successors start.
    pub(crate) async fn follow(
        &self,
        token: &str,
        partition: &Partition,
        mut cursor: String,
        round: &CancellationToken,
    ) -> ReadResult<String> {
        let is_closed = partition.closed == Some(true);
        // A new reader saves no cursor in a closed partition until it finds an event there.
        // Retention may have emptied the partition long ago. The server would then refuse the
        // partition's last cursor in a successor, although the reader has missed nothing.
        let mut is_new = is_closed && cursor == FIRST;
        let mut idle = FIRST_WAIT;
        loop {
            let began = Instant::now();
            let fetch = || self.connection.fetch(token, partition.id.0, &cursor, !is_closed);
            let fetched = round.run_until_cancelled(self.retry("reading the feed", round, fetch));
            let (page, large) = fetched.await.ok_or(Interruption::Cancelled)??;
            let is_empty = page.events.is_empty();
            let has_moved = page.cursor != cursor;
            if !is_empty {
                self.retry("handling events", round, || (self.handler)(page.clone())).await?;
            }
            let Page { cursor: next, is_end, events, .. } = page;
            drop((events, large));
            cursor = next;
            is_new &= is_empty;
            if has_moved && !is_new {
                self.save(partition.id.0, &cursor).await?;
            }
            if is_end && !is_closed {
                return Err(Interruption::Rediscover);
            }
            // Only Postrider's server, which sets `is_end`, accepts an ended partition's cursor in
            // its successors. The specification does not promise that.
            if is_end || (is_closed && is_empty && !has_moved) {
                return Ok(if is_end && !is_new { cursor } else { FIRST.to_owned() });
            }
            if is_empty {
                round.run_until_cancelled(sleep_until(began + idle)).await;
            }
            idle = if is_empty { IDLE_POLL.min(2 * idle) } else { FIRST_WAIT };
        }
    }

    /// Saves a cursor. Only `stop` ends the retries, not a change of the feed's partitions: without
    /// the cursor, the handler would get the page again.
    async fn save(&self, partition: u16, cursor: &str) -> ReadResult<()> {
        let action = "saving the cursor";
        match &self.cursors {
            Some(store) => self.retry(action, &self.stop, || store.save(partition, cursor)).await,
            None => self.retry(action, &self.stop, || self.connection.acknowledge(cursor)).await,
        }
    }
}
