//! Decides how many replicas must have an event, so that a failover loses none.
//!
//! A primary that loses a replica cannot tell whether that one has failed or was promoted. If it
//! was promoted, the primary goes on taking writes for some seconds, and then discards them.
//! Invariant: an event is confirmed only by every replica that was online within [`GRACE`].

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_transport::Liveness;
use redis::aio::MultiplexedConnection;
use tokio::time::{Instant, sleep};

use crate::codes;
use crate::inspect::RoleCommand;

/// For how long a replica that is gone may have been promoted. Sentinels name the new primary
/// within about four seconds.
const GRACE: Duration = Duration::from_secs(10);
/// How often a primary is asked for its replicas.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// How often a login that may not use `WAIT` tries again. The server logs each refusal.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// The replicas of the server at one address. It outlives connections, and clones share it.
#[derive(Clone, Default)]
pub(crate) struct Replicas(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    required: u32,
    /// Since when fewer are online.
    missing_since: Option<Instant>,
    /// When the server last refused `WAIT`.
    refused_at: Option<Instant>,
}

impl Replicas {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count_required(&self) -> u32 {
        self.lock().required
    }

    /// Records how many replicas are online.
    ///
    /// # Errors
    /// Transient, while one is missing that may have been promoted.
    fn record(&self, online: u32, now: Instant) -> Result<()> {
        let mut state = self.lock();
        if online < state.required && now < *state.missing_since.get_or_insert(now) + GRACE {
            let text = format!(
                "only {online} of {} replicas are online; events wait up to {} s, in case a \
                 replica has become the primary",
                state.required,
                GRACE.as_secs()
            );
            return Err(Error::transient(text).with_code(codes::REDIS_REPLICAS));
        }
        state.required = online;
        state.missing_since = None;
        Ok(())
    }

    /// Like [`Self::record`], but requires no replica of a login that may not wait for them.
    pub(crate) async fn update(
        &self,
        connection: &mut MultiplexedConnection,
        online: u32,
    ) -> Result<()> {
        if online > 0 && self.count_required() == 0 {
            if self.lock().refused_at.is_some_and(|at| at.elapsed() < ASK_AGAIN_AFTER) {
                return Ok(());
            }
            let answer = redis::cmd("WAIT").arg(0).arg(1).exec_async(connection).await;
            if answer.is_err_and(|error| error.code().is_some()) {
                self.lock().refused_at = Some(Instant::now());
                return Ok(());
            }
        }
        self.record(online, Instant::now())
    }

    /// Requires no replica until the next update has asked whether `WAIT` is permitted.
    pub(crate) fn forget(&self) {
        *self.lock() = State::default();
    }

    /// Keeps the count current, and retires the connection when a replica is missing.
    pub(crate) async fn watch(
        self,
        mut connection: MultiplexedConnection,
        command: RoleCommand,
        link: Arc<Liveness>,
    ) {
        while link.is_up() {
            sleep(POLL_EVERY).await;
            let Some(role) = command.ask(&mut connection).await else { return };
            if self.update(&mut connection, role.replicas).await.is_err() {
                link.retire();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_replica_counts_at_once_and_a_missing_one_for_a_while() {
        let replicas = Replicas::default();
        let start = Instant::now();
        let record = |online, seconds| {
            let result = replicas.record(online, start + Duration::from_secs(seconds));
            (result.is_ok(), replicas.count_required())
        };
        assert_eq!(record(2, 0), (true, 2));
        assert_eq!(record(1, 60), (false, 2));
        assert_eq!(record(2, 65), (true, 2));
        assert_eq!(record(1, 70), (false, 2), "each absence has its own time");
        assert_eq!(record(0, 79), (false, 2));
        assert_eq!(record(1, 80), (true, 1));
    }
}
