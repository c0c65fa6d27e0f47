//! Asks a server for its role, its replicas and its cluster, and finds what a failover can lose.

use std::collections::HashMap;

use postrider_core::{Error, Notice, Result};
use redis::aio::MultiplexedConnection;
use redis::cluster::NodeAddress;
use redis::cluster_routing::Slot;
use redis::{RedisResult, Value, cmd};

use crate::codes;
use crate::config::RedisConfig;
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
pub(crate) fn parse_replication_info(text: &str) -> Option<Role> {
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
pub(crate) fn parse_role(answer: Vec<Value>) -> Option<Role> {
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

/// Returns the notice for a login that may not ask for the server's replicas.
pub(crate) fn advise_on_unknown_replicas(config: &RedisConfig) -> Option<Notice> {
    let text = "the sink cannot ask for the server's replicas, so a failover can lose confirmed \
                events";
    let remedy = "grant the login +role and +wait, or set min_replicas";
    (config.min_replicas == 0).then(|| codes::REDIS_FAILOVER.notice(text).with_remedy(remedy))
}

/// Returns a notice if a failover to one of the replicas that are online can lose events.
pub(crate) fn advise_on_replicas(
    online: usize,
    can_wait: bool,
    config: &RedisConfig,
) -> Option<Notice> {
    if config.min_replicas as usize >= online {
        return None;
    }
    Some(if !config.wait_for_replicas {
        codes::REDIS_FAILOVER
            .notice(
                "the sink does not wait for all replicas, so a failover can lose confirmed events",
            )
            .with_remedy("leave wait_for_replicas on")
    } else if !can_wait {
        codes::REDIS_PROMOTION
            .notice(
                "the server has replicas, but refuses WAIT, so even a planned failover loses \
                 confirmed events",
            )
            .with_remedy("grant the login +wait")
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
/// copy the new primary's data. `is_watched` is `None` if the login may not look for Sentinels.
pub(crate) fn advise_on_sentinels(online: usize, is_watched: Option<bool>) -> Option<Notice> {
    let (code, other_remedy) = match is_watched {
        Some(true) if online > 2 => (codes::REDIS_PROMOTION, format!("min_replicas = {online}")),
        Some(_) => return None,
        None => (codes::REDIS_FAILOVER, "grant the login +info and +pubsub|channels".to_owned()),
    };
    let notice = code.notice("a relay that starts during a failover by Sentinel can lose events");
    Some(notice.with_remedy(format!("set sentinel_master, or {other_remedy}")))
}

/// Returns the error for a server that is a replica.
pub(crate) fn replica_error() -> Error {
    Error::transient("url: the server is a replica and does not accept events")
        .with_remedy("use the address of the primary")
        .with_code(codes::REDIS_ROLE)
}

/// Parses the lines of `INFO`.
pub(crate) fn parse_info(info: &str) -> HashMap<String, String> {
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

    #[test]
    fn sentinels_that_the_sink_does_not_ask_are_unsafe_from_three_replicas_on() {
        let code = |online, is_watched| advise_on_sentinels(online, is_watched)?.code_id();
        assert_eq!(code(3, Some(true)), Some("redis.promotion"));
        assert_eq!([code(2, Some(true)), code(3, Some(false))], [None, None]);
        assert_eq!(code(3, None), Some("redis.failover"));
    }
}
