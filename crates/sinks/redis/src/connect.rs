//! One connection to a server: opening it, waiting for its answers, and noticing that it is gone.
//!
//! Invariant: no new event is sent on a connection that is not up; the next call opens another.
//! Dropping a connection discards the commands that it has not sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_settings::units::to_millis;
use postrider_transport::{CutOnDrop, Filter, FilterHandle, Liveness};
use redis::aio::MultiplexedConnection;
use redis::cluster::NodeAddress;
use redis::{AsyncConnectionConfig, PushInfo, PushKind, RedisConnectionInfo, RedisResult};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::append::AppendScript;
use crate::codes;
use crate::error::{
    connect_error, error_needs_reconnect, is_forbidden, is_too_large, redis_error, sentinel_error,
};
use crate::inspect::{self, RoleCommand};
use crate::login::Login;
use crate::replicas::Replicas;
use crate::replies::ReplyScanner;
use crate::seen::Keyspace;
use crate::verdict::Inspections;

/// The most calls of the script in flight. The client library's queue is as long, so a call never
/// spends its timeout waiting for room in that queue.
pub(crate) const MAX_CALLS_IN_FLIGHT: usize = 256;
/// The slowest supported network speed to the server, in bytes per second.
const SLOWEST_BYTES_PER_S: u64 = 256 << 10;

/// A connection to one server.
pub(crate) struct Connection {
    _cutter: CutOnDrop,
    /// The task that writes commands and reads replies, and the tasks added by `attach`.
    tasks: JoinSet<()>,
    pub(crate) address: NodeAddress,
    pub(crate) keyspace: Keyspace,
    filter: FilterHandle,
    handle: MultiplexedConnection,
    pub(crate) liveness: Arc<Liveness>,
    /// Bytes of the calls that were not answered yet.
    bytes_in_flight: AtomicU64,
    /// The server's `proto-max-bulk-len` in bytes, or 0 if the server does not report it.
    max_bulk_bytes: AtomicUsize,
    pub(crate) replicas: Replicas,
    pub(crate) inspections: Mutex<Inspections>,
}

impl Connection {
    /// Connects and logs in.
    pub(crate) async fn connect(
        login: &Login,
        address: &NodeAddress,
        settings: &RedisConnectionInfo,
    ) -> Result<Self> {
        let liveness = Arc::new(Liveness::default());
        let on_push = Arc::clone(&liveness);
        let config = AsyncConnectionConfig::new()
            // The callers have their own timeouts.
            .set_response_timeout(None)
            .set_pipeline_buffer_size(MAX_CALLS_IN_FLIGHT)
            .set_push_sender(move |push: PushInfo| {
                if push.kind == PushKind::Disconnection {
                    on_push.mark_down();
                }
                Ok::<(), redis::aio::SendError>(())
            });
        let (stream, cutter) = login.open_stream(address).await?;
        let (stream, filter) = Filter::new(stream, ReplyScanner::default());
        let (handle, drive) = MultiplexedConnection::new_with_config(settings, stream, config)
            .await
            .map_err(|error| filter.explain(connect_error(error)))?;
        filter.finish_login();
        let mut tasks = JoinSet::new();
        tasks.spawn(drive);
        Ok(Self {
            _cutter: cutter,
            tasks,
            address: address.clone(),
            keyspace: Keyspace::Whole,
            filter,
            handle,
            liveness,
            bytes_in_flight: AtomicU64::new(0),
            max_bulk_bytes: AtomicUsize::new(0),
            replicas: Replicas::default(),
            inspections: Mutex::default(),
        })
    }

    /// Refuses a Sentinel or a replica, loads the script, and asks for shards and the size limit.
    /// With `replicas`, it also starts the task that counts the server's replicas.
    pub(crate) async fn prepare(
        mut self,
        append: &AppendScript,
        replicas: Option<Replicas>,
    ) -> Result<Self> {
        let mut handle = self.handle();
        let is_cluster = match inspect::fetch_mode(&mut handle).await.as_deref() {
            Some("sentinel") => return Err(sentinel_error()),
            mode => mode == Some("cluster"),
        };
        let role = RoleCommand::find(&mut handle).await;
        // A writable replica would confirm events that its primary never gets. A cluster's replica
        // redirects the sink instead.
        if !is_cluster && role.as_ref().is_some_and(|(_, role)| role.is_replica) {
            return Err(inspect::replica_error());
        }
        if let (Some(replicas), Some((command, role))) = (replicas, role) {
            replicas.admit(&mut handle, command, role, is_cluster).await?;
            self.attach(replicas.clone().watch(self.handle(), command, Arc::clone(&self.liveness)));
            self.replicas = replicas;
        }
        append.load(&mut handle).await.map_err(|error| {
            self.explain(redis_error("connect to Redis: cannot load the append script", &error))
        })?;
        if is_cluster || append.has_shards(self.handle()).await {
            self.keyspace = Keyspace::Sharded;
        }
        let max_bulk_bytes = inspect::fetch_max_bulk_bytes(&mut handle).await;
        self.max_bulk_bytes = AtomicUsize::new(max_bulk_bytes.unwrap_or(0));
        Ok(self)
    }

    /// Runs a task for as long as this connection exists.
    pub(crate) fn attach(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Waits for the server's answer to a call of this size, for `within` plus the transfer time.
    ///
    /// # Errors
    /// If no answer arrives. The call may still have run.
    pub(crate) async fn wait_for_answer<T>(
        &self,
        bytes: usize,
        within: Duration,
        call: impl Future<Output = RedisResult<T>>,
    ) -> Result<RedisResult<T>> {
        let lost = || {
            Error::transient("the connection to Redis was lost; an event in flight may be stored")
        };
        let in_flight = self.track_call(bytes);
        let time_limit = within.saturating_add(in_flight.transfer_time);
        let answer = tokio::select! {
            biased;
            answer = timeout(time_limit, call) => answer,
            () = self.liveness.wait_until_down() => return Err(self.explain(lost())),
        };
        match answer {
            Ok(Err(error)) if error.code().is_none() => {
                self.liveness.retire();
                Err(self.explain(lost().with_source(error.to_string())))
            }
            Ok(answer) => {
                self.liveness.record_answer();
                // The server ends the connection after a command that is too large.
                if answer.as_ref().is_err_and(|why| is_too_large(why) || error_needs_reconnect(why))
                {
                    self.liveness.retire();
                }
                Ok(answer)
            }
            Err(_) => {
                self.liveness.retire_if_silent_for(time_limit);
                Err(Error::transient(format!(
                    "there was no answer within {} ms; an event in flight may be stored",
                    time_limit.as_millis()
                )))
            }
        }
    }

    /// Waits until the replicas that keep up with the primary, and at least `least`, have all that
    /// this connection wrote. For a duplicate, the script writes the Redis key with the event's id
    /// again, so the wait also covers the earlier append of that event.
    pub(crate) async fn wait_for_replicas(&self, least: u32, within: Duration) -> Result<()> {
        let wanted = least.max(self.replicas.count_required());
        if wanted == 0 {
            return Ok(());
        }
        let mut handle = self.handle();
        let mut wait = redis::cmd("WAIT");
        // WAIT gets half the time, so that its count arrives before our timeout. 0 would wait for
        // ever.
        wait.arg(wanted).arg(to_millis(within / 2).max(1));
        let answer = self.wait_for_answer(0, within, wait.query_async(&mut handle)).await?;
        if answer.as_ref().is_err_and(is_forbidden) {
            self.replicas.forget();
        }
        let found: u32 = answer.map_err(|error| redis_error("wait for the replicas", &error))?;
        if found >= wanted {
            return Ok(());
        }
        // Give up the connection: a replica may have replaced this primary, and each WAIT that is
        // queued behind this one would block for as long again.
        self.liveness.mark_down();
        self.replicas.record_silence();
        let counts = format!("only {found} of {wanted} replicas answered in time");
        let error = if found < least {
            Error::transient(format!("min_replicas: {counts}"))
                .with_remedy("start the missing replicas, or lower min_replicas")
        } else {
            Error::transient(counts)
                .with_remedy("repair the slow replicas, or set wait_for_replicas = false")
        };
        Err(error.with_code(codes::REDIS_REPLICAS))
    }

    /// Adds the reason to an error, if the connection ended because a reply was malformed or
    /// exceeded a limit of `ReplyScanner`.
    pub(crate) fn explain(&self, error: Error) -> Error {
        self.filter.explain(error)
    }

    pub(crate) fn handle(&self) -> MultiplexedConnection {
        self.handle.clone()
    }

    /// Returns the server's largest string in bytes, if the server reported it.
    pub(crate) fn max_bulk_bytes(&self) -> Option<usize> {
        Some(self.max_bulk_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Fetches `proto-max-bulk-len` again. The old value stays if there is no answer in time.
    pub(crate) async fn refresh_max_bulk_bytes(&self, within: Duration) -> Option<usize> {
        let mut handle = self.handle();
        let asked = timeout(within, inspect::fetch_max_bulk_bytes(&mut handle)).await;
        if let Ok(Some(bytes)) = asked {
            self.max_bulk_bytes.store(bytes, Ordering::Relaxed);
        }
        self.max_bulk_bytes()
    }

    /// Returns whether events may be sent. They may not while a replica is missing, because after a
    /// failover the address may lead to another server.
    pub(crate) fn is_up(&self) -> bool {
        self.liveness.is_up() && !self.replicas.is_missing()
    }

    /// Records that a call of this size is sent behind the calls in flight.
    fn track_call(&self, bytes: usize) -> InFlightCall<'_> {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        let ahead = self.bytes_in_flight.fetch_add(bytes, Ordering::Relaxed);
        let transfer_time = Duration::from_secs(ahead.saturating_add(bytes) / SLOWEST_BYTES_PER_S);
        InFlightCall { connection: self, bytes, transfer_time }
    }
}

/// A call that was not answered yet.
struct InFlightCall<'a> {
    connection: &'a Connection,
    bytes: u64,
    /// How long this call and all before it may need to reach the server, in whole seconds.
    transfer_time: Duration,
}

impl Drop for InFlightCall<'_> {
    fn drop(&mut self) {
        self.connection.bytes_in_flight.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
