//! Learns the versions of the servers that hold a replicated stream.
//!
//! Any of them can become the leader at any time, and a stream's description names only the
//! leader's version. So the sink keeps a connection to each.
//! Invariant: a version counts only while its connection is up, because a server must restart to
//! change it.

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use crate::connect::Link;
use crate::guard::{ASK_AGAIN_AFTER, INSPECT_WITHIN};
use crate::jetstream::Cluster;
use crate::sink::Nats;

#[derive(Default)]
pub(crate) struct Replicas {
    links: Vec<Link>,
    /// When to connect again after a server could not be reached.
    connect_from: Option<Instant>,
}

impl Replicas {
    pub(crate) fn are_all_up(&self) -> bool {
        self.links.iter().all(Link::is_up)
    }

    /// Returns the version of each of a stream's servers, or the name of one that is out of reach.
    pub(crate) async fn list_versions(
        &mut self,
        sink: &Nats,
        cluster: &Cluster,
    ) -> Result<Vec<String>, String> {
        let replicas = cluster.replicas.iter().map(|replica| &replica.name);
        let names = Vec::from_iter(replicas.chain([&cluster.leader]));
        self.links.retain(|link| link.is_up() && names.contains(&&link.servers_name));
        if self.links.len() < names.len() && self.connect_from.is_none_or(|at| at <= Instant::now())
        {
            let login = sink.login.get();
            let mut addresses = sink.announced.list();
            addresses.retain(|address| !login.addresses.contains(address));
            let attempts = login.addresses.iter().chain(&addresses).map(|address| {
                timeout(INSPECT_WITHIN, Link::open_at(address, &login, &sink.announced))
            });
            for link in join_all(attempts).await.into_iter().flatten().flatten() {
                if names.contains(&&link.servers_name) && self.find(&link.servers_name).is_none() {
                    self.links.push(link);
                }
            }
            let has_failed = self.links.len() < names.len();
            self.connect_from = has_failed.then(|| Instant::now() + ASK_AGAIN_AFTER);
        }
        let find_version = |name: &String| {
            self.find(name).map(|link| link.servers_version.clone()).ok_or_else(|| name.clone())
        };
        names.into_iter().map(find_version).collect()
    }

    fn find(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.servers_name == name)
    }
}
