//! Hands one consumer's events to the relay. They arrive in batches, called pages, which are cut to
//! the relay's limit.
//!
//! Invariant: the stream's task ends with the reader. A row is handed out only after a check that
//! its `[[source.table]]` rule sends no more than the rules that the last `init` or `reload`
//! stored. That check begins after the row was encoded.

use std::sync::Arc;
use std::time::Duration;
use std::vec;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use postrider_core::store::count_fitting;
use postrider_core::{
    Batch, BatchLimit, Entry, Error, Position, ReadOutcome, Reader, Recall, Result,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::session::output::Page;
use crate::shared::{Progress, SharedState};

/// How long the rest of a page of events may be handed out without reading again the
/// `[[source.table]]` rules that the last `init` or `reload` stored.
const CHECK_VALID_FOR: Duration = Duration::from_millis(10);

/// A page whose events are handed out from the front, without moving those that remain.
struct OpenPage {
    entries: vec::IntoIter<Entry>,
    position: Position,
    is_barrier: bool,
}

impl From<Page> for OpenPage {
    fn from(Page { batch, is_barrier }: Page) -> Self {
        Self { entries: batch.entries.into_iter(), position: batch.position, is_barrier }
    }
}

pub(crate) struct ChangesReader {
    shared: Arc<SharedState>,
    progress: Arc<Progress>,
    pages: mpsc::Receiver<Result<Page>>,
    /// The events that are not handed out yet: those that exceeded the relay's limit, or a page
    /// that waits for `check`.
    rest: Option<OpenPage>,
    /// The running check that the `[[source.table]]` rules of the last `init` or `reload` allow the
    /// events in `rest`. It outlives a cancelled call of `next`, because a relay cancels that call
    /// at each checkpoint.
    check: Option<BoxFuture<'static, Result<()>>>,
    /// When the `[[source.table]]` rules of the last `init` or `reload` were last found to allow
    /// the events in `rest`.
    checked_at: Option<Instant>,
    /// Held until the relay drops this reader. A call that changes the `[[source.table]]` rules
    /// waits for that, so it knows that no event made under the former rules is still to be sent.
    recall: Option<watch::Receiver<bool>>,
    is_at_barrier: bool,
    _task: JoinSet<()>,
}

impl ChangesReader {
    pub(crate) fn new(
        shared: Arc<SharedState>,
        progress: Arc<Progress>,
        pages: mpsc::Receiver<Result<Page>>,
        task: JoinSet<()>,
    ) -> Self {
        Self {
            shared,
            progress,
            pages,
            rest: None,
            check: None,
            checked_at: None,
            recall: None,
            is_at_barrier: false,
            _task: task,
        }
    }

    /// Returns the next page of events, or the remainder of the last page. It first checks that the
    /// `[[source.table]]` rules of the last `init` or `reload` allow these events. Cancel-safe.
    async fn take_allowed(&mut self) -> Result<OpenPage> {
        let ended = || {
            Err(Error::corrupt("the task that reads the write-ahead log has ended")
                .with_remedy("restart the relay"))
        };
        let guard = &self.progress.guard;
        if self.rest.is_none() {
            self.checked_at = None;
            tokio::select! {
                biased;
                () = guard.wait_for_recall() => {}
                page = self.pages.recv() => self.rest = Some(page.unwrap_or_else(ended)?.into()),
            }
        }
        let is_checked = self.checked_at.is_some_and(|at| at.elapsed() < CHECK_VALID_FOR);
        if !is_checked && self.rest.as_ref().is_some_and(|page| !page.entries.as_slice().is_empty())
        {
            let shared = Arc::clone(&self.shared);
            let check = async move { shared.sync_rules().await.map(drop) };
            let checked = self.check.get_or_insert_with(|| Box::pin(check)).await;
            self.check = None;
            match checked {
                // The next reader starts at the checkpoint, and reports the error.
                Err(error) if !error.is_retryable() => _ = guard.recall.send_replace(true),
                other => other?,
            }
            self.checked_at = Some(Instant::now());
        }
        match self.rest.take() {
            Some(page) if !guard.is_recalled() => Ok(page),
            _ => Err(Error::fenced(
                "a table's entry has changed; reading restarts at the checkpoint",
            )),
        }
    }
}

#[async_trait]
impl Reader for ChangesReader {
    async fn next(&mut self, limit: BatchLimit) -> Result<ReadOutcome> {
        let mut page = self.take_allowed().await?;
        let all = page.entries.as_slice();
        let allowed = &all[..all.len().min(limit.records)];
        let count = count_fitting(allowed, limit.bytes, Entry::cost_bytes).max(1);
        self.is_at_barrier = page.is_barrier && count >= all.len();
        if count >= all.len() {
            let entries = page.entries.collect();
            return Ok(ReadOutcome::Batch(Batch { entries, position: page.position }));
        }
        let position = all[count - 1].position().clone();
        let entries = page.entries.by_ref().take(count).collect();
        self.rest = Some(page);
        Ok(ReadOutcome::Batch(Batch { entries, position }))
    }

    /// Does nothing, because the stream's task learns of each checkpoint when it is written.
    fn confirmed(&mut self, _position: &Position) {}

    fn is_at_barrier(&self) -> bool {
        self.is_at_barrier
    }

    fn watch_recall(&mut self) -> Recall {
        let progress = Arc::clone(&self.progress);
        self.recall = Some(progress.guard.recall.subscribe());
        Box::pin(async move { progress.guard.wait_for_recall().await })
    }
}
