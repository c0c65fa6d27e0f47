//! The threads that run the connections of all webhooks of the process.
//!
//! Invariant: no response is decoded on the caller's runtime. The HTTP library skips any number of
//! `100 Continue` responses and seldom yields, so a flood of them would delay other sinks and the
//! lease renewals.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use postrider_core::{Error, Result};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The most threads for webhook connections. This is enough for 16 sinks to have a thread each,
/// even during a reload, when old and new sinks exist together.
const MAX_THREADS: usize = 32;

/// The running threads. The references are weak, so a thread ends when its last sink is dropped.
static THREADS: Mutex<[Weak<IoThread>; MAX_THREADS]> =
    Mutex::new([const { Weak::new() }; MAX_THREADS]);

/// A runtime on a thread of its own. Dropping it ends the thread and closes its connections.
pub(crate) struct IoThread {
    runtime: Handle,
    _alive: oneshot::Sender<()>,
}

impl IoThread {
    /// Starts a new thread. If `MAX_THREADS` are running, returns the thread with the fewest sinks.
    pub(crate) fn acquire() -> Result<Arc<Self>> {
        let mut threads = THREADS.lock().unwrap_or_else(PoisonError::into_inner);
        let slot = threads.iter_mut().min_by_key(|slot| slot.strong_count());
        let slot = slot.expect("there is at least one slot");
        let thread = slot.upgrade().map_or_else(|| Self::start().map(Arc::new), Ok)?;
        *slot = Arc::downgrade(&thread);
        Ok(thread)
    }

    /// Starts the thread. Fails if the system gives no more threads or file descriptors.
    fn start() -> Result<Self> {
        let explain = |cause| Error::transient("start the webhook's thread").with_source(cause);
        let (alive, dropped) = oneshot::channel();
        let (runtime_sender, runtime_receiver) = oneshot::channel::<tokio::runtime::Runtime>();
        // Start the thread before the runtime exists. Otherwise a failed start would drop the
        // runtime in async code, which panics.
        let run =
            move || drop(runtime_receiver.blocking_recv().map(|runtime| runtime.block_on(dropped)));
        std::thread::Builder::new().name("webhook".to_owned()).spawn(run).map_err(explain)?;
        let runtime = Builder::new_current_thread().enable_all().build().map_err(explain)?;
        let thread = Self { runtime: runtime.handle().clone(), _alive: alive };
        runtime_sender.send(runtime).expect("the thread waits for its runtime");
        Ok(thread)
    }

    /// Starts a task on the thread. The task is cancelled when the thread ends.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[tokio::test]
    async fn many_sinks_share_a_few_threads_that_outlive_the_first_sinks() {
        let mut sinks: Vec<_> = (0..300).map(|_| IoThread::acquire().expect("a thread")).collect();
        sinks.drain(..100);
        let mut ids = HashSet::new();
        for thread in &sinks {
            let id = thread.runtime.spawn(async { std::thread::current().id() });
            ids.insert(id.await.expect("the thread runs"));
        }
        assert_eq!(ids.len(), MAX_THREADS);
        assert!(!ids.contains(&std::thread::current().id()));
    }
}
