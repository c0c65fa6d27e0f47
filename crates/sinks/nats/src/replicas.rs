//! Learns the versions of the servers that hold a replicated stream.
//!
//! Any of them can become the leader at any time, and a stream's description names only the
//! leader's version. So the sink keeps a connection to each.
//! Invariant: a server's version is trusted only while the connection to it is up, because a server
//! must restart to change its version.

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use crate::connect::Connection;
use crate::guard::{ASK_AGAIN_AFTER, INSPECT_TIMEOUT};
use crate::jetstream::Cluster;
use crate::sink::Nats;

#[derive(Default)]
pub(crate) struct Replicas {
    connections: Vec<Connection>,
    /// When to connect again after a server could not be reached.
    connect_from: Option<Instant>,
}

impl Replicas {
    pub(crate) fn are_all_up(&self) -> bool {
        self.connections.iter().all(Connection::is_up)
    }

    /// Returns the version of each of a stream's servers, or the name of one that is unreachable.
    pub(crate) async fn list_versions(
        &mut self,
        sink: &Nats,
        cluster: &Cluster,
    ) -> Result<Vec<String>, String> {
        let replicas = cluster.replicas.iter().map(|replica| &replica.name);
        let names = Vec::from_iter(replicas.chain([&cluster.leader]));
        self.connections.retain(|one| one.is_up() && names.contains(&&one.server_name));
        if self.connections.len() < names.len()
            && self.connect_from.is_none_or(|at| at <= Instant::now())
        {
            let login = sink.login.get();
            let mut addresses = sink.announced.list();
            addresses.retain(|address| !login.addresses.contains(address));
            let attempts = login.addresses.iter().chain(&addresses).map(|address| {
                timeout(INSPECT_TIMEOUT, Connection::open_at(address, &login, &sink.announced))
            });
            for connection in join_all(attempts).await.into_iter().flatten().flatten() {
                if names.contains(&&connection.server_name)
                    && self.find(&connection.server_name).is_none()
                {
                    self.connections.push(connection);
                }
            }
            let has_failed = self.connections.len() < names.len();
            self.connect_from = has_failed.then(|| Instant::now() + ASK_AGAIN_AFTER);
        }
        let find_version = |name: &String| {
            self.find(name).map(|one| one.server_version.clone()).ok_or_else(|| name.clone())
        };
        names.into_iter().map(find_version).collect()
    }

    fn find(&self, name: &str) -> Option<&Connection> {
        self.connections.iter().find(|connection| connection.server_name == name)
    }
}
