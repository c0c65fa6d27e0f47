//! The connections to one receiver, and the requests that wait for a connection.
//!
//! Invariant: a connection is opened only if more requests wait than connections are being opened.
//! So there are never more connections than the peak of concurrent requests. The pool of
//! `hyper-util` opens one for each request that has to wait, which under load is dozens during one
//! handshake.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

use crate::connect::{Connector, Sender};
use crate::error::Failure;
use crate::io_thread::IoThread;

/// An unused connection is closed after this time, as is usual among HTTP clients.
const MAX_IDLE: Duration = Duration::from_secs(90);
/// How long to wait until a connection can take the next request. A receiver may answer early and
/// never read the rest of a request; a new connection then costs less than a longer wait.
const READY_WAIT: Duration = Duration::from_millis(250);

/// A connection that one request may use.
pub(crate) struct Connection {
    pub(crate) sender: Sender,
    /// Whether the connection was used before. The receiver may close such a connection at any
    /// time, so a request that could not be sent on it is repeated.
    pub(crate) is_reused: bool,
}

pub(crate) struct Pool {
    connector: Connector,
    state: Mutex<State>,
    expiry: Once,
}

#[derive(Default)]
struct State {
    /// The idle connections with the time of their last use, oldest first. An HTTP/2 connection is
    /// shared, so it stays here while it is in use.
    idle: Vec<(Sender, Instant)>,
    /// The requests that wait for a connection, with their time of arrival, oldest first.
    waiting: VecDeque<(oneshot::Sender<Result<Connection, Failure>>, Instant)>,
    opening: usize,
}

impl Pool {
    pub(crate) fn new(connector: Connector) -> Arc<Self> {
        Arc::new(Self { connector, state: Mutex::default(), expiry: Once::new() })
    }

    /// Returns an idle connection, or waits for the next connection that is opened or released.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        thread: &IoThread,
    ) -> Result<Connection, Failure> {
        let granted = {
            let mut state = self.lock();
            if let Some(sender) = state.take_idle() {
                return Ok(Connection { sender, is_reused: true });
            }
            let (grant, granted) = oneshot::channel();
            state.waiting.push_back((grant, Instant::now()));
            if state.is_short_of_attempts() {
                state.opening += 1;
                thread.spawn(Arc::clone(self).open());
            }
            granted
        };
        self.expiry.call_once(|| thread.spawn(close_unused(Arc::downgrade(self))));
        granted.await.expect("a waiting request is answered before it is removed")
    }

    /// Takes a connection back, after the body of its answer was read or dropped.
    pub(crate) async fn release(&self, connection: Connection) {
        let Sender::Http1(mut sender) = connection.sender else { return };
        // The response can arrive here before the connection's task is ready for another request.
        if sender.is_ready() || matches!(timeout(READY_WAIT, sender.ready()).await, Ok(Ok(()))) {
            self.lock().offer(Connection { sender: Sender::Http1(sender), is_reused: true });
        }
    }

    async fn open(self: Arc<Self>) {
        loop {
            let started_at = Instant::now();
            let opened = self.connector.connect().await;
            let mut state = self.lock();
            state.opening -= 1;
            let failure = match opened {
                Ok(sender) => return state.offer(Connection { sender, is_reused: false }),
                Err(failure) => failure,
            };
            if !state.is_short_of_attempts() {
                return;
            }
            if let Some((grant, _)) = state.waiting.pop_front_if(|(_, since)| *since <= started_at)
            {
                return drop(grant.send(Err(failure)));
            }
            // The oldest waiting request arrived after this failed attempt to connect had begun.
            // Connect again instead of giving it this failure.
            state.opening += 1;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn take_idle(&mut self) -> Option<Sender> {
        loop {
            match self.idle.pop()?.0 {
                Sender::Http1(sender) if sender.is_ready() => return Some(Sender::Http1(sender)),
                Sender::Http2(sender) if sender.is_ready() => {
                    self.idle.push((Sender::Http2(sender.clone()), Instant::now()));
                    return Some(Sender::Http2(sender));
                }
                Sender::Http1(_) | Sender::Http2(_) => {}
            }
        }
    }

    fn is_short_of_attempts(&mut self) -> bool {
        self.waiting.retain(|(grant, _)| !grant.is_closed());
        self.opening < self.waiting.len()
    }

    /// Gives a connection to the oldest waiting request, or with HTTP/2 to all of them.
    fn offer(&mut self, mut connection: Connection) {
        if let Sender::Http2(shared) = &connection.sender {
            for (grant, _) in self.waiting.drain(..) {
                let sender = Sender::Http2(shared.clone());
                drop(grant.send(Ok(Connection { sender, is_reused: false })));
            }
            if matches!(self.idle.last(), Some((Sender::Http2(other), _)) if other.is_ready()) {
                return;
            }
        }
        while let Some((grant, _)) = self.waiting.pop_front() {
            let Err(Ok(unwanted)) = grant.send(Ok(connection)) else { return };
            connection = unwanted;
        }
        self.idle.push((connection.sender, Instant::now()));
    }
}

async fn close_unused(pool: Weak<Pool>) {
    let close = |pool: Arc<Pool>| {
        let mut state = pool.lock();
        state.idle.retain(|(_, used)| used.elapsed() < MAX_IDLE);
        state.idle.first().map_or_else(Instant::now, |(_, used)| *used) + MAX_IDLE
    };
    while let Some(next) = pool.upgrade().map(close) {
        sleep_until(next).await;
    }
}
