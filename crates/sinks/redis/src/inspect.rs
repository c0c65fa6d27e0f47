//! Inspects a server's settings and role, and warns of what can lose or repeat events.
//!
//! Invariant: a server that refuses to report a setting still gets events.

use std::collections::HashMap;

use postrider_core::{Error, Notice, Result};
use redis::aio::MultiplexedConnection;
use redis::cluster::NodeAddress;
use redis::cluster_routing::Slot;
use redis::{RedisResult, Value, cmd};

use crate::codes;
use crate::error::redis_error;

/// The role that a replica reports.
const REPLICA: &str = "slave";

/// The most nodes that a Redis Cluster is designed for.
pub(crate) const MAX_NODES: usize = 1_000;

/// A node that a cluster announces.
pub(crate) struct ClusterNode {
    pub(crate) address: NodeAddress,
    /// The first hash slot that the node serves. Only a primary has one.
    pub(crate) first_slot: Option<Slot>,
}

/// Fetches a cluster's nodes, if the login may ask.
pub(crate) async fn fetch_nodes(connection: &mut MultiplexedConnection) -> Vec<ClusterNode> {
    let text: Option<String> = cmd("CLUSTER").arg("NODES").query_async(connection).await.ok();
    text.unwrap_or_default().lines().filter_map(parse_node).take(MAX_NODES).collect()
}

/// Parses `ID IP:PORT@BUS,HOSTNAME`, six more fields, and the ranges of slots.
fn parse_node(line: &str) -> Option<ClusterNode> {
    let mut fields = line.split(' ');
    let mut names = fields.nth(1)?.split(',');
    let mut address: NodeAddress = names.next()?.split('@').next()?.parse().ok()?;
    if let Some(host) = names.next().filter(|host| !host.is_empty()) {
        address = NodeAddress::new(host, address.port());
    }
    let first = fields.nth(6).and_then(|range| range.split('-').next()?.parse().ok());
    Some(ClusterNode { address, first_slot: first.and_then(Slot::new) })
}

/// Fetches `standalone`, `cluster` or `sentinel`. Every login may use `HELLO`.
pub(crate) async fn fetch_mode(connection: &mut MultiplexedConnection) -> Option<String> {
    let asked = cmd("HELLO").arg(3).query_async(connection).await;
    let mut hello: HashMap<String, Value> = asked.ok()?;
    redis::from_redis_value(hello.remove("mode")?).ok()
}

/// Returns whether Sentinels listen to their channel on this server, if the login may ask.
pub(crate) async fn has_sentinels(connection: &mut MultiplexedConnection) -> Option<bool> {
    let mut command = cmd("PUBSUB");
    let asked = command.arg("CHANNELS").arg("__sentinel__:hello").query_async(connection).await;
    asked.ok().map(|channels: Vec<String>| !channels.is_empty())
}

/// Fetches the server's largest string in bytes, if the server reports it.
pub(crate) async fn fetch_max_bulk_bytes(connection: &mut MultiplexedConnection) -> Option<usize> {
    fetch_setting(connection, "proto-max-bulk-len").await?.parse().ok()
}

/// Fetches a server setting. Many providers forbid this.
async fn fetch_setting(connection: &mut MultiplexedConnection, name: &str) -> Option<String> {
    let asked = cmd("CONFIG").arg("GET").arg(name).query_async(connection).await;
    let mut found: HashMap<String, String> = asked.ok()?;
    found.remove(name)
}

/// A server's role in replication, and the progress of its replicas.
#[derive(Default)]
pub(crate) struct Role {
    pub(crate) is_replica: bool,
    /// The primary's replication offset: how many bytes it has written for its replicas.
    pub(crate) offset: u64,
    /// The replication offset that each online replica has acknowledged.
    pub(crate) replicas: Vec<u64>,
    /// Whether the primary has had a replica lately. Only `INFO` reports this and the ids.
    pub(crate) has_backlog: bool,
    /// The primary's replication id.
    pub(crate) id: Option<String>,
    /// The replication id of the primary that this server has replaced.
    pub(crate) former_id: Option<String>,
}

/// A command that reports the server's role. A login may be allowed only one of the two.
#[derive(Clone, Copy)]
pub(crate) enum RoleCommand {
    Info,
    Role,
}

impl RoleCommand {
    /// Returns the first command that the server answers, with its answer.
    pub(crate) async fn find(connection: &mut MultiplexedConnection) -> Option<(Self, Role)> {
        for command in [Self::Info, Self::Role] {
            if let Some(role) = command.ask(connection).await {
                return Some((command, role));
            }
        }
        None
    }

    pub(crate) async fn ask(self, connection: &mut MultiplexedConnection) -> Option<Role> {
        match self {
            Self::Info => {
                let text: String =
                    cmd("INFO").arg("replication").query_async(connection).await.ok()?;
                parse_replication_info(&text)
            }
            Self::Role => parse_role(cmd("ROLE").query_async(connection).await.ok()?),
        }
    }
}

/// The port that is listed for a tool that only copies the data, such as `redis-cli --replica`.
const NO_PORT: &str = "0";

/// Parses lines such as `slave0:ip=10.0.0.2,port=6379,state=online,offset=14,lag=0`.
fn parse_replication_info(text: &str) -> Option<Role> {
    let info = parse_info(text);
    let parse_replica = |line: &String| {
        let fields: HashMap<_, _> = line.split(',').filter_map(|it| it.split_once('=')).collect();
        let is_online = *fields.get("state")? == "online" && *fields.get("port")? != NO_PORT;
        if is_online { fields.get("offset")?.parse().ok() } else { None }
    };
    Some(Role {
        is_replica: info.get("role")? == REPLICA,
        offset: info.get("master_repl_offset").and_then(|it| it.parse().ok()).unwrap_or(0),
        replicas: info.values().filter_map(parse_replica).collect(),
        has_backlog: info.get("repl_backlog_active").is_some_and(|it| it == "1"),
        id: info.get("master_replid").cloned(),
        former_id: info.get("master_replid2").cloned(),
    })
}

/// Parses a primary's role, its offset, and each replica's host, port and offset.
fn parse_role(answer: Vec<Value>) -> Option<Role> {
    let mut parts = answer.into_iter();
    let name: String = redis::from_redis_value(parts.next()?).ok()?;
    let offset = parts.next().and_then(|it| redis::from_redis_value(it).ok()).unwrap_or(0);
    let listed = parts.next().and_then(|it| it.into_sequence().ok()).unwrap_or_default();
    let parse_replica = |one| {
        let (_, port, offset): (String, String, u64) = redis::from_redis_value(one).ok()?;
        (port != NO_PORT).then_some(offset)
    };
    let replicas = listed.into_iter().filter_map(parse_replica).collect();
    Some(Role { is_replica: name == REPLICA, offset, replicas, ..Role::default() })
}

/// Returns a notice if a failover can lose events. `required` is the number of replicas that the
/// sink currently waits for.
pub(crate) fn advise_on_replicas(
    role: Option<&Role>,
    required: u32,
    min_replicas: u32,
) -> Option<Notice> {
    let Some(online) = role.map(|role| role.replicas.len()) else {
        let text = "the sink cannot ask for the server's replicas, so a failover can lose \
                    confirmed events";
        let remedy = "grant the login +role and +wait, or set min_replicas";
        return (min_replicas == 0).then(|| codes::REDIS_FAILOVER.notice(text).with_remedy(remedy));
    };
    if min_replicas as usize >= online {
        return None;
    }
    Some(if required == 0 {
        codes::REDIS_FAILOVER
            .notice(
                "the sink does not wait for all replicas, so a failover can lose confirmed events",
            )
            .with_remedy("grant the login +wait, and leave wait_for_replicas on")
    } else {
        codes::REDIS_MIN_REPLICAS
            .notice(
                "while a replica is down, events are confirmed without it, and a crash of the \
                 primary can then lose them",
            )
            .with_remedy(format!("set min_replicas = {online} to make them wait instead"))
    })
}

/// Returns a notice if a sink that does not ask Sentinels could miss a failover that is under way
/// at its start. A third replica can follow the old primary for as long as the second one needs to
/// copy the new primary's data.
pub(crate) async fn advise_on_sentinels(
    connection: &mut MultiplexedConnection,
    role: &Role,
) -> Option<Notice> {
    let online = role.replicas.len();
    let is_watched = if role.id.is_some() { has_sentinels(connection).await } else { None };
    let other_remedy = match is_watched {
        Some(true) if online > 2 => format!("min_replicas = {online}"),
        Some(_) => return None,
        None => "grant the login +info and +pubsub|channels".to_owned(),
    };
    Some(
        codes::REDIS_FAILOVER
            .notice("a relay that starts during a failover by Sentinel can lose events")
            .with_remedy(format!("set sentinel_master, or {other_remedy}")),
    )
}

/// Returns the error for a server that is a replica.
pub(crate) fn replica_error() -> Error {
    Error::transient("url: the server is a replica and does not accept events")
        .with_remedy("use the address of the primary")
        .with_code(codes::REDIS_ROLE)
}

/// The server's `INFO` and persistence settings.
pub(crate) struct ServerInfo {
    info: HashMap<String, String>,
    fsync: Option<String>,
    /// The value of `no-appendfsync-on-rewrite`.
    no_fsync_on_rewrite: Option<String>,
}

impl ServerInfo {
    /// Fetches the information. What the server refuses to report stays empty.
    pub(crate) async fn fetch(connection: &mut MultiplexedConnection) -> Self {
        let info: Option<String> = cmd("INFO").query_async(connection).await.ok();
        let fsync = fetch_setting(connection, "appendfsync").await;
        let no_fsync_on_rewrite = fetch_setting(connection, "no-appendfsync-on-rewrite").await;
        Self { info: parse_info(&info.unwrap_or_default()), fsync, no_fsync_on_rewrite }
    }

    fn is(&self, name: &str, value: &str) -> bool {
        self.info.get(name).is_some_and(|found| found == value)
    }

    /// Checks that the server can accept events.
    ///
    /// # Errors
    /// Transient, with the remedy.
    pub(crate) fn check_writable(&self) -> Result<()> {
        if self.is("role", REPLICA) && !self.is("cluster_enabled", "1") {
            return Err(replica_error());
        }
        Ok(())
    }

    /// Returns warnings about server settings that can lose or repeat events.
    pub(crate) fn advise(&self, has_seen_keys: bool) -> Vec<Notice> {
        let mut advice = Vec::new();
        let policy = self.info.get("maxmemory_policy").map(String::as_str).unwrap_or_default();
        let is_bounded = self.info.get("maxmemory").is_some_and(|bytes| bytes != "0");
        if is_bounded && policy.starts_with("allkeys-") {
            advice.push(
                codes::REDIS_EVICTION
                    .notice(format!(
                        "maxmemory-policy is {policy}: when memory is low, the server drops whole \
                         streams, including unread events"
                    ))
                    .with_remedy("set maxmemory-policy noeviction"),
            );
        } else if is_bounded && policy.starts_with("volatile-") && has_seen_keys {
            advice.push(
                codes::REDIS_EVICTION
                    .notice(format!(
                        "maxmemory-policy is {policy}: when memory is low, the server forgets \
                         event ids, so an event may be appended twice"
                    ))
                    .with_remedy("set maxmemory-policy noeviction"),
            );
        }
        if self.is("aof_enabled", "0") {
            advice.push(
                codes::REDIS_PERSISTENCE
                    .notice(
                        "appendonly is off: confirmed events are lost if the server stops before \
                         its next snapshot",
                    )
                    .with_remedy("set appendonly yes and appendfsync always"),
            );
            return advice;
        }
        if let Some(other) = self.fsync.as_deref().filter(|fsync| *fsync != "always") {
            advice.push(
                codes::REDIS_FSYNC
                    .notice(format!(
                        "appendfsync is {other}: if the server's machine crashes, the latest \
                         confirmed events are lost"
                    ))
                    .with_remedy("set appendfsync always"),
            );
        }
        if self.no_fsync_on_rewrite.as_deref() == Some("yes") {
            advice.push(
                codes::REDIS_REWRITE
                    .notice(
                        "no-appendfsync-on-rewrite is yes: the server does not sync during a log \
                         rewrite or a snapshot, so a machine crash can lose confirmed events",
                    )
                    .with_remedy("set no-appendfsync-on-rewrite no"),
            );
        }
        advice
    }
}

/// Parses the lines of `INFO`.
fn parse_info(info: &str) -> HashMap<String, String> {
    let lines = info.lines().filter_map(|line| line.split_once(':'));
    lines.map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect()
}

/// Checks the answer to `TYPE` for a stream's Redis key. Returns `false` if the key does not exist.
///
/// # Errors
/// Transient, if the key holds another type.
pub(crate) fn has_stream(answer: RedisResult<String>, stream: &str) -> Result<bool> {
    let kind = match answer {
        Ok(kind) => kind,
        // The login may not ask. The first event will show whether the stream exists.
        Err(error) if error.code() == Some("NOPERM") => return Ok(true),
        Err(error) => return Err(redis_error("inspect the stream", &error)),
    };
    match kind.as_str() {
        "stream" => Ok(true),
        "none" => Ok(false),
        other => {
            Err(Error::transient(format!("stream: the key {stream} holds a {other}, not a stream"))
                .with_remedy("rename or delete it, or use another key")
                .with_code(codes::REDIS_KEY_TYPE))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server_info(info: &str, fsync: Option<&str>) -> ServerInfo {
        let fsync = fsync.map(str::to_owned);
        ServerInfo { info: parse_info(info), fsync, no_fsync_on_rewrite: None }
    }

    const DURABLE: &str = "# Server\r\nredis_version:7.0.15\r\nmaxmemory:0\r\n\
                           maxmemory_policy:noeviction\r\naof_enabled:1\r\nrole:master\r\n\
                           cluster_enabled:0\r\n";

    #[test]
    fn what_may_be_lost_or_doubled_is_reported() {
        let advice =
            |info: &str, fsync, has_seen_keys| server_info(info, fsync).advise(has_seen_keys);
        assert!(advice(DURABLE, Some("always"), true).is_empty());
        assert!(advice("", None, true).is_empty(), "a server that does not tell");
        let reported = advice(DURABLE, Some("everysec"), true);
        assert!(reported.len() == 1 && reported[0].contains("appendfsync"), "{reported:?}");
        let off = DURABLE.replace("aof_enabled:1", "aof_enabled:0");
        let reported = advice(&off, Some("always"), true);
        assert!(reported.len() == 1 && reported[0].contains("appendonly"), "{reported:?}");
        for (policy, has_seen_keys, part) in [
            ("allkeys-lru", true, Some("whole streams")),
            ("allkeys-lru", false, Some("whole streams")),
            ("volatile-ttl", true, Some("twice")),
            ("volatile-ttl", false, None),
        ] {
            let bounded = DURABLE.replace("maxmemory:0", "maxmemory:1048576");
            let reported =
                advice(&bounded.replace("noeviction", policy), Some("always"), has_seen_keys);
            assert_eq!(reported.first().is_some_and(|text| text.contains(policy)), part.is_some());
            assert!(part.is_none_or(|part| reported[0].contains(part)), "{reported:?}");
            let boundless = DURABLE.replace("noeviction", policy);
            assert!(advice(&boundless, Some("always"), true).is_empty());
        }
    }

    #[test]
    fn a_log_that_is_not_synced_at_times_is_reported() {
        let reported = |info: &str, setting: Option<&str>| {
            let no_fsync_on_rewrite = setting.map(str::to_owned);
            ServerInfo { no_fsync_on_rewrite, ..server_info(info, Some("always")) }.advise(true)
        };
        assert!(reported(DURABLE, None).is_empty() && reported(DURABLE, Some("no")).is_empty());
        let advice = reported(DURABLE, Some("yes"));
        assert!(advice.len() == 1 && advice[0].contains("set no-appendfsync-on-rewrite no"));
        let off = reported(&DURABLE.replace("aof_enabled:1", "aof_enabled:0"), Some("yes"));
        assert!(off.len() == 1 && off[0].contains("appendonly"), "{off:?}");
    }

    #[test]
    fn a_server_that_takes_no_events_is_named() {
        let reported =
            |info: &str| server_info(info, None).check_writable().err().map(|error| error.chain());
        assert_eq!(reported(DURABLE), None);
        let replica = reported(&DURABLE.replace("role:master", "role:slave"));
        assert!(replica.expect("refused").contains("address of the primary"));
        let node = reported(&DURABLE.replace("cluster_enabled:0", "cluster_enabled:1"));
        assert_eq!(node, None);
    }
}
