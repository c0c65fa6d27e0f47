//! Waits for a future on a thread that may block.
//!
//! Invariant: the wait needs no Tokio runtime. A runtime can shut down while one of its blocking
//! threads still waits, and using its timers would then panic.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks until the future is ready, or returns `None` after `limit`.
pub(crate) fn wait_for<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    let until = Instant::now() + limit;
    let waker = Waker::from(Arc::new(ThreadWaker(thread::current())));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(what) = future.as_mut().poll(&mut context) {
            return Some(what);
        }
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return None;
        }
        thread::park_timeout(left);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;
    use tokio::sync::oneshot;

    const LONG: Duration = Duration::from_secs(20);

    #[test]
    fn it_returns_the_result_and_waits_no_longer_than_it_may() {
        let (sender, future) = oneshot::channel();
        let thread = thread::spawn(move || wait_for(LONG, future));
        sender.send(7).expect("somebody waits");
        assert_eq!(thread.join().expect("no panic"), Some(Ok(7)));
        let (_sender, future) = oneshot::channel::<()>();
        assert_eq!(wait_for(Duration::from_millis(1), future), None);
    }

    #[test]
    fn a_runtime_that_ends_meanwhile_is_not_missed() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build();
        let runtime = runtime.expect("a runtime");
        let (begun, begins) = mpsc::channel();
        let (done, ends) = mpsc::channel();
        let (sender, future) = oneshot::channel();
        runtime.spawn_blocking(move || {
            begun.send(()).expect("somebody waits");
            done.send(wait_for(LONG, future))
        });
        begins.recv_timeout(LONG).expect("it began");
        runtime.shutdown_background();
        sender.send(7).expect("somebody waits");
        assert_eq!(ends.recv_timeout(LONG), Ok(Some(Ok(7))));
    }
}
