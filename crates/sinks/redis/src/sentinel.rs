//! Asks Sentinels for the primary.
//!
//! The library's Sentinel client is not used, because it opens its own sockets, without our TLS
//! settings and reply limits.
//!
//! Invariant: if Sentinels disagree, the primary with the highest `config-epoch` is used, because a
//! Sentinel that is cut off names the old primary.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use postrider_core::{Error, Result};
use postrider_transport::{Liveness, SERVER_HEAD_START};
use redis::cluster::NodeAddress;
use tokio::time::timeout;

use crate::append::AppendScript;
use crate::codes;
use crate::connect::Connection;
use crate::connector::Connector;
use crate::error::redis_error;

/// How often an open connection is compared with the primary that a Sentinel names.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The primary that one Sentinel names.
struct Primary {
    address: NodeAddress,
    /// The primary's configuration epoch, which each failover raises.
    epoch: u64,
    /// Whether this Sentinel is promoting a replica in place of this primary.
    is_being_replaced: bool,
}

/// The Sentinels of the settings.
pub(crate) struct Sentinels {
    connector: Arc<Connector>,
    name: String,
    timeout: Duration,
}

impl Sentinels {
    pub(crate) fn new(connector: Arc<Connector>, name: String, timeout: Duration) -> Arc<Self> {
        Arc::new(Self { connector, name, timeout })
    }

    /// Opens a connection to the primary. It takes no more events once a Sentinel names another
    /// primary.
    pub(crate) async fn open_primary(
        self: &Arc<Self>,
        append: &AppendScript,
    ) -> Result<Connection> {
        let primary = self.find_primary().await?;
        let address = &primary.address;
        let mut connection =
            self.connector.open_server(address, append).await.map_err(|error| {
                Error::transient(format!("use {address}, which Sentinel names as the primary"))
                    .with_source(error)
            })?;
        // Ask again, because the new connection's count of replicas would lack one that was
        // promoted in the meantime.
        let again = self.find_primary().await?;
        if again.is_being_replaced || again.address != primary.address {
            let text = format!("Sentinel is replacing the primary {address}; events wait for that");
            return Err(Error::transient(text).with_code(codes::REDIS_SENTINEL));
        }
        connection.attach(Arc::clone(self).watch(primary, Arc::clone(&connection.liveness)));
        Ok(connection)
    }

    /// Closes the connection to new events when any Sentinel names another primary. A replaced
    /// primary takes writes for several more seconds, and then discards them.
    async fn watch(self: Arc<Self>, own: Primary, liveness: Arc<Liveness>) {
        let seeds = self.connector.seeds.iter();
        join_all(Vec::from_iter(seeds.map(|address| self.watch_at(address, &own, &liveness))))
            .await;
    }

    async fn watch_at(&self, address: &NodeAddress, own: &Primary, liveness: &Liveness) {
        // Errors are dropped: the primary works without its Sentinels.
        while liveness.is_up() {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let Ok(sentinel) = self.connector.open_sentinel(address).await else { continue };
            while let Ok(named) = self.ask(&sentinel).await {
                if named.epoch >= own.epoch && named.address != own.address {
                    liveness.retire();
                    return;
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        }
    }

    async fn find_primary(&self) -> Result<Primary> {
        let seeds = self.connector.seeds.iter();
        let mut asking = FuturesUnordered::from_iter(seeds.map(|address| self.ask_at(address)));
        let mut named: Vec<Primary> = Vec::new();
        let mut errors: Vec<Error> = Vec::new();
        loop {
            match timeout(SERVER_HEAD_START, asking.next()).await {
                Ok(Some(Ok(primary))) => named.push(primary),
                Ok(Some(Err(error))) => errors.push(error),
                Err(_) if named.is_empty() => {}
                // A Sentinel that does not answer must not delay the others' result.
                Ok(None) | Err(_) => break,
            }
        }
        // Prefer the error of a Sentinel that answered to that of one that is down.
        errors.sort_by_key(|error| error.code_id() == Some(codes::NET_CONNECT.id));
        let newest = named.into_iter().max_by_key(|one| (one.epoch, one.is_being_replaced));
        newest.ok_or_else(|| errors.swap_remove(0))
    }

    async fn ask_at(&self, address: &NodeAddress) -> Result<Primary> {
        let sentinel = self.connector.open_sentinel(address).await.map_err(|error| {
            if error.code_id() != Some(codes::NET_LOGIN.id) {
                return Error::transient("ask Sentinel for the primary").with_source(error);
            }
            let remedy = "check sentinel_user and sentinel_password";
            Error::transient("log in to Sentinel").with_remedy(remedy).with_source(error)
        })?;
        self.ask(&sentinel).await
    }

    async fn fetch_state(&self, sentinel: &Connection) -> Option<HashMap<String, String>> {
        let mut handle = sentinel.handle();
        let mut command = redis::cmd("SENTINEL");
        command.arg("MASTER").arg(&self.name);
        let asked = command.query_async::<HashMap<String, String>>(&mut handle);
        timeout(self.timeout, asked).await.ok()?.ok()
    }

    async fn ask(&self, sentinel: &Connection) -> Result<Primary> {
        // Read the `config-epoch` before the address, so that an old address never gets a new
        // epoch.
        let state = self.fetch_state(sentinel).await.unwrap_or_default();
        let field = |name| state.get(name).map_or("", String::as_str);
        let epoch = field("config-epoch").parse().unwrap_or(0);
        let mut handle = sentinel.handle();
        let name = &self.name;
        let mut command = redis::cmd("SENTINEL");
        command.arg("GET-MASTER-ADDR-BY-NAME").arg(name);
        let asked = command.query_async::<Option<(String, u16)>>(&mut handle);
        let error = match timeout(self.timeout, asked).await {
            Ok(Ok(Some((host, port)))) => {
                // The flag stays set until the other replicas follow the new primary. But by then
                // the Sentinel already names the new address.
                let is_being_replaced = field("flags").contains("failover_in_progress")
                    && (field("ip"), field("port")) == (&host, &port.to_string());
                let address = NodeAddress::new(host, port);
                return Ok(Primary { address, epoch, is_being_replaced });
            }
            Ok(Ok(None)) => {
                let text = format!("sentinel_master: Sentinel monitors no primary named {name:?}");
                Error::transient(text).with_remedy("SENTINEL MASTERS lists the names")
            }
            Ok(Err(error)) if error.code() == Some("ERR") => {
                let remedy = "use a Sentinel's port (usually 26379), or remove sentinel_master";
                Error::transient("url: the server is not a Sentinel").with_remedy(remedy)
            }
            Ok(Err(error)) => {
                return Err(sentinel.explain(redis_error("ask Sentinel for the primary", &error)));
            }
            Err(_) => Error::transient("Sentinel did not name the primary in time"),
        };
        Err(error.with_code(codes::REDIS_SENTINEL))
    }
}
