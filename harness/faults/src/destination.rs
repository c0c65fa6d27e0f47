//! What the fault runner needs from the receiving end of a sink.
//!
//! An error is the machine's or a server's. What a relay does wrong shows in the deliveries.

use anyhow::Result;
use postrider_core::{EventId, Timestamp};

use crate::allowance::Incidents;
use crate::deliveries::{Deliveries, Mark};
use crate::fixture::CommittedEvent;
use crate::relays::Target;
use crate::schedule::{Operation, Outage};
use crate::verdict::{Evaluation, SourceState, evaluate};

/// Where a sink delivers to.
pub trait Destination {
    /// Returns what relays are configured with, for a sink of this name.
    fn list_targets(&self, name: &'static str) -> Vec<(&'static str, Target)>;

    /// This moment; none while the sink can't tell, which is while nothing arrives there.
    fn mark(&self) -> Result<Option<Mark>>;

    /// Everything that arrived.
    fn read_deliveries(&self) -> Result<Deliveries>;

    /// Returns each attempt with its time, refused ones too, if it sees them.
    fn list_requests(&self) -> Vec<(EventId, Timestamp)> {
        Vec::new()
    }

    /// Begins or ends an outage, where there can be one.
    fn set_outage(&self, outage: Option<Outage>) -> Result<()>;

    /// Changes a broker, if it knows this operation. Ending the outage lifts a limit.
    fn operate(&self, _operation: Operation) -> Result<()> {
        Ok(())
    }

    /// Holds back the next requests of the connections that are open, where there is a proxy.
    fn hold_requests(&self) -> Result<()> {
        Ok(())
    }

    /// Lets them arrive, and gives the server time to store them.
    fn release_requests(&self) {}

    /// From now on everything is taken and confirmed.
    fn heal(&self) -> Result<()> {
        self.set_outage(None)
    }

    /// Notes what only the sink's end sees of the faults.
    fn observe(&self) {}

    /// Returns how often it made each fault that no schedule lists.
    fn count_own_faults(&self) -> Vec<(&'static str, usize)> {
        Vec::new()
    }

    /// Counts the chains that it has seen so far, in a schedule with busy keys.
    fn count_chains(&self, _committed: &[CommittedEvent]) -> ChainCounts {
        ChainCounts::default()
    }

    /// Leaves an unfinished line, where there are lines.
    fn tear_line(&self) -> Result<()> {
        Ok(())
    }

    /// Returns whether it refuses relays for as long as their clock is wrong.
    fn needs_true_clock(&self) -> bool {
        false
    }

    /// Compares what was committed with what arrived.
    fn evaluate(
        &self,
        source_state: &SourceState,
        arrived: &Deliveries,
        incidents: &Incidents,
    ) -> Evaluation {
        evaluate(source_state, arrived, incidents)
    }

    /// Returns it as a reader, if it fetches the events itself.
    fn as_reader(&self) -> Option<&dyn Reader> {
        None
    }
}

/// Counts of chains: several events of one key that were in flight together.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ChainCounts {
    /// The events that were in any chain.
    pub events: usize,
    /// The events of the longest.
    pub longest: usize,
    /// The chains that ran into a refused event, with others behind it.
    pub refused_midway: usize,
}

/// A destination whose progress no checkpoint shows.
pub trait Reader {
    /// Returns whether it has every committed event. It calls the costly `read_truth` only at
    /// first, and when all events of the last call have arrived.
    fn is_settled(&self, read_truth: &dyn Fn() -> Result<Vec<CommittedEvent>>) -> Result<bool>;

    /// Returns the protocol, and what happened to it how often.
    fn count(&self) -> [(&'static str, usize); 5];
}
