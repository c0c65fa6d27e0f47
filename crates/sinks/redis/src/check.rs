//! The start check: inspects each server that would get events, and the stream if its name is
//! fixed.
//!
//! Invariant: the check writes nothing.

use futures_util::future::try_join_all;
use postrider_core::{Error, Notice, Result, Unroutable};
use tokio::time::timeout;

use crate::config::RedisConfig;
use crate::error::{is_forbidden_key, redis_error, unroutable_error};
use crate::inspect::{self, RoleCommand, ServerInfo};
use crate::nodes::Nodes;
use crate::seen::{CHECK_KEYS, Keyspace, format_slot_key};

/// Runs the check. `warn` gets a notice for each server setting that can lose or repeat events,
/// even if the stream is missing.
pub(crate) async fn check_servers(
    nodes: &Nodes,
    config: &RedisConfig,
    stream: Option<&str>,
    warn: impl FnMut(Notice),
) -> Result<()> {
    let keys = list_keys(nodes, config, stream).await?;
    let checks = Vec::from_iter(keys.iter().map(|key| check_owner(nodes, config, key.as_deref())));
    let mut notices = Vec::new();
    for notice in try_join_all(checks).await?.into_iter().flatten() {
        if !notices.contains(&notice) {
            notices.push(notice);
        }
    }
    notices.into_iter().map(|notice| notice.prefixed("Redis: ")).for_each(warn);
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
) -> Result<Vec<Notice>> {
    let call = nodes.append.call_without_events(key.as_slice());
    let entry = nodes.ensure_entry().await?;
    let until = tokio::time::Instant::now() + config.timeout + config.connect_timeout;
    let reply = nodes.route(&entry, key.unwrap_or_default(), 0, until, |node| call.send(node));
    let (connection, answer) = reply.await?;
    let info = timeout(config.timeout, ServerInfo::fetch(&mut connection.handle())).await;
    let info = info.map_err(|_| silence_error())?;
    info.check_writable().inspect_err(|_| connection.liveness.retire())?;
    match answer {
        Ok(_) => connection.wait_for_replicas(config.min_replicas, config.timeout).await?,
        // The login may be limited to the Redis keys that real events use, and so be denied the one
        // that this check names.
        Err(error) if is_forbidden_key(&error) => {}
        Err(error) => return Err(redis_error("call the append script", &error)),
    }
    let role = timeout(config.timeout, RoleCommand::find(&mut connection.handle())).await;
    let role = role.map_err(|_| silence_error())?.map(|(_, role)| role);
    let required = connection.replicas.count_required();
    let mut notices = info.advise(!config.seen_for.is_zero());
    notices.extend(inspect::advise_on_replicas(role.as_ref(), required, config.min_replicas));
    if let Some(role) = role
        && required > config.min_replicas
        && config.sentinel_master.is_none()
        && connection.keyspace == Keyspace::Whole
    {
        let mut handle = connection.handle();
        let advice = timeout(config.timeout, inspect::advise_on_sentinels(&mut handle, &role));
        notices.extend(advice.await.map_err(|_| silence_error())?);
    }
    Ok(notices)
}

fn silence_error() -> Error {
    Error::transient("the Redis server does not answer")
}
