//! The in-memory status of each member and of the whole fleet, for the console and the metrics.
//!
//! Invariant: each kind of problem that a member has is logged once, however often it recurs before
//! the member recovers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Clock, ConsumerName, Notice, RelayId, Timestamp, codes};
use postrider_relay::{DeliveryLog, Slots, SystemClock};
use tokio::time::Instant;

use super::spec::Spec;
use super::summary::{Counts, MemberState, RelayFacts, Report};
use crate::handle::RouteHandle;
use crate::reason::Reason;

/// The age at which a failing member's counts are old. A running relay counts every 10 s, and a
/// member backs off for 30 s by default.
const COUNTS_OLD_AFTER: Duration = Duration::from_secs(35);

/// One member or route at one moment.
#[derive(Debug, Clone, Default)]
pub struct MemberSnapshot {
    /// The member's name.
    pub name: String,
    /// The member's labels.
    pub labels: BTreeMap<String, String>,
    /// What the member is doing.
    pub state: MemberState,
    /// When the member entered its current state.
    pub since: Timestamp,
    /// The set of members that this one is in. Relays divide a fleet by leasing these sets, called
    /// slots. `None` without `[fleet.control]`.
    pub slot: Option<u32>,
    /// Why the member fails, if it does.
    pub problem: Option<Notice>,
    /// The counts, which are as old as its relay's last read.
    pub counts: Counts,
    /// Events that this process has delivered.
    pub published: u64,
    /// How often this process has started the member's relay.
    pub wakes: u64,
    /// The number of connections that the member may have open now.
    pub connections: usize,
}

/// The status of one member or route.
#[derive(Default)]
pub(super) struct Row {
    pub(super) snapshot: MemberSnapshot,
    pub(super) spec: Option<Spec>,
    /// Why the list of members refuses this member: its file or row is invalid, or another member
    /// has the same outbox.
    pub(super) refusal: Option<Notice>,
    /// The error of the last check for work, or of the last run of the member's relay.
    pub(super) failure: Option<Notice>,
    /// The first problem that the source last reported about itself. It outlasts a sleep.
    pub(super) source_problem: Option<Notice>,
    /// The sinks at which most attempts failed when they last had any.
    pub(super) failing_sinks: BTreeSet<ConsumerName>,
    /// The codes of the problems that were logged since the member last worked.
    pub(super) logged_codes: BTreeSet<Option<&'static str>>,
    /// The replication slots that the member's relay last read.
    pub(super) slots: Vec<String>,
    /// The member's latest deliveries, which outlast each run of its relay.
    pub(super) deliveries: DeliveryLog,
    /// The member's route, while its relay runs and is not stopping.
    pub(super) route: Option<RouteHandle>,
    /// Each [`Visit`](super::Visit), such as a request of the console, holds a clone while it uses
    /// the member's running relay. The relay is not put to sleep meanwhile.
    pub(super) visits: Arc<()>,
    /// When this relay last read the counts in `snapshot`. `None` if it has not read them since it
    /// got the member.
    pub(super) counted_at: Option<Timestamp>,
    /// Whether the member sleeps with a paused backlog or a `source_problem` that may have changed.
    pub(super) is_count_due: bool,
    pub(super) shared: Option<SharedReport>,
    /// Since when the member's report has been old or absent without a break.
    pub(super) outdated_since: Option<Instant>,
}

impl Row {
    /// Sets the member's state to `state`, or to `Failing` if the member has a problem. Logs each
    /// new problem and each recovery.
    pub(super) fn show(&mut self, state: MemberState) {
        let mut reasons = self.route.iter().flat_map(RouteHandle::list_reasons);
        let side_fault = reasons.find(Reason::is_side_fault).map(|reason| reason.to_notice());
        let known = [&self.failure, &self.refusal, &self.source_problem, &side_fault];
        let problem = known.into_iter().find_map(Option::as_ref);
        let member = self.snapshot.name.as_str();
        if problem.is_none() {
            self.logged_codes.clear();
        }
        match (&self.snapshot.problem, problem) {
            (_, Some(problem)) if self.logged_codes.insert(problem.code_id()) => tracing::warn!(
                event = "member_failed",
                member,
                error = &**problem,
                code = problem.code_id(),
                "the member fails and is retried; the others go on"
            ),
            (Some(_), None) if state != MemberState::Elsewhere => {
                tracing::info!(event = "member_recovered", member, "the member works again");
            }
            _ => {}
        }
        self.snapshot.problem = problem.cloned();
        // A member sleeps only after a check has found that its counts are still right.
        if state == MemberState::Asleep {
            self.counted_at = Some(SystemClock.now());
        }
        let state = problem.map_or(state, |_| MemberState::Failing);
        if state != self.snapshot.state || self.snapshot.since == Timestamp::default() {
            self.snapshot.state = state;
            self.snapshot.since = SystemClock.now();
        }
    }

    /// Logs that the member has left the list, and names the replication slots that stay behind.
    pub(super) fn report_removal(&self) {
        let member = self.snapshot.name.as_str();
        let slots = (!self.slots.is_empty()).then(|| self.slots.join(", "));
        tracing::warn!(
            event = "member_removed",
            member,
            slots,
            "the member has left the list; its events wait, and its replication slots stay"
        );
    }

    /// Shows that another relay serves the member, and clears the figures that only that relay
    /// knows.
    pub(super) fn show_elsewhere(&mut self) {
        self.keep_last_report();
        (self.failure, self.source_problem) = (None, None);
        self.failing_sinks.clear();
        self.snapshot.counts = Counts::default();
        self.show(MemberState::Elsewhere);
    }

    /// Keeps this relay's figures as old ones, until the member's next relay reports its own.
    pub(super) fn keep_last_report(&mut self) {
        if self.counted_at.is_some() {
            let report = Report { is_old: true, ..self.build_report() };
            self.shared = Some(SharedReport { report, author: None, read_at: Instant::now() });
            self.counted_at = None;
        }
    }

    /// Returns the report of a member that this relay serves. Until this relay has read the
    /// member's database, the counts are those of the member's former relay.
    pub(super) fn build_report(&self) -> Report {
        let MemberSnapshot { state, counts, .. } = self.snapshot;
        let counts =
            self.counted_at.map(|_| counts).or_else(|| self.shared.as_ref()?.report.counts);
        let is_old = self.counted_at.map_or(counts.is_some(), |at| {
            state == MemberState::Failing && SystemClock.now().since(at) > COUNTS_OLD_AFTER
        });
        let state = if state == MemberState::Elsewhere { MemberState::Waiting } else { state };
        let code = self.snapshot.problem.as_ref().and_then(|problem| problem.code);
        Report { state, code, counts, is_old, has_failing_sink: !self.failing_sinks.is_empty() }
    }

    pub(super) fn take_snapshot(&self) -> MemberSnapshot {
        let labels = self.spec.as_ref().map(Spec::list_labels).unwrap_or_default();
        MemberSnapshot { labels, ..self.snapshot.clone() }
    }
}

/// The last report about a member from before this relay served it, or while it does not.
pub(super) struct SharedReport {
    pub(super) report: Report,
    /// `None` for this relay's own last report.
    pub(super) author: Option<RelayId>,
    pub(super) read_at: Instant,
}

/// What this relay has learnt about the other relays.
#[derive(Default)]
pub(super) struct Peers {
    /// The holder of each slot, as of the last read of the leases.
    pub(super) holders: BTreeMap<u32, RelayId>,
    pub(super) facts: BTreeMap<RelayId, (RelayFacts, Instant)>,
    /// Events that the other relays have delivered since this relay first read their summaries.
    pub(super) published: u64,
}

/// What a problem of the whole fleet concerns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Concern {
    List,
    Shrunk,
    OpeningControl,
    Placement,
    TooManyServers,
    Server(Arc<str>),
    OrphanedSlot,
}

/// The status of a fleet. The supervisor writes it, and `FleetHandle` reads it.
#[derive(Default)]
pub(super) struct Board {
    pub(super) is_fleet: bool,
    pub(super) rows: BTreeMap<String, Row>,
    pub(super) problems: BTreeMap<Concern, Notice>,
    /// Why the process is not ready.
    pub(super) unready: Option<&'static str>,
    /// Whether a route has ever opened its source in this process.
    pub(super) has_reached_database: bool,
    /// This relay's id in the control database, and its slots. `None` without that database.
    pub(super) relay: Option<RelayId>,
    pub(super) slots: Option<Slots>,
    pub(super) peers: Peers,
    /// Events that this relay has delivered for members that have left the list.
    pub(super) published_of_removed: u64,
    pub(super) connections: usize,
    pub(super) wakes: u64,
    pub(super) checks: u64,
}

impl Board {
    /// Says why the process is not ready. A process that reaches no route's database has a wrong
    /// address or login, and must not replace one that works.
    pub(super) fn explain_unready(&mut self) -> Option<Notice> {
        if let Some(text) = self.unready {
            return Some(codes::RELAY_READY.notice(text));
        }
        let mut routes = self.rows.values().filter_map(|row| row.route.as_ref());
        self.has_reached_database = self.has_reached_database
            || self.is_fleet
            || routes.any(|route| route.started.borrow().is_ok());
        if self.has_reached_database {
            return None;
        }
        let text = "the relay has reached none of its routes' databases";
        let cause = self.rows.values().find_map(|row| row.snapshot.problem.clone());
        Some(cause.map_or(codes::RELAY_READY.notice(text), |it| it.prefixed(&format!("{text}: "))))
    }

    pub(super) fn set_problem(&mut self, concern: Concern, problem: Option<Notice>) {
        // Problems of the control database are already logged by the code that retries them.
        let is_logged = !matches!(concern, Concern::OpeningControl | Concern::Placement);
        if let Some(problem) = problem {
            if self.problems.insert(concern, problem.clone()).is_none() && is_logged {
                tracing::warn!(event = "fleet_problem", code = problem.code_id(), "{problem}");
            }
        } else if let Some(old) = self.problems.remove(&concern)
            && is_logged
        {
            tracing::info!(event = "fleet_recovered", was = &*old, "a problem has ended");
        }
    }

    /// Counts the events that this relay has delivered for the members in the list.
    pub(super) fn count_published(&self) -> u64 {
        self.rows.values().map(|row| row.snapshot.published).sum()
    }
}
