//! Posts a relay's faults in the database, for the other relays, `status` and the doctor.
//!
//! The counts of a route come from its database, so they are the same for every reader. Only the
//! relay that holds a partition knows why it does not move.
//!
//! Invariant: a relay writes only while it or a peer has trouble, and otherwise reads only while it
//! lacks a partition. So a healthy relay that runs alone sends no statement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{ConsumerName, GroupName};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::reach::{Reaches, SinkProbes, is_unchecked};
use super::sink::RecentAttempts;
use super::witness::Witness;
use crate::bulletin::{Bulletin, HEALTH, ROUND};
use crate::config::Config;
use crate::reason::{Reason, merge_reasons};
use crate::running::{PeerReports, RunningRelay};

/// What a relay posts. The fields are a stored format.
#[derive(Serialize, Deserialize)]
struct Posting {
    faults: Vec<Witness>,
    attempts: Vec<(ConsumerName, RecentAttempts)>,
    reaches: Reaches,
}

/// The other relays' postings, by their ids.
type Postings = BTreeMap<String, Posting>;

/// The time after which a round is given up, so that a database that hangs leaves no old fault.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);

fn read_reports(postings: Postings, config: &Config) -> PeerReports {
    let mut all = PeerReports::default();
    for (relay, Posting { faults, attempts, .. }) in postings {
        all.faults.extend(faults.into_iter().map(|one| one.into_reason(&relay, config)));
        all.attempts.extend(attempts);
    }
    all
}

/// Returns the lasting faults that a group's relays have posted, one for each cause.
pub async fn read_reasons(opened: &OpenSource, config: &Config, group: &GroupName) -> Vec<Reason> {
    // An error is ignored, because the caller's other reads report a failing database.
    let bulletin = Bulletin::about(&opened.store, group, HEALTH, "");
    let postings: Postings = bulletin.read().await.unwrap_or_default();
    let faults = read_reports(postings, config).faults.into_iter();
    let mut reasons = merge_reasons(faults.map(|(reason, _)| reason).collect());
    reasons.retain(Reason::is_lasting);
    reasons
}

/// Checks the sinks, and exchanges reports with the other relays, until `stop`. A relay that has
/// nothing to post reads at most every `idle_poll`.
pub(crate) async fn share(
    relay: RunningRelay,
    mut probes: SinkProbes,
    current: watch::Receiver<Arc<Config>>,
    idle_poll: Duration,
    stop: CancellationToken,
) {
    let mut bulletin =
        Bulletin::about(&relay.opened.store, &current.borrow().group, HEALTH, relay.id.as_str());
    let rounds = async {
        let mut pause = ROUND;
        let mut reaches = Vec::new();
        loop {
            tokio::select! {
                () = sleep(pause) => {}
                Some(()) = probes.finish_check() => {}
            }
            let config = current.borrow().clone();
            let own = build_posting(&relay, &config, probes.update(&reaches));
            pause = if own.is_none() { ROUND.max(idle_poll) } else { ROUND };
            let exchange = async {
                if let Some(own) = &own {
                    return bulletin.exchange(own).await;
                }
                bulletin.withdraw().await;
                let is_alone = reaches.is_empty() && has_all_partitions(&relay);
                if is_alone { Ok(Postings::new()) } else { bulletin.read().await }
            };
            // An error is ignored, because the relay itself reports a database that fails.
            let round = timeout(ROUND_TIMEOUT, exchange).await;
            let postings = round.ok().and_then(Result::ok).unwrap_or_default();
            reaches = postings.values().map(|peer| peer.reaches.clone()).collect();
            relay.peers.send_replace(read_reports(postings, &config));
            probes.give_way(&reaches);
            probes.update(&reaches);
        }
    };
    stop.run_until_cancelled(rounds).await;
    bulletin.withdraw().await;
}

fn has_all_partitions(relay: &RunningRelay) -> bool {
    let held = relay.status.snapshot().partitions;
    let known = relay.progress.borrow().clone();
    !held.is_empty() && known.list_sink_rows().all(|row| row.ended || held.contains(&row.partition))
}

/// Returns `None` if the relay has nothing to post.
fn build_posting(relay: &RunningRelay, config: &Config, mut reaches: Reaches) -> Option<Posting> {
    let mut faults = relay.status.list_faults();
    // A relay that is drained or cannot use its database is no help to a peer.
    if faults.iter().any(|fault| !fault.is_of_sink) {
        reaches.clear();
    }
    // A start and a drain make a relay unready too, but are no failures.
    faults.retain(|fault| (fault.sink.is_some() || fault.cause.is_some()) && !is_unchecked(fault));
    let faults = faults.into_iter().chain(relay.status.list_side_faults());
    let faults = Vec::from_iter(faults.map(|fault| Witness::new(fault, &relay.status, config)));
    let mut attempts = Vec::from_iter(relay.list_own_attempts());
    attempts.retain(|(_, one)| one.is_failing());
    let is_empty = faults.is_empty() && attempts.is_empty() && reaches.is_empty();
    (!is_empty).then_some(Posting { faults, attempts, reaches })
}
