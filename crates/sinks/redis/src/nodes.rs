//! Routes each command to its server: a single one, Sentinel's primary, or a cluster's node.
//!
//! Invariant: a command is sent again only after `MOVED` or `ASK`, which prove that it did not run.
//!
//! The library's cluster connection is not used. It would also repeat a command whose outcome is
//! unknown, cannot pass our TLS settings to a node's socket, and hides which connection needs the
//! `WAIT`.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::{Error, Result, lock};
use postrider_settings::units::to_millis;
use postrider_transport::{SERVER_HEAD_START, SharedConnection, race_attempts};
use redis::cluster::NodeAddress;
use redis::cluster_routing::Slot;
use redis::{Cmd, FromRedisValue, RedisResult};
use tokio::time::{Instant, timeout};

use crate::append::{AppendResult, AppendScript, ScriptCall};
use crate::config::RedisConfig;
use crate::connect::Connection;
use crate::connector::Connector;
use crate::error::{cluster_error, is_from_shard};
use crate::inspect::{self, MAX_NODES};
use crate::redirect::{NodeConnection, parse_redirect};
use crate::seen::Keyspace;
use crate::sentinel::Sentinels;
use crate::verdict::Inspector;

/// The most nodes that one command visits. The slot's former node and the targets of a `MOVED` and
/// an `ASK` make three; more mean that the nodes disagree.
const MAX_HOPS: usize = 5;
/// How many nodes one attempt to connect tries in addition to `url`. Each silent one adds a second.
const MAX_CANDIDATES: usize = 3;

/// An answer, and the connection that gave it.
pub(crate) type Reply<T> = (Arc<Connection>, RedisResult<T>);

/// All connections of a sink.
pub(crate) struct Nodes {
    pub(crate) append: AppendScript,
    pub(crate) inspector: Inspector,
    connector: Arc<Connector>,
    sentinels: Option<Arc<Sentinels>>,
    timeout: Duration,
    /// The connection that the sink opens first. Without a cluster it is the only one. In a cluster
    /// it gets every command for a slot whose node is not known yet.
    entry: SharedConnection<Connection>,
    /// Whether a server was found to have shards. It is never reset, because the names of the Redis
    /// keys that detect duplicates depend on it.
    is_sharded: AtomicBool,
    cluster: Mutex<Cluster>,
}

#[derive(Default)]
struct Cluster {
    /// The node that serves each slot, as learned from `MOVED`.
    owners: HashMap<Slot, NodeAddress>,
    connections: HashMap<NodeAddress, Arc<SharedConnection<Connection>>>,
    /// The nodes that `CLUSTER NODES` listed when `Nodes::entry` was last opened.
    announced: Vec<NodeAddress>,
    /// The index of the node that is tried first when `Nodes::entry` is opened again. It rotates,
    /// because a node that is cut off from the cluster still accepts connections.
    turn: usize,
}

impl Nodes {
    pub(crate) fn new(config: &RedisConfig) -> Result<Self> {
        let connector = Arc::new(Connector::new(config)?);
        let watch = |name| Sentinels::new(Arc::clone(&connector), name, config.connect_timeout);
        Ok(Self {
            append: AppendScript::new(to_millis(config.seen_for), config.create_streams),
            inspector: Inspector::new(config),
            sentinels: config.sentinel_master.clone().map(watch),
            connector,
            timeout: config.timeout,
            entry: SharedConnection::new("Redis", Connection::is_up),
            is_sharded: AtomicBool::new(false),
            cluster: Mutex::default(),
        })
    }

    pub(crate) fn keyspace(&self) -> Keyspace {
        if self.is_sharded.load(Ordering::Relaxed) { Keyspace::Sharded } else { Keyspace::Whole }
    }

    /// Returns the connection for commands whose node is not known (without a cluster, for all
    /// commands), and opens a new one if it is not up.
    pub(crate) async fn ensure_entry(&self) -> Result<Arc<Connection>> {
        self.entry.get(|| self.open_entry()).await
    }

    async fn open_entry(&self) -> Result<Connection> {
        let connection = match &self.sentinels {
            Some(sentinels) => sentinels.open_primary(&self.append).await?,
            None => self.open_any().await?,
        };
        if connection.keyspace == Keyspace::Sharded {
            self.is_sharded.store(true, Ordering::Relaxed);
            let mut handle = connection.handle();
            if let Ok(nodes) = timeout(self.timeout, inspect::fetch_nodes(&mut handle)).await {
                lock(&self.cluster).announced =
                    nodes.into_iter().map(|node| node.address).collect();
            }
        }
        Ok(connection)
    }

    async fn open_any(&self) -> Result<Connection> {
        let candidates = self.pick_candidates();
        let own = candidates.iter().position(|one| Some(one) == self.connector.seeds.first());
        let has_choice = candidates.len() > 1;
        let open = |address: NodeAddress| async move {
            let connection = self.connector.open_server(&address, &self.append).await?;
            // Several servers that form no cluster would each get a part of a stream.
            let is_only_seed = self.connector.seeds == [address];
            if has_choice && !is_only_seed && connection.keyspace == Keyspace::Whole {
                return Err(cluster_error("servers: the server is not part of a cluster")
                    .with_remedy("remove `servers`, or list Sentinels and set sentinel_master"));
            }
            Ok(connection)
        };
        let attempts = candidates.into_iter().map(open).collect();
        let connection = race_attempts(attempts, SERVER_HEAD_START).await;
        connection.map_err(|mut errors| errors.swap_remove(own.expect("`url` is always tried")))
    }

    fn pick_candidates(&self) -> Vec<NodeAddress> {
        let mut cluster = lock(&self.cluster);
        let seeds = &self.connector.seeds;
        let mut listed = HashSet::new();
        let all = seeds.iter().chain(&cluster.announced).chain(cluster.connections.keys());
        let mut candidates = Vec::from_iter(all.filter(|one| listed.insert(*one)).cloned());
        let first = cluster.turn % candidates.len();
        cluster.turn = first + 1;
        candidates.rotate_left(first);
        candidates.truncate(MAX_CANDIDATES);
        candidates.extend(seeds.first().filter(|url| !candidates.contains(url)).cloned());
        candidates
    }

    async fn ensure_node(&self, address: &NodeAddress) -> Result<Arc<Connection>> {
        let shared = lock(&self.cluster).find_or_add(address)?;
        shared.get(|| self.connector.open_server(address, &self.append)).await.map_err(|error| {
            self.forget_owner(address);
            Error::transient(format!("use the node {address}, which the cluster announces"))
                .with_source(error)
        })
    }

    /// Forgets which slots a failed node served. After a failover, another node names their owner.
    fn forget_owner(&self, address: &NodeAddress) {
        lock(&self.cluster).owners.retain(|_, owner| owner != address);
    }

    /// Sends events to the node that has the stream `key`, if that node is safe for them.
    ///
    /// # Errors
    /// If the node is unsafe, and as for [`route`](Self::route).
    pub(crate) async fn send_events(
        &self,
        entry: &Arc<Connection>,
        key: &str,
        call: &ScriptCall<'_>,
        until: Instant,
    ) -> Result<Reply<Vec<AppendResult>>> {
        let send = |connection: Arc<Connection>, node| async move {
            let Err(refusal) = self.inspector.admit(&connection).await else {
                return connection.wait_for_answer(call.bytes, self.timeout, call.send(node)).await;
            };
            if connection.keyspace == Keyspace::Whole || !connection.is_up() {
                return Err(refusal);
            }
            // The stream may be on another node, which a call without events finds out.
            let empty = self.append.call_without_events(&[key]);
            match connection.wait_for_answer(0, self.timeout, empty.send(node)).await? {
                Ok(_) => Err(refusal),
                Err(error) => Ok(Err(error)),
            }
        };
        self.follow_redirects(entry, key, until, send).await
    }

    /// Runs `send`, a small command, at the node that has `key`. After `until` it follows no
    /// redirection.
    ///
    /// # Errors
    /// If no answer arrives. The command may still have run.
    pub(crate) async fn route<T, F: Future<Output = RedisResult<T>>>(
        &self,
        entry: &Arc<Connection>,
        key: &str,
        until: Instant,
        send: impl Fn(NodeConnection) -> F,
    ) -> Result<Reply<T>> {
        let ask = |connection: Arc<Connection>, node| {
            let sent = send(node);
            async move { connection.wait_for_answer(0, self.timeout, sent).await }
        };
        self.follow_redirects(entry, key, until, ask).await
    }

    async fn follow_redirects<T, F: Future<Output = Result<RedisResult<T>>>>(
        &self,
        entry: &Arc<Connection>,
        key: &str,
        until: Instant,
        ask: impl Fn(Arc<Connection>, NodeConnection) -> F,
    ) -> Result<Reply<T>> {
        let slot = Slot::for_key(key);
        let mut target = lock(&self.cluster).owners.get(&slot).cloned();
        let mut is_asking = false;
        for hop in 0..MAX_HOPS {
            let connection = match &target {
                Some(address) => self.ensure_node(address).await?,
                None => Arc::clone(entry),
            };
            if hop > 0 && Instant::now() >= until {
                break;
            }
            let node = NodeConnection { inner: connection.handle(), is_asking };
            let answer = ask(Arc::clone(&connection), node).await;
            if !connection.is_up() {
                self.forget_owner(&connection.address);
            }
            let error = match answer? {
                Err(error) if is_from_shard(&error) => error,
                answer => return Ok((connection, answer)),
            };
            self.is_sharded.store(true, Ordering::Relaxed);
            let Some(next) = parse_redirect(&error, &connection.address) else {
                return Ok((connection, Err(error)));
            };
            is_asking = error.code() == Some("ASK");
            if !is_asking {
                lock(&self.cluster).owners.insert(slot, next.clone());
            }
            target = Some(next);
        }
        Err(cluster_error("the Redis Cluster is still redirecting the stream to another node"))
    }

    /// Runs a small command at the node that has `key`.
    pub(crate) async fn query<T: FromRedisValue>(
        &self,
        key: &str,
        command: &Cmd,
    ) -> Result<Reply<T>> {
        let entry = self.ensure_entry().await?;
        let send = |mut node: NodeConnection| async move { command.query_async(&mut node).await };
        self.route(&entry, key, Instant::now() + self.timeout, send).await
    }

    /// Refuses all later commands.
    pub(crate) async fn close(&self) {
        if let Some(connection) = self.entry.close().await {
            connection.liveness.retire();
        }
        *lock(&self.cluster) = Cluster::default();
    }
}

impl Cluster {
    fn find_or_add(&mut self, address: &NodeAddress) -> Result<Arc<SharedConnection<Connection>>> {
        if let Some(shared) = self.connections.get(address) {
            return Ok(Arc::clone(shared));
        }
        let owners: HashSet<_> = self.owners.values().collect();
        self.connections
            .retain(|node, shared| owners.contains(node) || Arc::strong_count(shared) > 1);
        if self.connections.len() >= MAX_NODES {
            self.owners.clear();
            return Err(cluster_error("the Redis Cluster announces more than 1,000 nodes"));
        }
        let shared = Arc::new(SharedConnection::new("Redis", Connection::is_up));
        self.connections.insert(address.clone(), Arc::clone(&shared));
        Ok(shared)
    }
}
