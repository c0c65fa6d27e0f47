//! The thread that runs the connections of one sink.
//!
//! What lives here: its start, its end, and moving connections onto it. What does not: requests.
//! Invariant: no answer is decoded on the caller's runtime. The HTTP library skips `100 Continue`
//! without a limit and seldom yields, so a flood of them would delay other sinks and the leases.

use std::future::poll_fn;
use std::pin::pin;

use postrider_core::{Error, Result};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A runtime on a thread of its own. Dropping it ends the thread and closes its connections.
pub(crate) struct IoThread {
    runtime: Handle,
    _alive: oneshot::Sender<()>,
}

impl IoThread {
    /// Starts the thread. Fails if the system gives no more threads or files.
    pub(crate) fn start() -> Result<Self> {
        let explain = |cause| Error::transient("start the webhook's thread").with_source(cause);
        let (alive, dropped) = oneshot::channel();
        let (hand_over, handed) = oneshot::channel::<tokio::runtime::Runtime>();
        // The thread comes first: if it failed to start, it would drop the runtime in async code.
        let run = move || drop(handed.blocking_recv().map(|runtime| runtime.block_on(dropped)));
        std::thread::Builder::new().name("webhook".to_owned()).spawn(run).map_err(explain)?;
        let runtime = Builder::new_current_thread().enable_all().build().map_err(explain)?;
        let thread = Self { runtime: runtime.handle().clone(), _alive: alive };
        hand_over.send(runtime).expect("the thread waits for its runtime");
        Ok(thread)
    }

    /// Awaits a future in the caller's task. The sockets and tasks that it makes go to the thread.
    pub(crate) async fn enter<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|context| {
            let _entered = self.runtime.enter();
            future.as_mut().poll(context)
        })
        .await
    }
}
