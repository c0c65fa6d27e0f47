//! The emulator's public handle, its listener and its timer task.
//!
//! Invariant: after the emulator is stopped or dropped, its port is free and none of its tasks
//! runs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::connection;
use crate::error::{Error, Result};
use crate::faults::Faults;
use crate::inspect::EntityView;
use crate::shared::Shared;

/// How many clients may be connected at once.
const CONNECTIONS_MAX: usize = 1_000;
/// How long connections have to close cleanly when the emulator stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The longest sleep of the task that runs the timers.
const SLEEP_MAX: Duration = Duration::from_secs(3_600);

/// A running emulator. Dropping it cuts all connections at once; [`Emulator::stop`] closes them
/// cleanly, with an AMQP close frame.
#[derive(Debug)]
pub struct Emulator {
    address: SocketAddr,
    shared: Arc<Shared>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl Emulator {
    /// Starts the emulator. Clients can connect when this returns.
    ///
    /// # Errors
    /// When the configuration is invalid, the address can't be bound, or the data file can't be
    /// used.
    pub async fn start(config: Config) -> Result<Self> {
        config.check()?;
        let listen = config.listen;
        let failed = |source| Error::Listen { address: listen, source };
        let listener = TcpListener::bind(listen).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        if !address.ip().is_loopback() {
            tracing::warn!(%address, "the emulator has no TLS, and other hosts can reach it");
        }
        Self::spawn_tasks(config, listener, address)
    }

    // Not async and not inlined, so that the tasks are compiled here and not in each caller.
    #[inline(never)]
    fn spawn_tasks(config: Config, listener: TcpListener, address: SocketAddr) -> Result<Self> {
        let shared = Arc::new(Shared::open(config)?);
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, Arc::clone(&shared), stop.clone()));
        tasks.spawn(run_timers(Arc::clone(&shared), stop.clone()));
        Ok(Self { address, shared, stop, tasks })
    }

    /// Returns the address that the emulator listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the connection string for clients.
    #[must_use]
    pub fn connection_string(&self) -> String {
        let config = &self.shared.config;
        format!(
            "Endpoint=sb://{};SharedAccessKeyName={};SharedAccessKey={};\
             UseDevelopmentEmulator=true",
            self.address, config.shared_access_key_name, config.shared_access_key
        )
    }

    /// Returns a view of an entity. The path is `orders` or `topic/Subscriptions/name`, optionally
    /// followed by `/$DeadLetterQueue`.
    #[must_use]
    pub fn entity(&self, path: &str) -> EntityView<'_> {
        EntityView { shared: &self.shared, path: path.to_owned() }
    }

    /// Returns the handle for injecting faults.
    #[must_use]
    pub fn faults(&self) -> Faults<'_> {
        self.shared.inject()
    }

    /// Returns the number of put-token requests so far.
    #[must_use]
    pub fn put_tokens(&self) -> u64 {
        self.shared.put_tokens.load(Ordering::Relaxed)
    }

    /// Returns the number of connections so far.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.shared.connections.load(Ordering::Relaxed)
    }

    /// Returns how many of the connections so far were WebSockets.
    #[must_use]
    pub fn websockets(&self) -> u64 {
        self.shared.websockets.load(Ordering::Relaxed)
    }

    /// Moves the emulator's clock forward, as if the time had passed: locks and duplicate detection
    /// windows end, messages expire, and scheduled messages appear. The clients' clocks do not
    /// move.
    pub fn advance(&self, by: Duration) {
        self.shared.broker.clock.advance(by);
        self.shared.broker.advance();
        self.shared.broker.wake();
    }

    /// Stops the emulator. Connections are closed with `amqp:connection:forced`, and cut after
    /// three seconds.
    pub async fn stop(mut self) {
        self.stop.cancel();
        let ended = async { while self.tasks.join_next().await.is_some() {} };
        // The tasks that are still running after the timeout are aborted.
        let _ = timeout(STOP_TIMEOUT, ended).await;
        self.tasks.shutdown().await;
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>, stop: CancellationToken) {
    let mut clients = JoinSet::new();
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(ended) = clients.join_next() => {
                if let Err(error) = ended {
                    tracing::error!(%error, "a connection's task failed");
                }
                continue;
            }
            () = stop.cancelled() => break,
        };
        let Ok((socket, _)) = accepted else {
            // The process has probably run out of file descriptors, so wait for some to be closed.
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        shared.connections.fetch_add(1, Ordering::Relaxed);
        let shared = Arc::clone(&shared);
        let stop = stop.clone();
        clients.spawn(async move {
            connection::serve(socket, shared, stop).await;
            drop(permit);
        });
    }
    drop(listener);
    while clients.join_next().await.is_some() {}
}

/// Runs the broker's timers when they are due.
async fn run_timers(shared: Arc<Shared>, stop: CancellationToken) {
    let mut changes = shared.broker.watch_changes();
    loop {
        // Mark changes as seen before running the timers, so that a change made meanwhile ends the
        // sleep below.
        changes.mark_unchanged();
        let next_ms = shared.broker.advance();
        let left_ms = next_ms.map(|at| at.saturating_sub(shared.broker.clock.now_ms()).max(1));
        let delay =
            left_ms.map_or(SLEEP_MAX, |ms| Duration::from_millis(ms.unsigned_abs()).min(SLEEP_MAX));
        tokio::select! {
            () = sleep_until(Instant::now() + delay) => {}
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = stop.cancelled() => return,
        }
    }
}
