//! The start check: inspects each server that would get events, and the stream if its name is
//! fixed.
//!
//! Invariant: the check writes nothing.

use futures_util::future::try_join_all;
use postrider_core::{Error, Notice, Result, Unroutable};
use redis::cluster::NodeAddress;
use tokio::time::timeout;

use crate::config::RedisConfig;
use crate::error::{is_forbidden_key, redis_error, unroutable_error};
use crate::inspect;
use crate::nodes::Nodes;
use crate::seen::{CHECK_KEYS, Keyspace, format_slot_key};
use crate::verdict::name_server;

/// Returns a notice for each setting of the servers that can lose or repeat events.
pub(crate) async fn examine_servers(
    nodes: &Nodes,
    config: &RedisConfig,
    stream: Option<&str>,
) -> Result<Vec<Notice>> {
    let keys = list_keys(nodes, config, stream).await?;
    let checks = Vec::from_iter(keys.iter().map(|key| check_owner(nodes, config, key.as_deref())));
    // A cluster's nodes are usually alike, so a finding names only the first that has it.
    let (mut seen, mut named) = (Vec::new(), Vec::new());
    for (address, notices) in try_join_all(checks).await? {
        for notice in notices {
            if !seen.contains(&notice) {
                seen.push(notice.clone());
                named.push(name_server(notice, &address));
            }
        }
    }
    Ok(named)
}

/// Checks that a stream with a fixed name exists, or can be created.
pub(crate) async fn check_destination(
    nodes: &Nodes,
    config: &RedisConfig,
    stream: Option<&str>,
) -> Result<()> {
    if let Some(stream) = stream {
        let (_, kind) = nodes.query(stream, redis::cmd("TYPE").arg(stream)).await?;
        if !inspect::has_stream(kind, stream)? && !config.create_streams {
            return Err(unroutable_error(Unroutable::Retry, stream));
        }
    }
    Ok(())
}

/// Returns one Redis key for each shard to check, or `None` for a server without shards.
async fn list_keys(
    nodes: &Nodes,
    config: &RedisConfig,
    stream: Option<&str>,
) -> Result<Vec<Option<String>>> {
    let mut handle = nodes.ensure_entry().await?.handle();
    if nodes.keyspace() == Keyspace::Whole {
        return Ok(vec![None]);
    }
    if let Some(stream) = stream {
        return Ok(vec![Some(stream.to_owned())]);
    }
    let all = timeout(config.timeout, inspect::fetch_nodes(&mut handle)).await;
    let slots = all.map_err(|_| silence_error())?.into_iter().filter_map(|node| node.first_slot);
    let mut keys = Vec::from_iter(slots.map(|slot| Some(format_slot_key(slot))));
    if keys.is_empty() {
        // ElastiCache Serverless refuses a script without a key.
        keys.push(Some(CHECK_KEYS[0].to_owned()));
    }
    Ok(keys)
}

async fn check_owner(
    nodes: &Nodes,
    config: &RedisConfig,
    key: Option<&str>,
) -> Result<(NodeAddress, Vec<Notice>)> {
    let call = nodes.append.call_without_events(key.as_slice());
    let entry = nodes.ensure_entry().await?;
    let until = tokio::time::Instant::now() + config.timeout + config.connect_timeout;
    let reply = nodes.route(&entry, key.unwrap_or_default(), until, |node| call.send(node));
    let (connection, answer) = reply.await?;
    match answer {
        Ok(_) => connection.wait_for_replicas(config.min_replicas, config.timeout).await?,
        // The login may be limited to the Redis keys that real events use, and so be denied the one
        // that this check names.
        Err(error) if is_forbidden_key(&error) => {}
        Err(error) => return Err(redis_error("call the append script", &error)),
    }
    Ok((connection.address.clone(), nodes.inspector.examine(&connection).await?))
}

fn silence_error() -> Error {
    Error::transient("the Redis server does not answer")
}
