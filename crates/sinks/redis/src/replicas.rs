//! Decides how many replicas must have an event, so that a failover loses none.
//!
//! A primary that loses a replica cannot tell whether the replica has failed or was promoted. After
//! a promotion, the old primary goes on taking writes for some seconds, and then discards them.
//!
//! Invariant: an event is confirmed only when every replica that kept up within [`GRACE`] has it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_transport::Liveness;
use redis::aio::MultiplexedConnection;
use tokio::time::{Instant, sleep};

use crate::codes;
use crate::error::is_forbidden;
use crate::inspect::{Role, RoleCommand};

/// How long events wait for a missing replica, in case it was promoted. Sentinels name the new
/// primary within about four seconds.
const GRACE: Duration = Duration::from_secs(10);
/// A replica that lacks what was written this long ago counts as missing. Replicas report their
/// offset every second.
const MAX_LAG: Duration = Duration::from_secs(3);
/// How often a primary is asked for its replicas.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// How often a login that may not use `WAIT` tries again. The server logs each refusal.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// The state of the replicas of the server at one address. It outlives connections, and clones
/// share it.
#[derive(Clone, Default)]
pub(crate) struct Replicas(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    required: u32,
    /// Since when fewer than `required` replicas keep up.
    missing_since: Option<Instant>,
    /// When the server last refused `WAIT`.
    refused_at: Option<Instant>,
    /// The replication offset that a replica must have reached to count as keeping up.
    least_offset: u64,
    /// The offset that becomes `least_offset` after `MAX_LAG`, and when the primary had it.
    next_offset: Option<(u64, Instant)>,
    /// Whether a replica has not answered a `WAIT` since the last update.
    was_silent: bool,
}

impl Replicas {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count_required(&self) -> u32 {
        self.lock().required
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.lock().missing_since.is_some()
    }

    /// Counts the replicas that keep up with the primary.
    fn count_current(&self, role: &Role, now: Instant) -> u32 {
        let mut state = self.lock();
        if let Some((offset, _)) = state.next_offset.take_if(|(_, at)| now >= *at + MAX_LAG) {
            state.least_offset = offset;
        }
        // The offset of a restarted primary begins at zero again.
        if std::mem::take(&mut state.was_silent) || role.offset < state.least_offset {
            state.least_offset = role.offset;
            state.next_offset = None;
        }
        state.next_offset.get_or_insert((role.offset, now));
        let current = role.replicas.iter().filter(|offset| **offset >= state.least_offset);
        u32::try_from(current.count()).unwrap_or(u32::MAX)
    }

    /// Records that a replica did not answer `WAIT`. The next update then counts only the replicas
    /// that have everything, so that a replica that hangs counts as missing at once. Otherwise each
    /// retry would append its events again, and fail at the same `WAIT`.
    pub(crate) fn record_silence(&self) {
        self.lock().was_silent = true;
    }

    /// Records how many replicas keep up.
    ///
    /// # Errors
    /// Transient, while a replica is missing that may have been promoted.
    fn record(&self, online: u32, now: Instant) -> Result<()> {
        let mut state = self.lock();
        if online < state.required && now < *state.missing_since.get_or_insert(now) + GRACE {
            let text = format!(
                "only {online} of {} replicas keep up; events wait up to {} s, in case a \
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

    /// Counts the replicas in `role` and [records](Self::record) their number. If the login may not
    /// use `WAIT`, no replica is required.
    pub(crate) async fn update(
        &self,
        connection: &mut MultiplexedConnection,
        role: &Role,
    ) -> Result<()> {
        if role.is_replica {
            self.forget();
            return Ok(());
        }
        let online = self.count_current(role, Instant::now());
        if online > 0 && self.count_required() == 0 {
            if self.lock().refused_at.is_some_and(|at| at.elapsed() < ASK_AGAIN_AFTER) {
                return Ok(());
            }
            let answer = redis::cmd("WAIT").arg(0).arg(1).exec_async(connection).await;
            if answer.is_err_and(|error| is_forbidden(&error) || error.code() == Some("ERR")) {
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

    /// Asks the primary every `POLL_EVERY` how many replicas keep up, also while no events are
    /// sent.
    pub(crate) async fn watch(
        self,
        mut connection: MultiplexedConnection,
        command: RoleCommand,
        liveness: Arc<Liveness>,
    ) {
        while liveness.is_up() {
            sleep(POLL_EVERY).await;
            // Errors are dropped: a busy server refuses only for a while, and the next `publish`
            // call reports a missing replica.
            if let Some(role) = command.ask(&mut connection).await {
                let _ = self.update(&mut connection, &role).await;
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
