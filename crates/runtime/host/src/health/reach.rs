//! Finds out which sinks a relay reaches, and makes it give way to a peer that reaches more.
//!
//! Invariant: a relay steps aside only if a peer has succeeded at a sink after this relay failed
//! there, and this relay has then failed again. For a peer without events, a passed check counts as
//! that success. So an outage for all moves no lease among relays that have events, neither when it
//! begins nor when it ends. Leases alone keep the order, whatever is decided here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{ConsumerName, Control, Notice, Sink, codes};
use postrider_relay::{AttemptCounts, Fault, RelaySinks, RelayStatus, SinkSnapshot};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument;

/// The timeout of `Sink::check`, and the longest pause between two checks of a suspect sink.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// A sink is suspect once it has had events for this long, and has confirmed none.
const SUSPECT_AFTER: Duration = Duration::from_secs(3);
/// For how long a sink counts as failing after it has refused several events, which are parked.
const REFUSAL_TTL: Duration = Duration::from_secs(30);
/// How long a relay stays aside for a sink that passes its check. Only sending events again can
/// show that such a sink works, and each failed try delays those events.
const REST: Duration = Duration::from_secs(300);
/// What is left of that time if an idle peer has taken the events, and they fail there too. In an
/// outage for all, it keeps the two from passing the events back and forth every few seconds.
const SHORT_REST: Duration = Duration::from_secs(60);
/// For how long a peer must neither confirm nor fail to count as idle. A peer that has events
/// notices an outage within this time.
const IDLE_AFTER: Duration = SUSPECT_AFTER.saturating_mul(2);
/// How long a relay with only a [`FEW`] failing events waits for another one before it gives way.
/// They may all be bad, and a needless handover costs a [`REST`]. The handover must still come
/// before refused events are parked, which is after twice this time.
const PATIENCE: Duration = Duration::from_secs(20);
const FEW: u64 = 8;

/// How well a relay reaches a sink, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Reach {
    /// The last check has failed.
    Down,
    /// Events wait or are refused, and none is confirmed.
    Failing,
    /// The sink worked when it was last tried.
    Assumed,
    /// A check has passed since the sink became suspect.
    Checked,
    /// An event was confirmed since the sink became suspect.
    Delivering,
}

impl Reach {
    fn is_bad(self) -> bool {
        self <= Self::Failing
    }

    /// Compares like with like: a passed check proves nothing against failed events, because a
    /// destination may accept every relay's connection and no relay's event.
    fn is_better(self, other: Self) -> bool {
        (other == Self::Down && self >= Self::Checked)
            || (other.is_bad() && self == Self::Delivering)
    }
}

pub(super) type Reaches = BTreeMap<ConsumerName, Reach>;

/// Returns the sinks that `one` reaches and `other` does not.
fn list_gains<'a>(one: &Reaches, other: &'a Reaches) -> Vec<&'a ConsumerName> {
    let is_gain =
        |sink: &&ConsumerName| one.get(*sink).is_some_and(|it| it.is_better(other[*sink]));
    other.keys().filter(is_gain).collect()
}

/// Returns the sinks whose events fail at `own`, and for which `peer` has had none to try.
fn list_untried<'a>(peer: &Reaches, own: &'a Reaches) -> Vec<&'a ConsumerName> {
    let is_untried = |sink: &&ConsumerName| {
        own[*sink] == Reach::Failing && peer.get(*sink) == Some(&Reach::Checked)
    };
    own.keys().filter(is_untried).collect()
}

/// Returns whether `peer` reaches every sink that `own` reaches.
fn is_covered(own: &Reaches, peer: &Reaches) -> bool {
    own.iter().all(|(sink, reach)| reach.is_bad() || peer.get(sink).is_some_and(|it| !it.is_bad()))
}

/// Returns whether a fault only says that the first check of its sink is under way.
pub(super) fn is_unchecked(fault: &Fault) -> bool {
    fault.cause == Some(codes::RELAY_READY)
}

/// Checks a sink, and logs a failure unless `is_known`.
pub(crate) async fn check(
    name: ConsumerName,
    sink: Arc<dyn Sink>,
    is_known: bool,
) -> Option<Notice> {
    let name = name.as_str();
    let result = tokio::time::timeout(CHECK_TIMEOUT, sink.check()).await;
    match &result {
        Ok(Err(error)) if !is_known => tracing::warn!(
            event = "sink_check_failed",
            sink = name,
            error = error.chain(),
            code = error.code_id(),
            "the sink is not usable yet; retrying"
        ),
        Err(_) if !is_known => tracing::warn!(
            event = "sink_check_timed_out",
            sink = name,
            "the sink did not answer within 10 s; retrying"
        ),
        _ => {}
    }
    let mut notice = match result {
        Ok(result) => result.err()?.to_notice(),
        Err(_) => "it did not answer within 10 s".to_owned().into(),
    };
    notice.code.get_or_insert(codes::SINK_START);
    Some(notice.prefixed(&format!("sink {name} fails its check: ")))
}

/// What a relay has learnt about one sink. The time of a check or an attempt is one at or before
/// its start, so that an old result never looks new.
#[derive(Default)]
struct Probe {
    sink: Option<Arc<dyn Sink>>,
    /// Whether the sink has not worked since the relay's start.
    is_unproven: bool,
    is_checking: bool,
    checked_at: Option<Instant>,
    /// Why the last check failed, and since when checks fail.
    error: Option<(Notice, Instant)>,
    /// The confirmed events and the failed attempts at the last look, and its time.
    seen: (u64, u64, Option<Instant>),
    confirmed_at: Option<Instant>,
    failed_at: Option<Instant>,
    /// Since when this relay or a peer does not reach the sink.
    suspected_at: Option<Instant>,
    /// Since when several events have failed here, with no confirmation between them.
    several_failed_at: Option<Instant>,
    /// Whether the relay still waits for an event that could show that the sink works.
    is_patient: bool,
    rests_until: Option<Instant>,
    /// Whether an idle peer has got this relay's events, and has not shown a result yet.
    is_peer_trying: bool,
}

impl Probe {
    /// Takes the sink's latest counts. Returns `None` until the sink was tried.
    fn observe(
        &mut self,
        sink: &SinkSnapshot,
        counts: AttemptCounts,
        now: Instant,
    ) -> Option<Reach> {
        let (published, failures, before) = self.seen;
        self.seen = (sink.published, sink.failures, Some(now));
        if sink.failures > failures {
            self.failed_at = before;
        }
        if sink.published > published {
            self.confirmed_at = before;
            self.several_failed_at = None;
            self.error = None;
            self.is_unproven = false;
        }
        self.several_failed_at =
            counts.is_sink_suspect.then(|| self.several_failed_at.unwrap_or(now));
        self.is_patient = self.error.is_none()
            && counts.is_proven
            && sink.outstanding <= FEW
            && self.several_failed_at.is_some_and(|at| now < at + PATIENCE);
        let is_waiting = sink.outstanding > 0 && sink.since_progress >= SUSPECT_AFTER;
        let is_refused =
            counts.is_sink_suspect && self.failed_at.is_some_and(|at| now < at + REFUSAL_TTL);
        let is_silent = self.confirmed_at.is_none_or(|at| now >= at + 2 * SUSPECT_AFTER);
        let is_fresh = |time| self.suspected_at.is_some() && time >= self.suspected_at;
        Some(match self.error {
            Some(_) => Reach::Down,
            None if self.is_unproven => return None,
            None if (is_waiting || is_refused) && is_silent => Reach::Failing,
            None if self.rests_until > Some(now) => Reach::Failing,
            None if is_fresh(self.confirmed_at) => Reach::Delivering,
            None if is_fresh(self.checked_at) => Reach::Checked,
            None => Reach::Assumed,
        })
    }

    /// Shortens the rest if the peers that were to try the events fail too.
    fn judge_try(&mut self, peers: &[Reach], now: Instant) {
        if self.is_peer_trying && peers.contains(&Reach::Delivering) {
            self.is_peer_trying = false;
        } else if self.is_peer_trying && peers.iter().any(|reach| reach.is_bad()) {
            self.is_peer_trying = false;
            self.rests_until = self.rests_until.min(Some(now + SHORT_REST));
        }
    }

    /// A sink that fails is checked ever more rarely. One that passes is checked only for a peer.
    fn is_check_due(&self, has_peers: bool, now: Instant) -> bool {
        let latest = self.checked_at.max(self.confirmed_at);
        let has_waited = |pause| latest.is_none_or(|at| now >= at + pause);
        match &self.error {
            _ if self.is_checking => false,
            Some((_, since)) => {
                has_waited(((now - *since) / 4).clamp(SUSPECT_AFTER, CHECK_TIMEOUT))
            }
            None if self.is_unproven => true,
            None if !has_peers || self.suspected_at.is_none() => false,
            None => latest < self.suspected_at || has_waited(CHECK_TIMEOUT),
        }
    }

    fn describe(&self, sink: &ConsumerName, status: &RelayStatus) -> Notice {
        let aside = format!("this relay stands aside, because sink {sink} works only for another");
        match (&self.error, status.list_failures(sink).first()) {
            (Some((error, _)), _) => error.clone(),
            (_, Some(last)) if !self.is_unproven => {
                Notice::new(last.error.code(), format!("{}; {aside}", last.error.chain()))
            }
            _ => codes::RELAY_READY.notice(format!("sink {sink} has not passed its check yet")),
        }
    }
}

/// Watches a relay's sinks.
pub(crate) struct SinkProbes {
    status: RelayStatus,
    sinks: RelaySinks,
    probes: BTreeMap<ConsumerName, Probe>,
    checks: JoinSet<(ConsumerName, Instant, Option<Notice>)>,
    own: Reaches,
    /// Since when a peer reaches more.
    outdone_at: Option<Instant>,
    /// Since when a peer has had no events for a sink that fails here.
    untried_at: Option<Instant>,
    has_given_way: bool,
}

impl SinkProbes {
    /// Starts the first checks. Until they pass, the relay is not ready, and stands aside.
    pub(crate) fn start(status: RelayStatus, sinks: RelaySinks) -> Self {
        let new = |sink: SinkSnapshot| (sink.name, Probe { is_unproven: true, ..Probe::default() });
        let probes = status.snapshot().sinks.into_iter().map(new).collect();
        status.aside().send_replace(true);
        status.begin_comparing();
        let (checks, own, outdone_at, untried_at, has_given_way) = Default::default();
        let mut all =
            Self { status, sinks, probes, checks, own, outdone_at, untried_at, has_given_way };
        all.update(&[]);
        all
    }

    /// Waits for a check to end. Returns `None` at once if none runs. Cancel-safe.
    pub(super) async fn finish_check(&mut self) -> Option<()> {
        let (name, began, error) = self.checks.join_next().await?.ok()?;
        let probe = self.probes.get_mut(&name)?;
        let since = probe.error.as_ref().map_or(began, |(_, since)| *since);
        probe.is_checking = false;
        probe.checked_at = Some(began);
        probe.is_unproven &= error.is_some();
        if probe.error.is_some() && error.is_none() {
            // The events failed while the sink was out of reach. They must not count as refusals,
            // which would keep the relay aside after the repair.
            probe.failed_at = None;
        }
        probe.error = error.map(|error| (error, since));
        Some(())
    }

    /// Judges each sink, and starts the checks that are due. Returns what the peers need to know,
    /// which is nothing while no sink is suspect.
    pub(super) fn update(&mut self, peers: &[Reaches]) -> Reaches {
        let now = Instant::now();
        let is_aside = *self.status.aside().borrow();
        let controls = self.status.watch_controls().borrow().clone();
        let mut sinks = self.status.snapshot().sinks;
        self.probes.retain(|name, _| sinks.iter().any(|sink| sink.name == *name));
        // A paused sink is often down on purpose, and no relay needs to reach it.
        sinks.retain(|sink| {
            let pause = Control::Pause { sink: sink.name.clone(), partition: None };
            controls.iter().all(|active| active.control != pause)
        });
        self.own.clear();
        let mut problems = Vec::new();
        let mut has_suspect = false;
        for snapshot @ SinkSnapshot { name, .. } in &sinks {
            let probe = self.probes.entry(name.clone()).or_default();
            let old = std::mem::replace(&mut probe.sink, self.sinks.find(name));
            // A reload that replaces the sink may have corrected it.
            if !is_aside || !old.zip(probe.sink.as_ref()).is_some_and(|(a, b)| Arc::ptr_eq(&a, b)) {
                probe.rests_until = None;
            }
            let reach = probe.observe(snapshot, self.status.count_attempts(name), now);
            let others = Vec::from_iter(peers.iter().filter_map(|peer| peer.get(name).copied()));
            probe.judge_try(&others, now);
            let is_suspected = others.into_iter().chain(reach).any(Reach::is_bad);
            probe.suspected_at = is_suspected.then(|| probe.suspected_at.unwrap_or(now));
            has_suspect |= is_suspected;
            self.own.extend(reach.map(|reach| (name.clone(), reach)));
            if probe.is_unproven || (is_aside && reach.is_some_and(Reach::is_bad)) {
                problems.push((name.clone(), probe.describe(name, &self.status)));
            }
            if probe.is_check_due(!peers.is_empty(), now)
                && let Some(sink) = probe.sink.clone()
            {
                probe.is_checking = true;
                let checking = check(name.clone(), sink, probe.error.is_some()).in_current_span();
                let name = name.clone();
                self.checks.spawn(async move { (name, now, checking.await) });
            }
        }
        if is_aside && problems.is_empty() {
            self.status.aside().send_replace(false);
        }
        self.status.record_sink_problems(problems);
        if has_suspect { self.own.clone() } else { Reaches::new() }
    }

    /// Steps aside for a peer that reaches more, or returns to help one that reaches less. An idle
    /// peer can show that only with events, so it gets those that keep failing here.
    pub(super) fn give_way(&mut self, peers: &[Reaches]) {
        let Self { own, probes, status, .. } = self;
        let now = Instant::now();
        let covering = peers.iter().filter(|peer| is_covered(own, peer));
        let lost = Vec::from_iter(covering.clone().flat_map(|it| list_gains(it, own)));
        let untried = Vec::from_iter(covering.flat_map(|it| list_untried(it, own)));
        self.outdone_at = (!lost.is_empty()).then(|| self.outdone_at.unwrap_or(now));
        self.untried_at = (!untried.is_empty()).then(|| self.untried_at.unwrap_or(now));
        let is_aside = *status.aside().borrow();
        if is_aside {
            (self.outdone_at, self.untried_at) = (None, None);
            if lost.is_empty() && peers.iter().any(|it| !list_gains(own, it).is_empty()) {
                status.aside().send_replace(false);
            }
            return;
        }
        if std::mem::take(&mut self.has_given_way) {
            tracing::info!(event = "relay_returned", "taking a share of the partitions again");
        }
        let lost = lost.into_iter().map(|sink| (sink, false));
        for (sink, is_peer_idle) in lost.chain(untried.into_iter().map(|sink| (sink, true))) {
            let idle_at = self.untried_at.map(|at| at + IDLE_AFTER);
            let outdone_at = if is_peer_idle { idle_at } else { self.outdone_at };
            let Some(probe) = probes.get_mut(sink) else { continue };
            let failed_at = if probe.error.is_some() { probe.checked_at } else { probe.failed_at };
            let counts = status.count_attempts(sink);
            if probe.error.is_none() && !counts.is_sink_suspect {
                // The few events that fail are the likely cause, and the peer shows that there is
                // no outage. So their attempts count, although this relay has no other events.
                if counts.is_proven && !is_peer_idle {
                    status.record_confirmed_elsewhere(sink);
                }
            } else if failed_at >= outdone_at && !probe.is_patient {
                tracing::warn!(
                    event = "relay_stepped_aside",
                    %sink, "another relay reaches this sink; handing all partitions over"
                );
                probe.rests_until = probe.error.is_none().then(|| now + REST);
                probe.is_peer_trying = is_peer_idle;
                status.aside().send_replace(true);
                self.has_given_way = true;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Reach::{Assumed, Checked, Delivering, Down, Failing};
    use super::*;

    fn is_outdone(own: &[Reach], peer: &[Reach]) -> bool {
        let names = ["first", "second"].map(|name| ConsumerName::new(name).expect("a name"));
        let [own, peer] = [own, peer]
            .map(|all| Reaches::from_iter(names.iter().cloned().zip(all.iter().copied())));
        is_covered(&own, &peer) && !list_gains(&peer, &own).is_empty()
    }

    #[test]
    fn only_a_fresh_success_of_the_same_kind_outdoes_a_failure() {
        assert!(is_outdone(&[Down], &[Checked]));
        assert!(is_outdone(&[Failing, Down], &[Delivering, Down]));
        assert!(!is_outdone(&[Down], &[Assumed]));
        assert!(!is_outdone(&[Failing], &[Checked]));
    }

    #[test]
    fn a_peer_must_reach_every_sink_that_the_relay_reaches() {
        assert!(is_outdone(&[Down, Assumed], &[Checked, Assumed]));
        assert!(!is_outdone(&[Down, Assumed], &[Checked, Failing]));
        assert!(!is_outdone(&[Down, Assumed], &[Checked]));
    }

    #[test]
    fn only_a_failure_of_the_peer_that_tries_the_events_shortens_the_rest() {
        let now = Instant::now();
        let find_rest = |rounds: &[&[Reach]]| {
            let rests_until = Some(now + REST);
            let mut probe = Probe { rests_until, is_peer_trying: true, ..Probe::default() };
            rounds.iter().for_each(|peers| probe.judge_try(peers, now));
            probe.rests_until.map(|until| until - now)
        };
        assert_eq!(find_rest(&[&[Checked], &[Failing], &[Delivering]]), Some(SHORT_REST));
        assert_eq!(find_rest(&[&[Checked], &[Delivering], &[Failing]]), Some(REST));
        assert_eq!(find_rest(&[&[Failing, Delivering]]), Some(REST));
    }

    #[test]
    fn two_relays_never_give_way_to_each_other() {
        let all = [Reach::Down, Reach::Failing, Reach::Assumed, Reach::Checked, Reach::Delivering];
        let pairs = all.map(|first| all.map(|second| [first, second])).concat();
        for one in &pairs {
            for other in &pairs {
                assert!(!(is_outdone(one, other) && is_outdone(other, one)), "{one:?} {other:?}");
            }
        }
    }
}
