//! Leaves one connection of a pool to the application. Handlers that held every connection would
//! wait in vain as soon as they read through the pool.
//!
//! Invariant: calls get their turns in the order in which they came.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::task::{Poll, Waker};

/// A pool's address, and a number that rises with each call.
type Ticket = (usize, u64);

struct Call {
    limit: usize,
    waker: Option<Waker>,
}

/// The calls that have a turn or wait for one. Each borrows its pool, so no address is reused.
static CALLS: Mutex<BTreeMap<Ticket, Call>> = Mutex::new(BTreeMap::new());
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Set while a handler is polled. A call from within it would wait for that handler's turn.
    pub(super) static IS_IN_HANDLER: Cell<bool> = const { Cell::new(false) };
}

/// Dropping it ends the turn, or the wait for it.
pub(super) struct Turn(Ticket);

impl Turn {
    pub(super) async fn take(pool: usize, size: usize) -> Option<Self> {
        if IS_IN_HANDLER.get() {
            return None;
        }
        let limit = size.saturating_sub(1).max(1);
        let mut turn = None;
        poll_fn(|context| {
            let mut calls = CALLS.lock().unwrap_or_else(PoisonError::into_inner);
            let draw = || Self((pool, NEXT_NUMBER.fetch_add(1, Ordering::Relaxed)));
            let ticket = turn.get_or_insert_with(draw).0;
            let must_wait = calls.range((pool, 0)..ticket).nth(limit - 1).is_some();
            calls.insert(ticket, Call { limit, waker: must_wait.then(|| context.waker().clone()) });
            if must_wait { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        turn
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut calls = CALLS.lock().unwrap_or_else(PoisonError::into_inner);
        let own = calls.remove(&self.0);
        let (pool, _) = self.0;
        let queue = calls.range_mut((pool, 0)..=(pool, u64::MAX)).map(|(_, call)| call).enumerate();
        let admitted = queue.take_while(|(place, call)| *place < call.limit);
        let wakers = Vec::from_iter(admitted.filter_map(|(_, call)| call.waker.take()));
        // A waker may own a task, whose own turn needs the lock when it is dropped.
        drop(calls);
        drop(own);
        wakers.into_iter().for_each(Waker::wake);
    }
}
