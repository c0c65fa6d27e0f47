//! The list of what a relay does periodically, besides delivering events.
//!
//! Invariant: a steady relay and a single run both take their duties from [`Duty::ALL`], and match
//! them without a wildcard. So a new duty does not compile until both know what to do for it.

/// One of a relay's periodic duties.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Duty {
    /// Stores which rows the readers of a log have delivered, so that retention may delete them.
    StoreBaseline,
    /// Moves the delayed events that are due into the outbox.
    MoveDueEvents,
    /// Starts to capture the new tables that the settings match.
    CaptureNewTables,
    /// Lets the server delete the part of its log that is delivered.
    FreeLog,
    /// Deletes the events that are past their retention.
    Prune,
}

impl Duty {
    /// All duties, in the order in which a single run begins them.
    pub const ALL: [Self; 5] = [
        Self::StoreBaseline,
        Self::MoveDueEvents,
        Self::CaptureNewTables,
        Self::FreeLog,
        Self::Prune,
    ];

    /// Returns the duty as a verb and an object, for messages.
    pub fn describe(self) -> &'static str {
        match self {
            Self::StoreBaseline => "store which rows are delivered",
            Self::MoveDueEvents => "move the due events into the outbox",
            Self::CaptureNewTables => "capture the new tables",
            Self::FreeLog => "free the server's log",
            Self::Prune => "delete old events",
        }
    }
}

/// What one turn at a [`Duty`] has achieved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DutyTurn {
    /// Nothing is left to do.
    Done,
    /// A part was done, and more may be left.
    Advanced,
    /// The duty waits for something, such as a lock.
    Waiting,
}
