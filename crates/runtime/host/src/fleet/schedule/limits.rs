//! The limits of a schedule, and the count of connections against them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A database server's address.
pub(crate) type Server = Arc<str>;

/// The settings of `[fleet]` that decisions depend on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) connections: usize,
    pub(crate) server_connections: usize,
    pub(crate) sleep_after: Option<Duration>,
    pub(crate) poll_every: Duration,
    /// The time after a relay's run before work that can wait, such as pruning, may wake the member
    /// again.
    pub(crate) maintenance_every: Duration,
    /// How long a busy member may run while others wait for connections.
    pub(crate) turn: Duration,
    pub(crate) max_backoff: Duration,
}

impl Limits {
    /// Returns how many servers may have their statistics polled to detect writes. Each of them
    /// takes one connection.
    pub(crate) fn max_watches(&self) -> usize {
        (self.connections / 4).max(1)
    }

    /// Returns the largest number of connections that one member can be sure to get, even while
    /// `max_watches` connections poll the statistics of servers.
    pub(crate) fn max_need(&self) -> usize {
        let on_server = relay_share(self.server_connections).saturating_sub(1);
        on_server.min(relay_share(self.connections).saturating_sub(self.max_watches()))
    }
}

/// Returns the share of a connection limit that relays leave free, so that sleeping members can
/// always be checked for work.
pub(super) fn check_share(limit: usize) -> usize {
    (limit / 8).max(1)
}

/// Returns the share of a connection limit that relays may use.
pub(super) fn relay_share(limit: usize) -> usize {
    limit.saturating_sub(check_share(limit))
}

/// A count for each server, and their sum.
#[derive(Debug, Clone, Default)]
pub(super) struct Counts {
    servers: BTreeMap<Server, usize>,
    pub(super) total: usize,
}

impl Counts {
    pub(super) fn on(&self, server: &Server) -> usize {
        self.servers.get(server).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, server: &Server, count: usize) {
        *self.servers.entry(Arc::clone(server)).or_default() += count;
        self.total += count;
    }

    pub(super) fn subtract(&mut self, server: &Server, count: usize) {
        *self.servers.entry(Arc::clone(server)).or_default() -= count;
        self.total -= count;
    }

    /// Returns whether `need` more connections fit into `share` of both the server's limit and the
    /// total limit.
    pub(super) fn has_room(
        &self,
        server: &Server,
        need: usize,
        limits: &Limits,
        share: fn(usize) -> usize,
    ) -> bool {
        self.on(server) + need <= share(limits.server_connections)
            && self.total + need <= share(limits.connections)
    }
}
