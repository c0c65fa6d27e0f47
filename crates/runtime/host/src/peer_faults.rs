//! Shows a route's failing sinks on all relays of its group.
//!
//! The counts of a route come from its database, so they are the same on every relay. Only the
//! relay that holds a partition knows that a sink fails there.
//!
//! Invariant: a relay writes only while one of its sinks fails and another relay runs, and reads
//! only while it lacks a partition. So a healthy relay that runs alone sends no statement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Code, ConsumerName, GroupName, Result, codes};
use postrider_relay::SinkState;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::bulletin::{Bulletin, Posting, Postings, describe_failure, start_rounds};
use crate::handle::Reason;
use crate::running::RunningRelay;

/// The subject under which faults are posted. The head is the relay's id, and each detail is a JSON
/// array of the sink, its state, and the codes of the fault's effect and cause. For a sink at which
/// most attempts fail, it is an array of the sink and its [`RecentAttempts`].
const SUBJECT: &str = "faults-1";
const STATES: [&str; 3] = ["halted", "outage", "stalled"];
/// The time after which a round is given up, so that a database that hangs leaves no old fault.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);

/// A sink that fails on another relay of the group. Not public API.
#[doc(hidden)]
#[derive(Clone)]
pub struct PeerFault {
    /// The fault. It does not make this relay unready.
    pub reason: Reason,
    /// The sink's state on that relay: `halted`, `outage` or `stalled`.
    pub state: &'static str,
}

/// One relay's attempts of the last minute at one sink. Not public API.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, Default)]
pub struct RecentAttempts {
    /// All attempts.
    pub all: u64,
    /// Those that failed.
    pub failed: u64,
}

impl RecentAttempts {
    /// Returns whether most attempts failed.
    pub fn is_failing(self) -> bool {
        self.failed > self.all / 2
    }
}

/// The recent attempts at each sink.
pub(crate) type AttemptsBySink = BTreeMap<ConsumerName, RecentAttempts>;

/// Posts this relay's faults and reads those of the others until `stop`. `known` are the codes that
/// this build knows. A relay that has nothing to post reads at most every `idle_poll`.
pub(crate) async fn share_faults(
    relay: RunningRelay,
    group: GroupName,
    known: Vec<&'static Code>,
    idle_poll: Duration,
    stop: CancellationToken,
) {
    let leases = Arc::clone(&relay.opened.store.leases);
    let Some(mut bulletin) = Bulletin::new(leases, &group, SUBJECT, &relay.id) else { return };
    let mut rounds = start_rounds();
    while stop.run_until_cancelled(rounds.tick()).await.is_some() {
        let round = tokio::time::timeout(ROUND_TIMEOUT, exchange(&relay, &group, &mut bulletin));
        // An error is ignored, because the relay itself reports a database that fails.
        let postings = match stop.run_until_cancelled(round).await {
            Some(Ok(Ok(postings))) => postings,
            _ => Postings::new(),
        };
        let faults = postings.values().flat_map(|posting| {
            posting.details.iter().filter_map(|text| parse_fault(&posting.head, text, &known))
        });
        relay.peer_faults.send_replace(faults.collect());
        let details = postings.values().flat_map(|posting| &posting.details);
        relay.peer_attempts.send_replace(details.filter_map(|text| parse_attempts(text)).collect());
        if format_faults(&relay).is_empty() {
            stop.run_until_cancelled(tokio::time::sleep(idle_poll)).await;
        }
    }
    bulletin.withdraw().await;
}

async fn exchange(
    relay: &RunningRelay,
    group: &GroupName,
    bulletin: &mut Bulletin,
) -> Result<Postings> {
    let details = format_faults(relay);
    if !details.is_empty() && relay.opened.store.leases.relays(group).await?.len() > 1 {
        return bulletin.exchange(&Posting { head: relay.id.to_string(), details }).await;
    }
    bulletin.withdraw().await;
    if has_all_partitions(relay) { Ok(Postings::new()) } else { bulletin.read().await }
}

fn has_all_partitions(relay: &RunningRelay) -> bool {
    let held = relay.status.snapshot().partitions;
    let rows = Arc::clone(&relay.progress.borrow().rows);
    !held.is_empty() && rows.iter().all(|row| row.ended || held.contains(&row.partition))
}

fn format_faults(relay: &RunningRelay) -> Vec<String> {
    let sinks = relay.status.snapshot().sinks;
    let faults = relay.status.list_faults().into_iter().filter(|fault| fault.is_of_sink);
    let details = faults.filter_map(|fault| {
        let sink = sinks.iter().find(|sink| Some(&sink.name) == fault.sink.as_ref())?;
        let state = match sink.state {
            SinkState::Halted { .. } => "halted",
            SinkState::Outage { .. } => "outage",
            _ => "stalled",
        };
        let cause = fault.cause.unwrap_or(fault.code);
        Some(json!([sink.name, state, fault.code.id, cause.id]).to_string())
    });
    let failing = relay.list_own_attempts().into_iter().filter(|(_, one)| one.is_failing());
    details
        .chain(failing.map(|(sink, one)| json!([sink, one.all, one.failed]).to_string()))
        .collect()
}

fn parse_attempts(text: &str) -> Option<(ConsumerName, RecentAttempts)> {
    let (sink, all, failed) = serde_json::from_str(text).ok()?;
    Some((sink, RecentAttempts { all, failed }))
}

fn parse_fault(relay: &str, text: &str, known: &[&'static Code]) -> Option<PeerFault> {
    let (sink, state, effect, cause): (ConsumerName, String, String, String) =
        serde_json::from_str(text).ok()?;
    let find = |id: &str| known.iter().copied().find(|code| code.id == id);
    let effect = find(&effect).unwrap_or(codes::RELAY_READY);
    let code = find(&cause).unwrap_or(effect);
    let text = format!("sink {sink}: {}", describe_failure(relay, Some(code)));
    Some(PeerFault {
        reason: Reason { effect, code, sink: Some(sink), is_unready: false, text },
        state: STATES.into_iter().find(|one| *one == state)?,
    })
}
