//! What a source tells a fleet: where a member is, and whether it has work.
//!
//! Invariant: nothing here writes to a database, and only a [`ServerWatch`] keeps a connection.

use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{ActiveControl, ConsumerName, History, HistoryRow, PartitionId, Result};
use postrider_settings::Section;

/// Where a source's outbox is. Equal locations are the same outbox. No field holds a secret.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Location {
    /// Its hosts and ports. Members of one server share a [`ServerWatch`] and a connection limit.
    pub server: String,
    /// The name by which a [`ServerWatch`] knows its database.
    pub database: String,
    /// Tells the outboxes of one database apart; empty if there can only be one.
    pub outbox: String,
}

/// Stands for a database's activity so far. Only equality has a meaning.
pub type ActivityMark = u64;

/// Watches all databases of one server, on at most one connection.
#[async_trait]
pub trait ServerWatch: Send {
    /// Returns a mark for each of `databases`, or `None` for one that the server does not track.
    ///
    /// A mark changes some time after each commit that wrote, and after a restart. It may also
    /// change for no reason. A call that fails or is dropped closes the connection.
    async fn read_marks(&mut self, databases: &[&str]) -> Result<Vec<Option<ActivityMark>>>;
}

/// Checks a sleeping member for work. It holds no connection between calls.
#[async_trait]
pub trait WorkFinder: Send + Sync {
    /// Reads what a relay with these sinks would have to do. `keep` is its retention, if any.
    ///
    /// Returns `None` if only opening the source can tell, as with missing or outdated tables.
    async fn find_work(
        &self,
        sinks: &[ConsumerName],
        keep: Option<Duration>,
    ) -> Result<Option<FoundWork>>;

    /// Returns the last holder of the lease with this group and partition, if it can tell.
    #[doc(hidden)]
    async fn read_holder(&self, _lease: (&str, &str)) -> Result<Option<String>> {
        Ok(None)
    }

    /// Returns a watch that uses this member's login. It connects on first use.
    fn watch_server(&self) -> Box<dyn ServerWatch>;
}

/// What a member's database holds for a relay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FoundWork {
    /// Where a sink has not begun, may have events to read, or has a released dead letter.
    pub pending: Vec<(ConsumerName, PartitionId)>,
    /// The time until the next event for later is due; zero if one is.
    pub next_due_in: Option<Duration>,
    /// Whether retention has something to delete.
    pub can_prune: bool,
    /// The sinks' parked and waiting dead letters, counted up to 10,000.
    pub parked: u64,
    /// The number of the history's newest entry, or 0.
    pub history: u64,
    /// The controls in force.
    pub controls: Vec<ActiveControl>,
}

impl FoundWork {
    /// Returns whether a relay could deliver or move anything. Paused partitions do not count.
    pub fn can_deliver(&self) -> bool {
        let is_paused = |(sink, partition): &(ConsumerName, PartitionId)| {
            self.controls.iter().any(|active| active.control.is_pause_of(sink, partition))
        };
        self.next_due_in == Some(Duration::ZERO) || !self.pending.iter().all(is_paused)
    }

    /// Takes the controls from the number and text of the history's newest entry.
    ///
    /// # Errors
    /// `Corrupt` for an entry that can't be read.
    pub async fn with_history(self, newest: Option<(i64, String)>) -> Result<Self> {
        let (history, controls) = <dyn History>::latest(&NewestEntry(newest)).await?;
        Ok(Self { history, controls, ..self })
    }
}

struct NewestEntry(Option<(i64, String)>);

#[async_trait]
impl History for NewestEntry {
    async fn read_rows(&self, _: Option<u64>, _: usize) -> Result<Vec<HistoryRow>> {
        let at = postrider_core::Timestamp::default();
        let convert =
            |(number, text): (i64, String)| HistoryRow { number: number.unsigned_abs(), at, text };
        Ok(self.0.clone().map(convert).into_iter().collect())
    }
}

/// A replication slot that nobody reads.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct IdleSlot {
    /// Its name.
    pub name: String,
    /// The database that it reads.
    pub database: String,
    /// Says how much log it keeps, and how to drop it.
    pub description: String,
}

/// What the commands for many members ask of a database server.
#[doc(hidden)]
#[async_trait]
pub trait ServerAdministration: Send + Sync {
    /// Returns the settings with another user, and without the former user's password.
    fn replace_user(&self, section: &Section, user: &str) -> Result<Section>;

    /// Gives the login of `relay` a relay's rights, and `writer` those of an application.
    async fn grant(&self, owner: &Section, relay: &Section, writer: Option<&str>) -> Result<()>;

    /// Returns the idle slots of the whole server.
    async fn list_idle_slots(&self, section: &Section) -> Result<Vec<IdleSlot>>;

    /// Returns who holds the lease of this group and partition in another database of the server,
    /// for each outbox in the configured schema.
    async fn list_holders(
        &self,
        section: &Section,
        database: &str,
        lease: (&str, &str),
    ) -> Result<Vec<String>>;
}
