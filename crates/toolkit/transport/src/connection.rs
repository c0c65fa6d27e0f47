//! Shares one connection among many calls, and opens it again when it is lost.
//!
//! Invariant: one caller connects at a time. All callers who waited for a failed attempt get its
//! error, so a dead server costs them one timeout together.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use postrider_core::{Error, Result};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Holds a sink's current connection of type `C`.
pub struct SharedConnection<C> {
    broker: &'static str,
    is_up: fn(&C) -> bool,
    state: Mutex<State<C>>,
    is_closed: AtomicBool,
}

struct State<C> {
    current: Option<Arc<C>>,
    /// When and why the last attempt to connect failed, if it did.
    failure: Option<(Instant, Error)>,
}

impl<C> SharedConnection<C> {
    /// Starts without a connection. `broker` is the broker's name in errors. `is_up` returns
    /// whether a connection can still be used to publish events.
    pub fn new(broker: &'static str, is_up: fn(&C) -> bool) -> Self {
        let state = Mutex::new(State { current: None, failure: None });
        Self { broker, is_up, state, is_closed: AtomicBool::new(false) }
    }

    /// Returns the connection if it is up, or else a new one from `open`.
    ///
    /// # Errors
    /// The error of `open`, or of the attempt that this call waited for. `Transient` after `close`.
    /// # Cancellation
    /// The attempt is dropped, and the next caller starts its own.
    pub async fn get<F>(&self, open: impl FnOnce() -> F) -> Result<Arc<C>>
    where
        F: Future<Output = Result<C>>,
    {
        self.get_if(|_| true, open).await
    }

    /// Like [`get`](Self::get), but also replaces a connection that `is_suitable` refuses. If
    /// connecting fails, other callers keep using the old connection.
    ///
    /// # Errors
    /// The same as [`get`](Self::get).
    pub async fn get_if<F: Future<Output = Result<C>>>(
        &self,
        is_suitable: fn(&C) -> bool,
        open: impl FnOnce() -> F,
    ) -> Result<Arc<C>> {
        let requested_at = Instant::now();
        let mut state = self.state.lock().await;
        if self.is_closed.load(Ordering::Acquire) {
            return Err(Error::transient(format!("the {} sink is closed", self.broker)));
        }
        match (&state.current, &state.failure) {
            (Some(one), _) if (self.is_up)(one) && is_suitable(one) => return Ok(Arc::clone(one)),
            (_, Some((at, error))) if *at >= requested_at => return Err(error.clone()),
            _ => {}
        }
        // The future is boxed because it is large. Otherwise it would enlarge the future of every
        // call, although few calls connect.
        let opened = Box::pin(open()).await.map(Arc::new);
        *state = match &opened {
            Ok(new) => State { current: Some(Arc::clone(new)), failure: None },
            Err(error) => State {
                current: state.current.take().filter(|old| (self.is_up)(old)),
                failure: Some((Instant::now(), error.clone())),
            },
        };
        opened
    }

    /// Refuses all later calls, and returns the last connection for the caller to end.
    pub async fn close(&self) -> Option<Arc<C>> {
        self.is_closed.store(true, Ordering::Release);
        self.state.lock().await.current.take()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn shared() -> SharedConnection<AtomicBool> {
        SharedConnection::new("test", |is_up| is_up.load(Ordering::Relaxed))
    }

    async fn succeed() -> Result<AtomicBool> {
        Ok(AtomicBool::new(true))
    }

    async fn fail() -> Result<AtomicBool> {
        tokio::task::yield_now().await;
        Err(Error::transient("connect").with_source("refused"))
    }

    #[tokio::test]
    async fn waiting_callers_share_a_failure_and_later_ones_try_again() {
        let shared = shared();
        let (first, second) = tokio::join!(shared.get(fail), shared.get(succeed));
        for result in [first, second] {
            assert_eq!(result.unwrap_err().chain(), "connect: refused");
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
        shared.get(succeed).await.unwrap();
    }

    #[tokio::test]
    async fn a_connection_is_kept_while_it_is_up_and_no_longer() {
        let shared = shared();
        let first = shared.get(succeed).await.unwrap();
        shared.get_if(|_| false, fail).await.unwrap_err();
        assert!(Arc::ptr_eq(&first, &shared.get(succeed).await.unwrap()));
        first.store(false, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(1)).await;
        shared.get(fail).await.unwrap_err();
        assert_eq!(Arc::strong_count(&first), 1);
    }

    #[tokio::test]
    async fn nothing_is_opened_after_close() {
        let shared = shared();
        shared.get(succeed).await.unwrap();
        assert!(shared.close().await.is_some());
        assert_eq!(shared.get(succeed).await.unwrap_err().chain(), "the test sink is closed");
    }
}
