//! What a relay of a fleet shares about itself and its members, and how that is stored.
//!
//! Invariant: a summary holds names, states, numbers and error codes, and never an error's text, a
//! label or an address. Relays of other releases read it, so a new format needs a new [`SUBJECT`].

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_core::Code;

use crate::bulletin::hash_text;

/// The subject under which summaries are posted.
pub(super) const SUBJECT: &str = "summary";

/// A stored [`Report`], in the order of its fields.
type StoredReport = (String, Option<String>, Option<[u64; 4]>, bool, bool);
/// A stored [`RelayFacts`], in the order of its fields.
type StoredFacts = (u64, bool, u64, Option<String>, String);
/// A stored [`Summary`], in the order of its fields.
pub(super) type Posting = (StoredFacts, u32, StoredReport, BTreeMap<String, StoredReport>);

/// What a member is doing, worst first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberState {
    /// The member's file or row is invalid, or its database or a sink fails.
    Failing,
    /// The member waits to be checked for work, or for free connections to run its relay.
    #[default]
    Waiting,
    /// The member's relay runs.
    Awake,
    /// The member has nothing to do, and holds no lease.
    Asleep,
    /// The member is left to another relay: this relay does not hold the lease of the member's
    /// slot, a set of members (see `slots` in `[fleet]`).
    Elsewhere,
}

impl MemberState {
    /// All states, worst first.
    pub const ALL: [Self; 5] =
        [Self::Failing, Self::Waiting, Self::Awake, Self::Asleep, Self::Elsewhere];

    /// Returns the state's name in metrics and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Failing => "failing",
            Self::Waiting => "waiting",
            Self::Awake => "awake",
            Self::Asleep => "asleep",
            Self::Elsewhere => "elsewhere",
        }
    }
}

/// The counts from a member's database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of events beyond the checkpoints.
    pub pending: u64,
    /// The age of the oldest pending event. Relays share it in whole seconds.
    pub lag: Duration,
    /// Dead letters that are kept.
    pub dead_letters: u64,
    /// Pauses in force.
    pub pauses: u64,
}

/// What the relay that serves a member knows about it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Report {
    /// Never `Elsewhere`.
    pub(super) state: MemberState,
    /// The code of the problem, if the member fails.
    pub(super) code: Option<&'static Code>,
    /// `None` until a relay has read the member's database.
    pub(super) counts: Option<Counts>,
    pub(super) is_old: bool,
    /// Whether most attempts fail at one of the member's sinks.
    pub(super) has_failing_sink: bool,
}

/// What a relay says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RelayFacts {
    /// The number of slots (sets of members) whose lease the relay holds.
    pub slots: u64,
    /// Whether an operator has drained the relay.
    pub is_drained: bool,
    /// Events that the relay has delivered since its start.
    pub published: u64,
    /// The code of its first problem that concerns no single member.
    pub problem: Option<&'static Code>,
    /// The program's version.
    pub version: String,
}

/// The summary of another relay. It names only the members that differ from most, so its size does
/// not grow with the number of idle members.
#[derive(Debug)]
pub(super) struct Summary {
    pub(super) facts: RelayFacts,
    /// The [`hash_names`] of all members that the relay serves.
    pub(super) names: u32,
    /// The report of each of those members that is not in `unusual`.
    pub(super) usual: Report,
    pub(super) unusual: BTreeMap<String, Report>,
}

/// Returns a hash of a set of names, in any order.
pub(super) fn hash_names<'a>(names: impl Iterator<Item = &'a str>) -> u32 {
    names.map(hash_text).fold(0, u32::wrapping_add)
}

/// Returns the posting of a relay that serves the members in `reports`.
pub(super) fn format_summary(facts: &RelayFacts, reports: &[(String, Report)]) -> Posting {
    let stored = Vec::from_iter(reports.iter().map(|(name, one)| (name, format_report(*one))));
    let mut frequencies = BTreeMap::<&StoredReport, usize>::new();
    for (_, report) in &stored {
        *frequencies.entry(report).or_default() += 1;
    }
    let usual = frequencies.into_iter().max_by_key(|(_, count)| *count);
    let usual = usual.map_or_else(|| format_report(Report::default()), |(one, _)| one.clone());
    let names = hash_names(reports.iter().map(|(name, _)| name.as_str()));
    let problem = facts.problem.map(|code| code.id.to_owned());
    let facts: StoredFacts =
        (facts.slots, facts.is_drained, facts.published, problem, facts.version.clone());
    let unusual = stored.into_iter().filter(|(_, report)| *report != usual);
    let unusual = unusual.map(|(name, report)| (name.clone(), report)).collect();
    (facts, names, usual, unusual)
}

/// Reads a relay's posting. Returns `None` if any part is unreadable, because a member whose report
/// was skipped would look like most members. `codes` are the codes that this build knows.
pub(super) fn parse_summary(posting: Posting, codes: &[&'static Code]) -> Option<Summary> {
    let (facts, names, usual, unusual) = posting;
    let (slots, is_drained, published, problem, version) = facts;
    let problem = find_code(problem.as_deref(), codes);
    let unusual = unusual.into_iter().map(|(name, it)| Some((name, parse_report(it, codes)?)));
    let unusual = unusual.collect::<Option<_>>()?;
    let facts = RelayFacts { slots, is_drained, published, problem, version };
    Some(Summary { facts, names, usual: parse_report(usual, codes)?, unusual })
}

fn format_report(report: Report) -> StoredReport {
    let Report { state, code, counts, is_old, has_failing_sink } = report;
    let counts = counts.map(|one| [one.pending, one.lag.as_secs(), one.dead_letters, one.pauses]);
    (
        state.as_str().to_owned(),
        code.map(|code| code.id.to_owned()),
        counts,
        is_old,
        has_failing_sink,
    )
}

fn parse_report(stored: StoredReport, codes: &[&'static Code]) -> Option<Report> {
    let (state, code, counts, is_old, has_failing_sink) = stored;
    let state = MemberState::ALL.into_iter().find(|one| one.as_str() == state)?;
    let counts = counts.map(|[pending, seconds, dead_letters, pauses]| Counts {
        pending,
        lag: Duration::from_secs(seconds),
        dead_letters,
        pauses,
    });
    Some(Report {
        state,
        code: find_code(code.as_deref(), codes),
        counts,
        is_old,
        has_failing_sink,
    })
}

fn find_code(id: Option<&str>, codes: &[&'static Code]) -> Option<&'static Code> {
    codes.iter().copied().find(|code| Some(code.id) == id)
}

#[cfg(test)]
mod tests {
    use postrider_core::codes::NET_CONNECT;

    use super::*;

    #[test]
    fn only_members_that_differ_from_most_are_stored() {
        let counts = Some(Counts::default());
        let idle = Report { state: MemberState::Asleep, counts, ..Report::default() };
        let counts = Some(Counts { pending: 40, lag: Duration::from_secs(7), ..Counts::default() });
        let stuck = Report { state: MemberState::Failing, code: Some(NET_CONNECT), counts, ..idle };
        let mut reports = Vec::from_iter((0..500).map(|number| (format!("t{number}"), idle)));
        reports.push(("acme".to_owned(), stuck));
        let facts = RelayFacts { slots: 8, version: "1.2.3".to_owned(), ..RelayFacts::default() };
        let mut posting = format_summary(&facts, &reports);
        let stored = serde_json::to_string(&posting.3).unwrap();
        assert_eq!(stored, r#"{"acme":["failing","net.connect",[40,7,0,0],false,false]}"#);

        let summary = parse_summary(posting.clone(), &[NET_CONNECT]).unwrap();
        assert_eq!((summary.facts, summary.usual, summary.unusual["acme"]), (facts, idle, stuck));
        posting.3.values_mut().for_each(|report| report.0 = "a later state".to_owned());
        assert!(parse_summary(posting, &[NET_CONNECT]).is_none());
    }
}
