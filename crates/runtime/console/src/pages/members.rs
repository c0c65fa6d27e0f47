//! The page for several routes or a fleet: the totals, and the members with the worst first.
//!
//! Invariant: it reads only memory, so it wakes no member and waits for no database.

use anyhow::Context;
use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_core::RelayId;
use postrider_host::fleet::{MemberState, MemberView, Picture};
use postrider_host::{FleetHandle, Reason};

use super::causes;
use super::fleet_charts::{list_points, render_charts};
use super::fleet_relays::{self, FleetRelay, list_relays};
use super::sink_charts::SPAN;
use crate::call::Call;
use crate::html::{
    count, format_count, format_or_dash, format_seconds, render_badge, render_brief, render_facts,
    render_filters, render_live, render_message, render_pager, render_readiness, render_table,
    render_text, render_tiles, render_time,
};
use crate::params::{Input, Param, Params};
use crate::route::{MEMBERS, Page, View, ViewResult};
use crate::schema::{Schema, views};
use crate::series::Point;

const REFRESH_SECONDS: u32 = 5;
const DEFAULT_LIMIT: usize = 10;
const STATES: &[&str] = &["failing", "waiting", "awake", "asleep", "elsewhere"];
const FLEET_STATES: &[&str] = &["failing", "waiting", "awake", "asleep", "unknown"];
const FLEET_STATE: &str = "fleetState";

pub(crate) const PAGE: Page = Page {
    id: "members",
    path: MEMBERS,
    title: "Members",
    doc: "Every database of this deployment, worst first.",
    params: &[
        Param::new("search", "Search", Input::Text, "Part of a name, or a label: region=eu."),
        Param::new(FLEET_STATE, "State", Input::Choice(FLEET_STATES), ""),
        Param::new("state", "", Input::Choice(STATES), "The state on this relay."),
        Param::new("relay", "", Input::Text, "The id of the relay that serves the member."),
        Param::new("limit", "Rows", Input::Number, "10 if left out."),
        Param::new("offset", "", Input::Number, "Skips this many members."),
        SPAN,
    ],
    shape: &Members::SHAPE,
    needs_database: false,
    read: |call| Box::pin(async { read(call) }),
};

views! {
    struct Members {
        /// The verdict in one sentence.
        summary: String,
        /// Whether there is a problem, or a member fails, is paused, has dead letters, or has had
        /// old figures or no report for 10 s.
        needs_attention: bool,
        /// What /readyz says.
        ready: bool,
        total: u64,
        /// How many members have a sink at which most attempts fail.
        with_failing_sink: u64,
        /// The members by their state on this relay.
        states: Vec<StateCount>,
        /// The members by their state on the relay that serves them.
        fleet_states: Vec<StateCount>,
        /// This and the next two figures cover the members of all relays.
        pending: u64,
        lag_seconds: f64,
        dead_letters: u64,
        /// How many members those three figures cover. If it is 0, they say nothing.
        counted: u64,
        /// How many members have old figures, or none although they do not fail.
        outdated: u64,
        /// By this relay, since it started.
        published: u64,
        /// Of this relay.
        connections: u64,
        /// Null without a control database.
        slots_held: Option<u64>,
        /// What concerns all members, such as a list that can't be read.
        findings: Vec<FleetFinding>,
        /// Empty without a control database.
        relays: Vec<FleetRelay>,
        /// The rate of all relays and the highest lag, oldest first.
        points: Vec<Point>,
        /// How many members match the filter.
        matching: u64,
        /// Worst first. The API of each is at /members/NAME/api/v1.
        members: Vec<Member>,
        /// The offset of the next page.
        next: Option<u64>,
    }

    struct StateCount {
        state: &'static str,
        members: u64,
    }

    struct FleetFinding {
        code: &'static str,
        text: String,
    }

    struct Member {
        name: String,
        /// Each as NAME=VALUE.
        labels: Vec<String>,
        /// Failing, waiting, awake, asleep, or elsewhere: on another relay.
        state: &'static str,
        since: String,
        /// The state on the relay that serves it, or unknown if no relay has reported one.
        fleet_state: &'static str,
        /// The relay that serves it. Null if none is known, and without a control database.
        relay: Option<String>,
        /// Whether the state and the figures are the last known ones, and may have changed since.
        is_old: bool,
        /// Whether most of the recent attempts failed at one of its sinks.
        is_failing: bool,
        /// This and the next three figures are null where they are not known.
        pending: Option<u64>,
        lag_seconds: Option<f64>,
        dead_letters: Option<u64>,
        pauses: Option<u64>,
        /// By this relay; null for a member of another relay.
        published: Option<u64>,
        problem: Option<String>,
        /// The code of the problem's cause.
        code: Option<&'static str>,
    }
}

fn read(call: &Call) -> ViewResult {
    let fleet = call.handle.fleet().context("list the members of a single route")?;
    let limit = call.params.parse("limit")?.unwrap_or(DEFAULT_LIMIT);
    let offset: usize = call.params.parse("offset")?.unwrap_or(0);
    let picture = fleet.take_picture();
    let all = &picture.members;
    let counts = || all.iter().filter_map(|one| one.counts);
    let findings = list_findings(fleet, &picture);
    let troubled = all.iter().filter(|one| has_trouble(one)).count() as u64;
    let outdated = all.iter().filter(|one| is_outdated(one)).count() as u64;
    let is_overdue = all.iter().any(|one| one.is_overdue);
    let total = all.len() as u64;
    let failing = all.iter().filter(|one| one.has_failing_sink).count() as u64;
    let noun = if fleet.is_fleet() { "member" } else { "route" };
    let ready = fleet.is_ready();
    let verdict = match (troubled, findings.len() as u64) {
        _ if !ready => Some("This relay is not ready.".to_owned()),
        (0, 0) if failing > 0 => {
            Some(format!("Most attempts fail in {}.", format_count(failing, noun)))
        }
        (0, 0) => (outdated == 0).then(|| format!("No {noun} needs attention.")),
        (0, problems) => Some(format!("{} to look at.", format_count(problems, "problem"))),
        _ => Some(format!("{} of {} to look at.", count(troubled), format_count(total, noun))),
    };
    let caveat = (outdated > 0)
        .then(|| format!("The figures of {} are old or missing.", format_count(outdated, noun)));
    let matching = Vec::from_iter(all.iter().filter(|one| is_match(one, &call.params)));
    let end = offset.saturating_add(limit);
    Ok(Box::new(Members {
        summary: Vec::from_iter(verdict.into_iter().chain(caveat)).join(" "),
        needs_attention: !ready || troubled > 0 || is_overdue || !findings.is_empty(),
        ready,
        total,
        with_failing_sink: failing,
        states: count_states(all, STATES, |one| one.local.state.as_str()),
        fleet_states: count_states(all, FLEET_STATES, name_state),
        pending: counts().map(|one| one.pending).sum(),
        lag_seconds: counts().map(|one| one.lag).max().unwrap_or_default().as_secs_f64(),
        dead_letters: counts().map(|one| one.dead_letters).sum(),
        counted: counts().count() as u64,
        outdated,
        published: all.iter().map(|one| one.local.published).sum(),
        connections: picture.connections as u64,
        slots_held: picture.slots_held.map(|held| held as u64),
        findings,
        relays: list_relays(&picture),
        points: list_points(call),
        matching: matching.len() as u64,
        next: (limit > 0 && end < matching.len()).then_some(end as u64),
        members: matching.into_iter().skip(offset).take(limit).map(describe).collect(),
    }))
}

/// Returns this relay's problems, and those of other relays that this relay does not have too.
fn list_findings(fleet: &FleetHandle, picture: &Picture) -> Vec<FleetFinding> {
    let own = fleet.list_reasons();
    let others = picture.relays.iter().filter_map(|one| one.problem.clone()).map(Reason::from);
    let others = Vec::from_iter(others.filter(|other| own.iter().all(|it| it.code != other.code)));
    let all = own.into_iter().chain(others);
    all.map(|one| FleetFinding { code: one.code.id, text: one.text }).collect()
}

fn name_state(one: &MemberView) -> &'static str {
    one.state.map_or("unknown", MemberState::as_str)
}

fn count_states(
    all: &[MemberView],
    states: &[&'static str],
    select: fn(&MemberView) -> &'static str,
) -> Vec<StateCount> {
    let count_in = |state: &str| all.iter().filter(|one| select(one) == state).count() as u64;
    states.iter().map(|&state| StateCount { state, members: count_in(state) }).collect()
}

fn has_trouble(one: &MemberView) -> bool {
    one.problem.is_some() || one.counts.is_some_and(|it| it.dead_letters > 0 || it.pauses > 0)
}

fn is_outdated(one: &MemberView) -> bool {
    one.is_old || (one.counts.is_none() && one.problem.is_none())
}

fn list_labels(one: &MemberView) -> impl Iterator<Item = String> {
    one.local.labels.iter().map(|(name, value)| format!("{name}={value}"))
}

fn is_match(one: &MemberView, params: &Params) -> bool {
    let search = params.get("search").unwrap_or_default().trim().to_lowercase();
    let has = |name: &str, value: &str| params.get(name).is_none_or(|wanted| wanted == value);
    has("state", one.local.state.as_str())
        && has(FLEET_STATE, name_state(one))
        && has("relay", one.relay.as_ref().map_or("", RelayId::as_str))
        && (one.local.name.to_lowercase().contains(&search)
            || list_labels(one).any(|label| label.to_lowercase() == search))
}

fn describe(one: &MemberView) -> Member {
    let local = &one.local;
    // A failing member's events may have arrived after its last count. Show its zero as unknown,
    // because a zero would claim that no event is pending.
    let backlog = one.counts.filter(|counts| one.problem.is_none() || counts.pending > 0);
    Member {
        name: local.name.clone(),
        labels: list_labels(one).collect(),
        state: local.state.as_str(),
        since: format_time(local.since),
        fleet_state: name_state(one),
        relay: one.relay.as_ref().map(ToString::to_string),
        is_old: one.is_old,
        is_failing: one.has_failing_sink,
        pending: backlog.map(|counts| counts.pending),
        lag_seconds: backlog.map(|counts| counts.lag.as_secs_f64()),
        dead_letters: one.counts.map(|counts| counts.dead_letters),
        pauses: one.counts.map(|counts| counts.pauses),
        published: (local.state != MemberState::Elsewhere).then_some(local.published),
        problem: one.problem.as_ref().map(ToString::to_string),
        code: one.problem.as_ref().and_then(|problem| problem.code_id()),
    }
}

impl Member {
    fn render_row(&self) -> Markup {
        // An invalid member's file or row may give it any name, and only a valid name has a page.
        let has_page = self.name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
        html! {
            th scope="row" {
                @if has_page {
                    a href={ (MEMBERS) "/" (self.name) } { (render_text(&self.name)) }
                } @else { (render_brief(&self.name)) }
                @if !self.labels.is_empty() { small { (render_brief(&self.labels.join(" "))) } }
            }
            td {
                (render_badge(self.fleet_state))
                @if self.is_failing && self.problem.is_none() {
                    " " span.badge.bad { "sink failing" }
                }
                @if self.pauses > Some(0) { " " (render_badge("paused")) }
                @if self.is_old { " " (render_badge("old")) }
                @if self.state == self.fleet_state { small { (render_time(&self.since)) } }
                @if let Some(relay) = &self.relay { small { "on " (render_text(relay)) } }
            }
            td.n { (format_or_dash(self.pending, count)) }
            td.n { (format_or_dash(self.lag_seconds, format_seconds)) }
            td.n { (format_or_dash(self.dead_letters, count)) }
            td.wide {
                @if let Some(problem) = &self.problem {
                    (render_message(problem))
                } @else if self.dead_letters > Some(0) {
                    a href={ (MEMBERS) "/" (self.name) "/dead-letters" } { "Has dead letters" }
                } @else if self.is_failing {
                    "Most attempts fail at a sink."
                } @else if self.is_old {
                    "These are the last known figures."
                } @else if self.fleet_state == "unknown" {
                    "No relay has reported this member."
                }
            }
        }
    }
}

impl View for Members {
    fn render(&self, call: &Call) -> Markup {
        let present = self.fleet_states.iter().filter(|one| one.members > 0);
        let has_failure = present.clone().any(|one| one.state == "failing");
        // Dead letters are red here, as they are on the member's own pages.
        let has_problem = has_failure || self.dead_letters > 0 || !self.findings.is_empty();
        let style = match (self.needs_attention, has_problem) {
            (false, _) if self.with_failing_sink > 0 || self.outdated > 0 => "warn",
            (false, _) => "good",
            (true, false) => "warn",
            (true, true) => "bad",
        };
        let is_known = self.counted > 0;
        let sum = |figure: u64| format_or_dash(is_known.then_some(figure), count);
        let lag = format_or_dash(is_known.then_some(self.lag_seconds), format_seconds);
        let mut tiles = vec![
            ("Members", count(self.total), MEMBERS),
            ("Pending events", sum(self.pending), "#list"),
            ("Highest lag", lag, "#list"),
            ("Dead letters", sum(self.dead_letters), causes::PAGE.path),
        ];
        let relays = self.relays.len() as u64;
        tiles.extend((relays > 0).then(|| ("Relays", count(relays), fleet_relays::PAGE.path)));
        let tabs = present.map(|one| (Some(one.state), one.members));
        let headings = ["Name", "State", "#Pending", "#Lag", "#Dead letters", "Problem"];
        let rows = self.members.iter().map(Member::render_row).collect();
        let mut facts = vec![
            ("This relay", render_readiness(self.ready)),
            ("Published since its start", html! { (count(self.published)) }),
            ("Connections reserved", html! { (count(self.connections)) }),
        ];
        facts.extend(self.slots_held.map(|held| ("Slots held", html! { (count(held)) })));
        let content = html! {
            div class={ "banner verdict " (style) } { p { (self.summary) } }
            @for one in &self.findings {
                .card.line { (render_badge("problem")) p { (render_message(&one.text)) } }
            }
            (render_tiles(&tiles))
            (causes::explain_total(self.dead_letters))
            .heading {
                h2 id="list" { (self.members.len()) " of " (count(self.matching)) ", worst first" }
                .tabs { @for (state, number) in [(None, self.total)].into_iter().chain(tabs) {
                    @let url = call.params.with("offset", None).with(FLEET_STATE, state);
                    @let current = (call.params.get(FLEET_STATE) == state).then_some("true");
                    a href=(url.to_link(MEMBERS)) aria-current=[current] {
                        (count(number)) " " (state.unwrap_or("in all"))
                    }
                } }
            }
            (render_table("members", &headings, rows, "No member matches."))
            (render_pager(call, MEMBERS, "offset", self.next))
            (render_charts(call, &self.points))
            .card { (render_facts(&facts)) }
        };
        html! {
            (render_filters(call, MEMBERS, PAGE.params, "Filter"))
            (render_live(Some((call.params.to_link(MEMBERS), REFRESH_SECONDS)), content))
        }
    }
}
