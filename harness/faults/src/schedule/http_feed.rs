//! What one schedule does to the servers and the reader of the feed over HTTP.
//!
//! Invariant: within 30 schedules, each protocol meets a restore with and without a relay.

use std::time::Duration;

use rand::RngExt;

use super::{Fault, Schedule, ShutdownMode, Step, create_rng, pick_millis, postgres};

pub(crate) const WRITERS: usize = 16;
/// On a busy machine, restarts of PostgreSQL can take all the time of the writers.
const MIN_EVENTS: u64 = 160;

/// How the reader of a schedule reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// FeedAPI by the Rust client, with its cursors in a file.
    FeedApi,
    /// The same with cursors that the server keeps.
    FeedApiAck,
    /// ZeroEventHub.
    ZeroEventHub,
    /// HTTP Feeds.
    HttpFeeds,
    /// Server-sent events.
    ServerSentEvents,
}

impl Protocol {
    /// Returns its name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::FeedApi => "feedapi",
            Self::FeedApiAck => "feedapi-ack",
            Self::ZeroEventHub => "zeroeventhub",
            Self::HttpFeeds => "http-feeds",
            Self::ServerSentEvents => "sse",
        }
    }
}

/// Who serves and who reads.
#[derive(Debug, Clone, Copy)]
pub struct FeedPlan {
    /// How the reader reads.
    pub protocol: Protocol,
    /// Whether the servers are `postrider run` with a sink, instead of `postrider serve`.
    pub has_relay: bool,
}

impl FeedPlan {
    /// Returns the plan that belongs to a schedule.
    pub fn derive(schedule: &Schedule) -> Self {
        let protocol = match schedule.index % 5 {
            1 => Protocol::FeedApiAck,
            2 => Protocol::ZeroEventHub,
            3 => Protocol::HttpFeeds,
            4 => Protocol::ServerSentEvents,
            _ => Protocol::FeedApi,
        };
        Self { protocol, has_relay: schedule.index % 2 == 1 }
    }
}

/// Adapts a relay's schedule if its sink is the feed.
pub(crate) fn adapt(base: Schedule) -> Schedule {
    if !base.sink.is_feed() {
        return base;
    }
    let Schedule { seed, index, .. } = base;
    let mut rng = create_rng(seed, index, "http-feed");
    let mut schedule = Schedule { writers: WRITERS, small_disk: None, ..base };
    schedule.retention = FeedPlan::derive(&schedule).has_relay.then_some(Duration::ZERO);
    let is_restored = index % 3 == 2;
    if let Some(plan) = &mut schedule.postgres {
        (plan.replaced, plan.small_disk) = (is_restored, false);
        plan.pooler &= !is_restored && !plan.wal;
        schedule.events = Some(MIN_EVENTS);
        if !is_restored {
            let how = if plan.durable { ShutdownMode::Kill } else { ShutdownMode::Fast };
            let restart = postgres::restart(&mut rng, how);
            schedule.add(&mut rng, restart);
        }
    }
    schedule.steps.retain(|step| match step.fault {
        Fault::FillDisk { .. } | Fault::Replace { .. } | Fault::RaisePartitions => false,
        // They would disturb the making of the copy.
        Fault::RestartServer { .. } | Fault::ReadOnly { .. } => !is_restored,
        _ => true,
    });
    for _ in 0..rng.random_range(1..=2) {
        schedule.add(&mut rng, Fault::RaisePartitions);
    }
    if is_restored {
        let at = pick_millis(&mut rng, 100, 600);
        let lag = pick_millis(&mut rng, 500, 1_500);
        schedule.steps.push(Step { at, fault: Fault::Replace { lag } });
    }
    // A reader waits for a second after status 503, and it must read between the faults.
    schedule.writing *= 2;
    schedule.steps.iter_mut().for_each(|step| step.at *= 2);
    schedule.steps.sort_by_key(|step| step.at);
    schedule
}
