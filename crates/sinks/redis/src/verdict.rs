//! Decides whether a server is safe for events.
//!
//! Invariant: an event is sent on a connection only after an inspection on that connection has
//! found nothing that the user has not accepted. A command that the server refuses hides a finding;
//! a command that fails for another reason fails the inspection.

use std::sync::Mutex;
use std::time::Duration;

use postrider_core::safety::refuse_unsafe;
use postrider_core::{Error, Level, Notice, Result, lock};
use redis::cluster::NodeAddress;
use redis::{FromRedisValue, Value};
use tokio::time::Instant;

use crate::config::RedisConfig;
use crate::connect::Connection;
use crate::durability::Durability;
use crate::error::{is_forbidden, redis_error};
use crate::inspect::{self, Role};
use crate::replicas::ASK_AGAIN_AFTER;
use crate::seen::Keyspace;

/// How long a good verdict lasts. `CONFIG SET` changes a server without ending its connections.
const VERDICT_TTL: Duration = Duration::from_secs(5);
/// A `WAIT` that returns at once.
const WAIT: &str = "WAIT 0 1";

/// What the inspections on one connection have found.
#[derive(Default)]
pub(crate) struct Inspections {
    last: Option<Verdict>,
    /// The commands that the server has refused. Each has the time of the refusal.
    refused: Vec<(&'static str, Instant)>,
    lacked_log: bool,
}

struct Verdict {
    result: Result<()>,
    reached_at: Instant,
    /// How many replicas the sink waited for. With another number, the verdict may differ.
    replicas: u32,
}

/// Inspects the servers of one sink.
pub(crate) struct Inspector {
    config: RedisConfig,
    /// The codes of the findings that were logged.
    logged: Mutex<Vec<&'static str>>,
}

impl Inspector {
    pub(crate) fn new(config: &RedisConfig) -> Self {
        Self { config: config.clone(), logged: Mutex::default() }
    }

    /// Returns once events may be sent on the connection.
    ///
    /// # Errors
    /// Transient, if the server is unsafe or a replica, or cannot be inspected now.
    pub(crate) async fn admit(&self, connection: &Connection) -> Result<()> {
        let asked_at = Instant::now();
        let mut inspections = connection.inspections.lock().await;
        let replicas = connection.replicas.count_required();
        if let Some(last) = &inspections.last {
            // A refusal lasts only for the calls that have waited for it.
            let ttl = if last.result.is_ok() { VERDICT_TTL } else { Duration::ZERO };
            if last.replicas == replicas && asked_at < last.reached_at + ttl {
                return last.result.clone();
            }
        }
        let notices = Box::pin(self.inspect(connection, &mut inspections)).await;
        let name = |notice| name_server(notice, &connection.address);
        let result = notices.and_then(|all| self.judge(all.into_iter().map(name).collect()));
        let reached_at = Instant::now();
        inspections.last = Some(Verdict { result: result.clone(), reached_at, replicas });
        result
    }

    /// Inspects the server anew, and returns all findings, accepted or not.
    pub(crate) async fn examine(&self, connection: &Connection) -> Result<Vec<Notice>> {
        let mut inspections = connection.inspections.lock().await;
        inspections.last = None;
        inspections.refused.clear();
        self.inspect(connection, &mut inspections).await
    }

    /// Refuses the findings that are not accepted. Logs each other kind of finding once.
    pub(crate) fn judge(&self, notices: Vec<Notice>) -> Result<()> {
        let mut logged = lock(&self.logged);
        for notice in refuse_unsafe(notices, &self.config.accept)? {
            if let Some(code) = notice.code
                && code.level != Level::Note
                && !logged.contains(&code.id)
            {
                logged.push(code.id);
                tracing::warn!(event = "redis_weak_setting", code = code.id, "{notice}");
            }
        }
        Ok(())
    }

    async fn inspect(
        &self,
        connection: &Connection,
        inspections: &mut Inspections,
    ) -> Result<Vec<Notice>> {
        let Inspections { refused, lacked_log, .. } = inspections;
        let mut server = Questions { connection, timeout: self.config.timeout, refused };
        let info: String = server.ask("INFO").await?.unwrap_or_default();
        let settings = server.ask("CONFIG GET *appendfsync*").await?.unwrap_or_default();
        let role = match inspect::parse_replication_info(&info) {
            Some(role) => Some(role),
            None => server.ask("ROLE").await?.and_then(inspect::parse_role),
        };
        if role.as_ref().is_some_and(|role| role.is_replica) {
            // A cluster's replica stays in use, because it names the primary.
            if connection.keyspace == Keyspace::Whole {
                connection.liveness.retire();
            }
            return Err(inspect::replica_error());
        }
        let info = inspect::parse_info(&info);
        let durability = Durability { info, settings, lacked_log: *lacked_log };
        // While a server reads its append-only file, it reports that file as off.
        if durability.is("loading", "1") {
            return Err(Error::transient("the server is loading its data"));
        }
        *lacked_log = durability.lacks_log();
        let mut failover = Vec::new();
        if !durability.has_own_log() {
            failover = self.advise_on_failover(&mut server, role).await?;
        }
        let has_replica = connection.replicas.count_required().max(self.config.min_replicas) > 0;
        let mut notices = durability.advise_on_crashes(has_replica);
        notices.extend(durability.advise_on_eviction(!self.config.seen_for.is_zero()));
        notices.extend(failover);
        notices.extend(durability.advise_on_hidden(has_replica));
        Ok(notices)
    }

    async fn advise_on_failover(
        &self,
        server: &mut Questions<'_>,
        role: Option<Role>,
    ) -> Result<Vec<Notice>> {
        let config = &self.config;
        let connection = server.connection;
        let Some(role) = role else {
            return Ok(Vec::from_iter(inspect::advise_on_unknown_replicas(config)));
        };
        let online = role.replicas.len();
        let mut can_wait = true;
        if config.wait_for_replicas && online > 0 && connection.replicas.count_required() == 0 {
            // The right may have been granted since the server last refused it.
            server.refused.retain(|(command, _)| *command != WAIT);
            can_wait = server.ask::<Value>(WAIT).await?.is_some();
            if can_wait {
                connection.replicas.start_waiting(&role);
            }
        }
        let mut notices = Vec::from_iter(inspect::advise_on_replicas(online, can_wait, config));
        if connection.replicas.count_required() > config.min_replicas
            && config.sentinel_master.is_none()
            && connection.keyspace == Keyspace::Whole
        {
            let channels: Option<Vec<String>> = match role.id {
                Some(_) => server.ask("PUBSUB CHANNELS __sentinel__:hello").await?,
                None => None,
            };
            let is_watched = channels.map(|channels| !channels.is_empty());
            notices.extend(inspect::advise_on_sentinels(online, is_watched));
        }
        Ok(notices)
    }
}

/// Puts the server's address before a finding.
pub(crate) fn name_server(notice: Notice, address: &NodeAddress) -> Notice {
    notice.prefixed(&format!("Redis at {address}: "))
}

/// The commands of one inspection.
struct Questions<'a> {
    connection: &'a Connection,
    timeout: Duration,
    refused: &'a mut Vec<(&'static str, Instant)>,
}

impl Questions<'_> {
    /// Runs a command. Returns `None` if the login may not, or the server does not offer it.
    async fn ask<T: FromRedisValue>(&mut self, line: &'static str) -> Result<Option<T>> {
        self.refused.retain(|(_, at)| at.elapsed() < ASK_AGAIN_AFTER);
        if self.refused.iter().any(|(command, _)| *command == line) {
            return Ok(None);
        }
        let mut command = redis::Cmd::new();
        command.arg(Vec::from_iter(line.split(' ')));
        let mut handle = self.connection.handle();
        let asked = command.query_async::<Value>(&mut handle);
        match self.connection.wait_for_answer(0, self.timeout, asked).await? {
            Ok(value) => Ok(redis::from_redis_value(value).ok()),
            Err(error) if is_forbidden(&error) || error.code() == Some("ERR") => {
                self.refused.push((line, Instant::now()));
                Ok(None)
            }
            Err(error) => Err(redis_error("inspect the server's settings", &error)),
        }
    }
}
