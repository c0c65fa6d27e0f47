//! What a fleet asks of a source: where a member's outbox is, and whether the member has work.
//!
//! Invariant: nothing here writes to a database, and only a [`ServerWatch`] keeps a connection.

use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{ConsumerName, PartitionId, Result, Wanted};
use postrider_settings::Section;

/// Where a source's outbox is. Equal locations are the same outbox. No field holds a secret.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Location {
    /// The server's hosts and ports. Members on one server share a [`ServerWatch`] and a connection
    /// limit.
    pub server: String,
    /// The database's name, as it is passed to [`ServerWatch::read_marks`].
    pub database: String,
    /// Distinguishes the outboxes of one database. Empty if a database can have only one outbox.
    pub outbox: String,
}

/// A change token: an opaque value that changes when a database is written to. Compare two tokens
/// only for equality.
pub type ActivityMark = u64;

/// Detects writes to the databases of one server, so that a fleet can wake its sleeping members. It
/// uses at most one connection.
#[async_trait]
pub trait ServerWatch: Send {
    /// Returns the change token of each of `databases`, or `None` for a database that the server
    /// does not track.
    ///
    /// A token changes some time after each commit that wrote, and after a restart of the server.
    /// It may also change without a write. A call that fails or is dropped closes the connection.
    async fn read_marks(&mut self, databases: &[&str]) -> Result<Vec<Option<ActivityMark>>>;
}

/// Checks whether a sleeping member (one whose relay is stopped while it has no events) must be
/// started again. It holds no connection between calls.
#[async_trait]
pub trait WorkFinder: Send + Sync {
    /// Reads what a relay would have to do for the sinks with these identities. `keep` is the
    /// relay's retention period, if it has one.
    ///
    /// Returns `None` if the source must be opened to find out, as when its tables are missing or
    /// outdated.
    async fn find_work(
        &self,
        sinks: &[ConsumerName],
        keep: Option<Duration>,
    ) -> Result<Option<FoundWork>>;

    /// Returns the last holder of the lease with this group and partition, or `None` if no holder
    /// is known. A fleet uses it to read the lease whose holder names the member that owns the
    /// outbox.
    async fn read_holder(&self, _lease: (&str, &str)) -> Result<Option<String>> {
        Ok(None)
    }

    /// Returns a [`ServerWatch`] that uses this member's login, and connects on first use.
    fn watch_server(&self) -> Box<dyn ServerWatch>;
}

/// The work that a member's database holds for a relay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FoundWork {
    /// Each sink and partition where the sink has no checkpoint yet, may have events to read, or
    /// has a requeued dead letter.
    pub pending: Vec<(ConsumerName, PartitionId)>,
    /// The time until the next scheduled event is due; zero if an event is due now.
    pub next_due_in: Option<Duration>,
    /// Whether retention has something to delete.
    pub can_prune: bool,
    /// The number of the sinks' parked and waiting dead letters, counted up to 10,000.
    pub parked: u64,
    /// The sequence number of the history's newest entry, or 0 if the history is empty.
    pub history: u64,
    /// The sinks and the controls in force.
    pub wanted: Wanted,
}

impl FoundWork {
    /// Returns whether a scheduled event is due, or a partition that is not paused has work.
    pub fn can_deliver(&self) -> bool {
        let is_paused = |(sink, partition): &(ConsumerName, PartitionId)| {
            self.wanted.controls.iter().any(|active| active.control.is_pause_of(sink, partition))
        };
        self.next_due_in == Some(Duration::ZERO) || !self.pending.iter().all(is_paused)
    }
}

/// A replication slot that nobody reads.
#[derive(Debug, Clone)]
pub struct IdleSlot {
    /// The slot's name.
    pub name: String,
    /// The database that the slot belongs to.
    pub database: String,
    /// A message that says how much log the slot keeps, and how to drop the slot.
    pub description: String,
}

/// The operations on a whole database server that the commands for a fleet need.
#[async_trait]
pub trait ServerAdministration: Send + Sync {
    /// Returns a clone of the source's settings that logs in as `user`, without the previous user's
    /// password.
    fn replace_user(&self, section: &Section, user: &str) -> Result<Section>;

    /// Connects as `owner`, and grants a relay's rights to the login in `relay` and an
    /// application's rights to the role `writer`.
    async fn grant(&self, owner: &Section, relay: &Section, writer: Option<&str>) -> Result<()>;

    /// Returns the replication slots that nobody reads, in all databases of the server.
    async fn list_idle_slots(&self, section: &Section) -> Result<Vec<IdleSlot>>;

    /// Returns the holders of the lease with this group and partition in `database`, which is
    /// another database on the same server. Each outbox in the configured schema is read.
    async fn list_holders(
        &self,
        section: &Section,
        database: &str,
        lease: (&str, &str),
    ) -> Result<Vec<String>>;
}
