//! One connection to the server, and its end.
//!
//! What lives here: making it, noticing that it is gone or silent. What does not: the login
//! (`login.rs`) and what is sent (`publish.rs`).
//! Invariant: no new event is sent on a link that is not up; another one is made for the next call.
//! When its last user lets go of it, what it still holds is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_settings::units::to_millis;
use postrider_transport::{CutOnDrop, Filter, FilterHandle, Liveness};
use redis::aio::MultiplexedConnection;
use redis::cluster::NodeAddress;
use redis::{AsyncConnectionConfig, PushInfo, PushKind, RedisConnectionInfo, RedisResult};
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

/// Calls under way at a time. The client library queues as many, so that a call waits nowhere
/// that its time is not reckoned for.
pub(crate) const UNDER_WAY: usize = 256;
/// The slowest supported link to the server, in bytes per second.
const SLOWEST_BYTES_PER_S: u64 = 256 << 10;

/// A connection.
pub(crate) struct Link {
    _cutter: CutOnDrop,
    /// The task that writes calls and reads replies, and those that were attached.
    tasks: JoinSet<()>,
    pub(crate) address: NodeAddress,
    pub(crate) keyspace: Keyspace,
    filter: FilterHandle,
    connection: MultiplexedConnection,
    pub(crate) liveness: Arc<Liveness>,
    /// Bytes of the calls that were not answered yet.
    bytes_under_way: AtomicU64,
    /// Largest text that the server takes, in bytes; 0 if it does not tell.
    max_text_bytes: AtomicUsize,
    pub(crate) replicas: Replicas,
}

impl Link {
    /// Connects and logs in.
    pub(crate) async fn connect(
        login: &Login,
        address: &NodeAddress,
        settings: &RedisConnectionInfo,
    ) -> Result<Self> {
        let liveness = Arc::new(Liveness::default());
        let heard = Arc::clone(&liveness);
        let config = AsyncConnectionConfig::new()
            // The callers have their own timeouts.
            .set_response_timeout(None)
            .set_pipeline_buffer_size(UNDER_WAY)
            .set_push_sender(move |push: PushInfo| {
                if push.kind == PushKind::Disconnection {
                    heard.mark_down();
                }
                Ok::<(), redis::aio::SendError>(())
            });
        let (stream, cutter) = login.open_stream(address).await?;
        let (stream, filter) = Filter::new(stream, ReplyScanner::default());
        let (connection, drive) = MultiplexedConnection::new_with_config(settings, stream, config)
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
            connection,
            liveness,
            bytes_under_way: AtomicU64::new(0),
            max_text_bytes: AtomicUsize::new(0),
            replicas: Replicas::default(),
        })
    }

    /// Refuses a Sentinel or a replica, loads the script, and asks for shards and the size limit.
    /// With `replicas`, it follows the server's replicas from now on.
    pub(crate) async fn prepare(
        mut self,
        append: &AppendScript,
        replicas: Option<Replicas>,
    ) -> Result<Self> {
        let mut connection = self.connection();
        let is_cluster = match inspect::fetch_mode(&mut connection).await.as_deref() {
            Some("sentinel") => return Err(sentinel_error()),
            mode => mode == Some("cluster"),
        };
        let role = RoleCommand::find(&mut connection).await;
        // One that can be written to would confirm what its primary never gets. A cluster's replica
        // redirects instead.
        if !is_cluster && role.as_ref().is_some_and(|(_, role)| role.is_replica) {
            return Err(inspect::replica_error());
        }
        if let (Some(replicas), Some((command, role))) = (replicas, role) {
            replicas.update(&mut connection, &role).await?;
            self.attach(replicas.clone().watch(
                self.connection(),
                command,
                Arc::clone(&self.liveness),
            ));
            self.replicas = replicas;
        }
        append.load(&mut connection).await.map_err(|error| {
            self.explain(redis_error("connect to Redis: cannot load the append script", &error))
        })?;
        if is_cluster || append.has_shards(self.connection()).await {
            self.keyspace = Keyspace::Sharded;
        }
        let max_text_bytes = inspect::fetch_max_text_bytes(&mut connection).await;
        self.max_text_bytes = AtomicUsize::new(max_text_bytes.unwrap_or(0));
        Ok(self)
    }

    /// Runs a task for as long as this link exists.
    pub(crate) fn attach(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Waits for the server's answer to a call of this size, for `within` plus the transfer time.
    ///
    /// # Errors
    /// If there is none; the call may have run.
    pub(crate) async fn wait_for_answer<T>(
        &self,
        bytes: usize,
        within: Duration,
        call: impl Future<Output = RedisResult<T>>,
    ) -> Result<RedisResult<T>> {
        let lost = || {
            Error::transient("the connection to Redis was lost; an event in flight may be stored")
        };
        let under_way = self.track_call(bytes);
        let patience = within.saturating_add(under_way.on_the_way);
        let answer = tokio::select! {
            biased;
            answer = timeout(patience, call) => answer,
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
                self.liveness.retire_if_silent_for(patience);
                Err(Error::transient(format!(
                    "there was no answer within {} ms; an event in flight may be stored",
                    patience.as_millis()
                )))
            }
        }
    }

    /// Waits until the required replicas, and at least `least`, have all that this connection
    /// wrote. That covers a duplicate's first copy too, because the script writes its seen key
    /// again.
    pub(crate) async fn wait_for_replicas(&self, least: u32, within: Duration) -> Result<()> {
        let wanted = least.max(self.replicas.count_required());
        if wanted == 0 {
            return Ok(());
        }
        let mut connection = self.connection();
        let mut wait = redis::cmd("WAIT");
        // Half, so that the server's count arrives before our own time-out. Zero means forever.
        wait.arg(wanted).arg(to_millis(within / 2).max(1));
        let answer = self.wait_for_answer(0, within, wait.query_async(&mut connection)).await?;
        if answer.as_ref().is_err_and(is_forbidden) {
            self.replicas.forget();
        }
        let found: u32 = answer.map_err(|error| redis_error("wait for the replicas", &error))?;
        if found >= wanted {
            return Ok(());
        }
        // It may have been replaced. And each WAIT behind this one would block for as long again.
        self.liveness.mark_down();
        self.replicas.record_silence();
        let counts = format!("only {found} of {wanted} replicas answered in time");
        let text = if found < least {
            format!("min_replicas: {counts}; start the missing replicas, or lower min_replicas")
        } else {
            format!("{counts}; repair the slow replicas, or set wait_for_replicas = false")
        };
        Err(Error::transient(text).with_code(codes::REDIS_REPLICAS))
    }

    /// Adds to an error which limit the server broke, if it broke one.
    pub(crate) fn explain(&self, error: Error) -> Error {
        self.filter.explain(error)
    }

    pub(crate) fn connection(&self) -> MultiplexedConnection {
        self.connection.clone()
    }

    /// Returns the server's largest string in bytes, if the server reported it.
    pub(crate) fn max_text_bytes(&self) -> Option<usize> {
        Some(self.max_text_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Fetches the limit again. The old value stays if there is no answer in time.
    pub(crate) async fn refresh_max_text_bytes(&self, within: Duration) -> Option<usize> {
        let mut connection = self.connection();
        let asked = timeout(within, inspect::fetch_max_text_bytes(&mut connection)).await;
        if let Ok(Some(bytes)) = asked {
            self.max_text_bytes.store(bytes, Ordering::Relaxed);
        }
        self.max_text_bytes()
    }

    /// Returns false while a replica is missing too, because the address may lead elsewhere now.
    pub(crate) fn is_up(&self) -> bool {
        self.liveness.is_up() && !self.replicas.is_missing()
    }

    /// Records that a call of this size is sent behind the calls in flight.
    fn track_call(&self, bytes: usize) -> InFlightCall<'_> {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        let ahead = self.bytes_under_way.fetch_add(bytes, Ordering::Relaxed);
        let on_the_way = Duration::from_secs(ahead.saturating_add(bytes) / SLOWEST_BYTES_PER_S);
        InFlightCall { link: self, bytes, on_the_way }
    }
}

/// A call that was not answered yet.
struct InFlightCall<'a> {
    link: &'a Link,
    bytes: u64,
    /// How long this call and all before it may need to reach the server, in whole seconds.
    on_the_way: Duration,
}

impl Drop for InFlightCall<'_> {
    fn drop(&mut self) {
        self.link.bytes_under_way.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
