//! What the fault runner needs from each broker.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use postrider_conformance::sink::ReceivedMessage;

use crate::schedule::Schedule;

/// Starts the server of a schedule, which usually accepts these events.
pub(crate) type StartServer = fn(&Schedule, AcceptMode) -> Result<Box<dyn Server>>;

/// The longest that a server may take to answer this runner itself.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Which events a server accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AcceptMode {
    /// Everything.
    All,
    /// All but large events, which it refuses for good.
    Small,
    /// Nothing: it is full, or has no place for it.
    Nothing,
}

/// The properties of a broker that the faults and the evaluation depend on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BrokerProfile {
    /// Whether it drops repetitions, so that none may stand in it twice.
    pub drops_repetitions: bool,
    /// Events that relays may have under way to it, together.
    pub under_way: u64,
    /// What the proxy waits before each piece while the broker is slow.
    pub slow: Duration,
}

/// A broker's server, and the fault runner's direct connection to it.
pub(crate) trait Server: Send {
    /// Where it listens.
    fn address(&self) -> SocketAddr;

    /// What is to be known of it.
    fn profile(&self) -> BrokerProfile;

    /// The settings of a sink that reaches it through this port of the loopback interface.
    fn format_settings(&self, port: u16) -> String;

    /// More of them, with which a schedule's faults show soon.
    fn fast_settings(&self) -> &'static str;

    /// Returns whether other nodes take events while this one is down.
    fn can_fail_over(&self) -> bool {
        false
    }

    /// Ends it in order.
    fn stop(&mut self) -> Result<()>;

    /// Ends it as a crash does.
    fn kill(&mut self) -> Result<()>;

    /// Starts it with what it has stored, unless it runs.
    fn start_again(&mut self) -> Result<()>;

    /// From now on it takes this.
    fn take(&mut self, what: AcceptMode) -> Result<()>;

    /// Sets or lifts a limit that an operator can set on what all clients send.
    fn limit(&mut self, _is_limited: bool) -> Result<()> {
        Ok(())
    }

    /// Adds partitions, if it has any.
    fn grow(&mut self) -> Result<()> {
        Ok(())
    }

    /// Ends the faults that it makes by itself.
    fn end_own_faults(&self) {}

    /// Returns how often it made each of them.
    fn count_own_faults(&self) -> Vec<(&'static str, usize)> {
        Vec::new()
    }

    /// How many events it holds.
    fn count(&mut self) -> Result<u64>;

    /// Returns the place of a message that was read last, in the terms of `count`, if that may
    /// differ from its index.
    fn find_place(&self, _index: usize) -> Option<u64> {
        None
    }

    /// What it holds, in its order.
    fn read_stored(&mut self) -> Result<Vec<Result<ReceivedMessage>>>;
}
