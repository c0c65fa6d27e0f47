//! What the relays of one process share: a thread for leases, and a memory budget.
//!
//! Invariant: no relay waits for another relay. Each relay renews its leases in its own task. Its
//! part of the budget depends on the budgets of the other relays, not on how much memory they use.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use postrider_core::{Error, Result};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// A pipeline's budget is never scaled below this, because the pipeline could not read at all.
const MIN_SCALED_BYTES: usize = 1024;
/// A larger budget counts as this size (1 TiB), so that the sum of all budgets cannot overflow.
const MAX_CLAIM_BYTES: u64 = 1 << 40;

type Task = BoxFuture<'static, ()>;

/// A thread that renews leases and a memory budget, for several relays in one process. Give each
/// relay a clone in its options.
#[derive(Debug, Clone)]
pub struct Shared(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    budget_bytes: u64,
    /// The sum of the budgets of all running pipelines.
    claimed_bytes: AtomicU64,
    /// Sends tasks to the lease thread. The thread starts with its first task, and ends after the
    /// last clone of [`Shared`] is dropped.
    thread: Mutex<Option<mpsc::UnboundedSender<Task>>>,
}

impl Shared {
    /// Creates a shared budget of `budget_bytes`. While the budgets of all running sinks add up to
    /// more than that, each sink's budget is scaled down by the same factor.
    ///
    /// A sink whose budget shrinks keeps the events that it has read. Pages that are read ahead and
    /// events over 1 MiB need memory in addition to the budget, as they do for a single sink.
    pub fn new(budget_bytes: usize) -> Self {
        Self(Arc::new(Inner {
            budget_bytes: budget_bytes as u64,
            claimed_bytes: AtomicU64::new(0),
            thread: Mutex::default(),
        }))
    }

    /// Runs `task` on the shared thread. The returned channel closes when the task has ended.
    pub(crate) fn spawn(&self, task: Task) -> Result<oneshot::Receiver<()>> {
        let mut thread = self.0.thread.lock().unwrap_or_else(PoisonError::into_inner);
        let sender = match thread.take().filter(|sender| !sender.is_closed()) {
            Some(sender) => sender,
            None => {
                let (sender, tasks) = mpsc::unbounded_channel();
                start_lease_thread(Box::pin(run_tasks(tasks)))?;
                sender
            }
        };
        let (done, ended) = oneshot::channel();
        // Sending fails only if the thread has failed, and the thread has then logged why.
        let _ = thread.insert(sender).send(Box::pin(task.map(|()| drop(done))));
        Ok(ended)
    }
}

async fn run_tasks(mut tasks: mpsc::UnboundedReceiver<Task>) {
    let mut running = JoinSet::new();
    while let Some(task) = tasks.recv().await {
        while running.try_join_next().is_some() {}
        running.spawn(task);
    }
    while running.join_next().await.is_some() {}
}

/// Runs `task` on a new thread. The returned channel closes when the thread ends.
pub(crate) fn start_lease_thread(task: Task) -> Result<oneshot::Receiver<()>> {
    let (done, ended) = oneshot::channel();
    let run = move || {
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(task),
            // Without renewals, every worker stops by itself when its trust window ends.
            Err(error) => tracing::error!(
                event = "lease_runtime_failed",
                %error, "cannot start the runtime that renews leases; restart the relay"
            ),
        }
        drop(done);
    };
    std::thread::Builder::new().name("postrider-leases".into()).spawn(run).map_err(|error| {
        Error::transient("cannot start the thread that renews leases").with_source(error)
    })?;
    Ok(ended)
}

/// The memory budget of one pipeline. It counts towards the shared budget until it is dropped.
pub(crate) struct Budget {
    bytes: usize,
    claim: Option<(Shared, u64)>,
}

impl Budget {
    pub(crate) fn claim(bytes: usize, shared: Option<Shared>) -> Self {
        let own = MAX_CLAIM_BYTES.min(bytes as u64);
        if let Some(Shared(shared)) = &shared {
            shared.claimed_bytes.fetch_add(own, Ordering::Relaxed);
        }
        Self { bytes, claim: shared.map(|shared| (shared, own)) }
    }

    /// Returns how many bytes the pipeline may hold now.
    pub(crate) fn bytes(&self) -> usize {
        let Some((Shared(shared), own)) = &self.claim else { return self.bytes };
        let claimed = shared.claimed_bytes.load(Ordering::Relaxed);
        if claimed <= shared.budget_bytes {
            return self.bytes;
        }
        let scaled = u128::from(*own) * u128::from(shared.budget_bytes) / u128::from(claimed);
        usize::try_from(scaled).unwrap_or(self.bytes).max(MIN_SCALED_BYTES)
    }
}

impl Drop for Budget {
    fn drop(&mut self) {
        if let Some((Shared(shared), own)) = &self.claim {
            shared.claimed_bytes.fetch_sub(*own, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_shrink_and_grow_as_others_come_and_go() {
        let shared = Some(Shared::new(60_000));
        let first = Budget::claim(40_000, shared.clone());
        assert_eq!(first.bytes(), 40_000);
        let second = Budget::claim(80_000, shared);
        assert_eq!((first.bytes(), second.bytes()), (20_000, 40_000));
        drop(first);
        assert_eq!(second.bytes(), 60_000);
    }
}
