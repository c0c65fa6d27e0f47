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
use postrider_core::{ConsumerName, GroupName, Result, codes};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::reach::{Reach, Reaches, SinkProbes, is_unchecked};
use super::sink::{RecentAttempts, SinkCondition};
use super::witness::Witness;
use crate::bulletin::{Bulletin, HEALTH, Posting, ROUND, describe_failure};
use crate::config::Config;
use crate::reason::{Reason, merge_reasons};
use crate::running::RunningRelay;

/// The other relays' postings. The head is the relay's id. A detail is a [`Witness`], or a JSON
/// array, whose length tells which field of a [`Report`] it belongs to.
type Postings = BTreeMap<String, Posting>;

/// The time after which a round is given up, so that a database that hangs leaves no old fault.
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);

/// What another relay has posted.
#[derive(Default)]
pub(crate) struct Report {
    pub(crate) faults: Vec<(Reason, SinkCondition)>,
    /// Only the sinks that are failing.
    pub(super) attempts: Vec<(ConsumerName, RecentAttempts)>,
    pub(super) reaches: Reaches,
}

impl Report {
    fn parse(posting: &Posting, config: &Config) -> Self {
        let mut report = Self::default();
        let witnesses = posting.details.iter().filter_map(|text| serde_json::from_str(text).ok());
        let witnesses: Vec<Witness> = witnesses.collect();
        for text in &posting.details {
            if let Ok((sink, all, failed, is_blocked)) = serde_json::from_str(text) {
                report.attempts.push((sink, RecentAttempts { all, failed, is_blocked }));
            } else if let Ok((sink, level)) = serde_json::from_str::<(_, usize)>(text) {
                report.reaches.extend(Reach::ALL.get(level).map(|reach| (sink, *reach)));
            } else {
                report.faults.extend(parse_fault(&posting.head, text, &witnesses, config));
            }
        }
        report
    }
}

/// Returns the lasting faults that a group's relays have posted, one for each cause.
pub async fn read_reasons(opened: &OpenSource, config: &Config, group: &GroupName) -> Vec<Reason> {
    // An error is ignored, because the caller's other reads report a failing database.
    let bulletin = Bulletin::about(&opened.store, group, HEALTH, "");
    let postings: Postings = bulletin.read().await.unwrap_or_default();
    let faults = postings.values().flat_map(|posting| Report::parse(posting, config).faults);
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
        loop {
            tokio::select! {
                () = sleep(pause) => {}
                Some(()) = probes.finish_check() => {}
            }
            let config = current.borrow().clone();
            let details = format_details(&relay, &config, &probes.update(&relay.peers.borrow()));
            pause = if details.is_empty() { ROUND.max(idle_poll) } else { ROUND };
            // An error is ignored, because the relay itself reports a database that fails.
            let round = timeout(ROUND_TIMEOUT, exchange(&relay, details, &mut bulletin)).await;
            let postings = round.ok().and_then(Result::ok).unwrap_or_default();
            let peers = postings.values().map(|posting| Report::parse(posting, &config));
            relay.peers.send_replace(peers.collect());
            probes.give_way(&relay.peers.borrow());
            probes.update(&relay.peers.borrow());
        }
    };
    stop.run_until_cancelled(rounds).await;
    bulletin.withdraw().await;
}

async fn exchange(
    relay: &RunningRelay,
    details: Vec<String>,
    bulletin: &mut Bulletin,
) -> Result<Postings> {
    if !details.is_empty() {
        return bulletin.exchange(&Posting { head: relay.id.to_string(), details }).await;
    }
    bulletin.withdraw().await;
    let is_alone = relay.peers.borrow().is_empty() && has_all_partitions(relay);
    if is_alone { Ok(Postings::new()) } else { bulletin.read().await }
}

fn has_all_partitions(relay: &RunningRelay) -> bool {
    let held = relay.status.snapshot().partitions;
    let known = relay.progress.borrow().clone();
    !held.is_empty() && known.list_sink_rows().all(|row| row.ended || held.contains(&row.partition))
}

fn format_details(relay: &RunningRelay, config: &Config, reaches: &Reaches) -> Vec<String> {
    let sinks = relay.status.snapshot().sinks;
    let mut faults = relay.status.list_faults();
    let mut details = Vec::new();
    // A relay that is drained or cannot use its database is no help to a peer.
    if faults.iter().all(|fault| fault.is_of_sink) {
        details.extend(reaches.iter().map(|(sink, reach)| json!([sink, *reach as u8])));
    }
    // A start and a drain make a relay unready too, but are no failures.
    faults.retain(|fault| (fault.sink.is_some() || fault.cause.is_some()) && !is_unchecked(fault));
    let witnesses = faults.iter().filter_map(|fault| Witness::new(fault, &relay.status, config));
    details.extend(witnesses.map(|witness| json!(witness)));
    details.extend(faults.into_iter().chain(relay.status.find_pruning_fault()).map(|fault| {
        let condition = SinkCondition::of(&fault, &sinks).as_str();
        let sink = if fault.is_of_sink { fault.sink } else { None };
        let cause = fault.cause.unwrap_or(fault.code);
        json!([sink, condition, fault.code.id, cause.id, fault.is_unready])
    }));
    let failing = RecentAttempts::list_own(relay).into_iter().filter(|(_, one)| one.is_failing());
    details.extend(failing.map(|(sink, one)| json!([sink, one.all, one.failed, one.is_blocked])));
    details.iter().map(ToString::to_string).collect()
}

fn parse_fault(
    relay: &str,
    text: &str,
    witnesses: &[Witness],
    config: &Config,
) -> Option<(Reason, SinkCondition)> {
    let (sink, word, effect, cause, is_unready): (Option<ConsumerName>, &str, &str, &str, bool) =
        serde_json::from_str(text).ok()?;
    let condition = SinkCondition::FAULTY.into_iter().find(|one| one.as_str() == word)?;
    let witness = witnesses.iter().find(|one| one.is_of(sink.as_ref(), effect, cause));
    let effect = config.kinds.find_code(effect).unwrap_or(codes::RELAY_READY);
    let code = config.kinds.find_code(cause).unwrap_or(effect);
    let subject = sink.as_ref().map(|sink| format!("sink {sink}: ")).unwrap_or_default();
    let text = match witness {
        Some(witness) => witness.describe(relay, code, effect),
        None => describe_failure(relay, Some(code)).prefixed(&subject).into(),
    };
    let relays = vec![relay.to_owned()];
    let reason = Reason { sink, is_unready, relays, ..Reason::new(effect, code, text) };
    // The other relays deliver in place of one that stands aside.
    let condition =
        if witness.is_some_and(|it| it.is_aside) { SinkCondition::Flowing } else { condition };
    let stuck = witness.map(Witness::list_stuck).unwrap_or_default();
    Some((reason.with_stuck(stuck, &config.format_selection()), condition))
}
