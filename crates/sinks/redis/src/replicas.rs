//! Decides how many replicas must have an event, so that a failover loses none.
//!
//! A primary that loses a replica cannot tell whether the replica has failed or was promoted. After
//! a promotion, the old primary goes on taking writes for some seconds, and then discards them.
//!
//! Invariant: an event is confirmed only when every replica that kept up within `failover_timeout`
//! has it. The wait is shorter only where something other than time shows which server is primary.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::{Error, Result, lock};
use postrider_transport::Liveness;
use redis::aio::MultiplexedConnection;
use tokio::time::{Instant, sleep, sleep_until};

use crate::codes;
use crate::config::RedisConfig;
use crate::error::is_forbidden;
use crate::inspect::{Role, RoleCommand, has_sentinels};

/// How long events wait for a missing replica if Sentinels are asked afterwards. They name the new
/// primary within about four seconds.
const GRACE_WITH_SENTINELS: Duration = Duration::from_secs(10);
/// The same for a server that was just promoted, and for a cluster's node. A node that is cut off
/// stops taking writes by itself, by default after 15 seconds.
const GRACE_OF_KNOWN_PRIMARY: Duration = Duration::from_secs(20);
/// How long after a promotion the other replicas may still follow the old primary. Sentinel checks
/// the promoted replica once a second, and then moves the next one.
const NEXT_REPLICA_LEAVES_WITHIN: Duration = Duration::from_secs(3);
/// A replica that lacks what was written this long ago counts as missing. Replicas report their
/// offset every second.
const MAX_LAG: Duration = Duration::from_secs(3);
/// How often a primary is asked for its replicas.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// How often a login that may not use a command tries again. The server logs each refusal.
pub(crate) const ASK_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// The state of the replicas of the server at one address. It outlives connections, and clones
/// share it.
#[derive(Clone, Default)]
pub(crate) struct Replicas {
    state: Arc<Mutex<State>>,
    failover_timeout: Duration,
    /// Whether the sink asks Sentinels for the primary before it uses a connection.
    asks_sentinels: bool,
}

#[derive(Default)]
struct State {
    required: u32,
    is_cluster: bool,
    /// When the server may get its first event. It is `None` before the first connection.
    admitted_at: Option<Instant>,
    /// Whether to look for Sentinels again at `admitted_at`. At the end of a failover, they all
    /// leave the old primary, and connect to it again within a second.
    awaits_sentinels: bool,
    /// The replication id of the primary that last had all required replicas.
    primary_id: Option<String>,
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
    pub(crate) fn new(config: &RedisConfig) -> Self {
        Self {
            state: Arc::default(),
            failover_timeout: config.failover_timeout,
            asks_sentinels: config.sentinel_master.is_some(),
        }
    }

    pub(crate) fn count_required(&self) -> u32 {
        lock(&self.state).required
    }

    pub(crate) fn is_missing(&self) -> bool {
        lock(&self.state).missing_since.is_some()
    }

    /// Counts the replicas that keep up with the primary.
    fn count_current(&self, role: &Role, now: Instant) -> u32 {
        let mut state = lock(&self.state);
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
        lock(&self.state).was_silent = true;
    }

    /// Records how many replicas keep up.
    ///
    /// # Errors
    /// Transient, while a replica is missing that may have been promoted.
    fn record(&self, online: u32, role: &Role, now: Instant) -> Result<()> {
        let mut state = lock(&self.state);
        let is_promoted = role.former_id.is_some() && role.former_id == state.primary_id;
        let grace = if self.asks_sentinels {
            self.failover_timeout.min(GRACE_WITH_SENTINELS)
        } else if state.is_cluster || is_promoted {
            self.failover_timeout.min(GRACE_OF_KNOWN_PRIMARY)
        } else {
            self.failover_timeout
        };
        if online < state.required && now < *state.missing_since.get_or_insert(now) + grace {
            let text = format!(
                "only {online} of {} replicas keep up; events wait up to {} s, in case a \
                 replica has become the primary",
                state.required,
                grace.as_secs()
            );
            let remedy = "start the replica; a run with --once needs a longer --timeout than that";
            return Err(Error::transient(text)
                .with_remedy(remedy)
                .with_code(codes::REDIS_REPLICAS));
        }
        state.required = online;
        state.missing_since = None;
        if online > 0 {
            state.primary_id.clone_from(&role.id);
        }
        Ok(())
    }

    /// Decides whether a new connection may carry events.
    ///
    /// A sink that starts during a failover has not seen a replica leave. So if Sentinels watch the
    /// server and the sink does not ask them, it needs a replica, and waits to see if one leaves.
    ///
    /// # Errors
    /// As for [`record`](Self::record).
    pub(crate) async fn admit(
        &self,
        connection: &mut MultiplexedConnection,
        command: RoleCommand,
        role: Role,
        is_cluster: bool,
    ) -> Result<()> {
        lock(&self.state).is_cluster = is_cluster;
        self.update(connection, &role).await?;
        if self.asks_sentinels || is_cluster {
            return Ok(());
        }
        let is_first = lock(&self.state).admitted_at.is_none();
        let sentinels =
            if is_first && role.has_backlog { has_sentinels(connection).await } else { None };
        let may_be_replaced = sentinels.is_some_and(|found| found || role.replicas.is_empty())
            && self.can_wait(connection).await;
        let (admitted_at, awaits_sentinels) = {
            let mut state = lock(&self.state);
            if may_be_replaced && sentinels == Some(true) {
                state.required = state.required.max(1);
            } else {
                state.awaits_sentinels |= may_be_replaced;
            }
            let wait = if may_be_replaced { NEXT_REPLICA_LEAVES_WITHIN } else { Duration::ZERO };
            (*state.admitted_at.get_or_insert(Instant::now() + wait), state.awaits_sentinels)
        };
        if Instant::now() >= admitted_at && !awaits_sentinels {
            return Ok(());
        }
        sleep_until(admitted_at).await;
        if awaits_sentinels {
            let may_be_watched = has_sentinels(connection).await != Some(false);
            let mut state = lock(&self.state);
            state.required = state.required.max(may_be_watched.into());
            state.awaits_sentinels = false;
        }
        let role = command.ask(connection).await.unwrap_or(role);
        self.update(connection, &role).await
    }

    /// Returns whether the login may use `WAIT`.
    async fn can_wait(&self, connection: &mut MultiplexedConnection) -> bool {
        if lock(&self.state).refused_at.is_some_and(|at| at.elapsed() < ASK_AGAIN_AFTER) {
            return false;
        }
        let answer = redis::cmd("WAIT").arg(0).arg(1).exec_async(connection).await;
        let is_refused = answer.is_err_and(|it| is_forbidden(&it) || it.code() == Some("ERR"));
        lock(&self.state).refused_at = is_refused.then(Instant::now);
        !is_refused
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
        if online > 0 && self.count_required() == 0 && !self.can_wait(connection).await {
            return Ok(());
        }
        self.record(online, role, Instant::now())
    }

    /// Requires the replicas that keep up, now that the login is known to be allowed `WAIT`.
    pub(crate) fn start_waiting(&self, role: &Role) {
        let now = Instant::now();
        lock(&self.state).refused_at = None;
        // If a replica is missing, `is_missing` reports it.
        let _ = self.record(self.count_current(role, now), role, now);
    }

    /// Requires no replica until the next update has asked whether `WAIT` is permitted.
    pub(crate) fn forget(&self) {
        let mut state = lock(&self.state);
        let primary_id = state.primary_id.take();
        *state = State { is_cluster: state.is_cluster, primary_id, ..State::default() };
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
        let replicas = Replicas::new(&RedisConfig::new("redis://a").sentinel_master("main"));
        let start = Instant::now();
        let record = |online, seconds| {
            let result =
                replicas.record(online, &Role::default(), start + Duration::from_secs(seconds));
            (result.is_ok(), replicas.count_required())
        };
        assert_eq!(record(2, 0), (true, 2));
        assert_eq!(record(1, 60), (false, 2));
        assert_eq!(record(2, 65), (true, 2));
        assert_eq!(record(1, 70), (false, 2), "each absence has its own time");
        assert_eq!(record(0, 79), (false, 2));
        assert_eq!(record(1, 80), (true, 1));
    }

    #[test]
    fn without_sentinels_only_the_promoted_server_is_trusted_soon() {
        let old = Role { id: Some("old".into()), former_id: Some("0".into()), ..Role::default() };
        let new = Role { id: Some("new".into()), former_id: old.id.clone(), ..Role::default() };
        for (role, wait) in [(&old, 200), (&Role::default(), 200), (&new, 20)] {
            let replicas = Replicas::new(&RedisConfig::new("redis://a"));
            let start = Instant::now();
            replicas.record(1, &old, start).expect("none is missing");
            let is_trusted = [0, wait - 1, wait]
                .map(|after| replicas.record(0, role, start + Duration::from_secs(after)).is_ok());
            assert_eq!(is_trusted, [false, false, true]);
        }
    }
}
