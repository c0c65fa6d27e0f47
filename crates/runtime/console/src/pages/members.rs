//! The page for several routes or a fleet: the totals, and the members with the worst first.
//!
//! Invariant: it reads only memory, so it wakes no member and waits for no database.

use anyhow::Context;
use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_host::fleet::{MemberSnapshot, MemberState};

use crate::call::Call;
use crate::html::{
    count, format_count, format_or_dash, format_seconds, render_badge, render_brief, render_facts,
    render_filters, render_live, render_message, render_pager, render_table, render_text,
    render_tiles, render_time,
};
use crate::params::{Input, Param};
use crate::route::{MEMBERS, Page, View, ViewResult};
use crate::schema::{Schema, views};

const REFRESH_SECONDS: u32 = 5;
const DEFAULT_LIMIT: usize = 10;
const STATES: &[&str] = &["failing", "waiting", "awake", "asleep", "elsewhere"];

pub(crate) const PAGE: Page = Page {
    id: "members",
    path: MEMBERS,
    title: "Members",
    doc: "Every database of this deployment as this relay sees it, worst first.",
    params: &[
        Param::new("search", "Search", Input::Text, "Part of a name, or a label: region=eu."),
        Param::new("state", "State", Input::Choice(STATES), ""),
        Param::new("limit", "Rows", Input::Number, "10 if left out."),
        Param::new("offset", "", Input::Number, "Skips this many members."),
    ],
    shape: &Members::SHAPE,
    needs_database: false,
    read: |call| Box::pin(async { read(call) }),
};

views! {
    struct Members {
        /// The verdict in one sentence.
        summary: String,
        /// Whether there is a problem, or a member fails, is paused or has dead letters.
        needs_attention: bool,
        /// What /readyz says.
        ready: bool,
        total: u64,
        states: Vec<StateCount>,
        /// This and the next four figures leave out the members of other relays.
        pending: u64,
        lag_seconds: f64,
        dead_letters: u64,
        /// Since this relay started.
        published: u64,
        connections: u64,
        /// Null without a control database.
        slots_held: Option<u64>,
        /// What concerns all members, such as a list that can't be read.
        findings: Vec<FleetFinding>,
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
        /// This and the next four figures are null where this relay does not know them.
        pending: Option<u64>,
        lag_seconds: Option<f64>,
        dead_letters: Option<u64>,
        published: Option<u64>,
        pauses: Option<u64>,
        problem: Option<String>,
        /// The code of the problem's cause.
        code: Option<&'static str>,
    }
}

fn read(call: &Call) -> ViewResult {
    let fleet = call.handle.fleet().context("list the members of a single route")?;
    let limit = call.params.parse("limit")?.unwrap_or(DEFAULT_LIMIT);
    let offset: usize = call.params.parse("offset")?.unwrap_or(0);
    let sums = fleet.summarize();
    let mut all = fleet.list_members();
    let total = all.len() as u64;
    let count_in = |state| all.iter().filter(|one| one.state == state).count() as u64;
    let states = MemberState::ALL.into_iter();
    let states = states.map(|one| StateCount { state: one.as_str(), members: count_in(one) });
    let states = states.collect();
    let reasons = fleet.list_reasons().into_iter();
    let findings = reasons.map(|one| FleetFinding { code: one.code.id, text: one.text });
    let findings: Vec<_> = findings.collect();
    let troubled = all.iter().filter(|one| has_trouble(one)).count() as u64;
    let noun = if fleet.is_fleet() { "member" } else { "route" };
    let ready = fleet.is_ready();
    let summary = match (troubled, findings.len() as u64) {
        _ if !ready => "This relay is not ready.".to_owned(),
        (0, 0) => format!("No {noun} of this relay needs attention."),
        (0, problems) => format!("{} to look at.", format_count(problems, "problem")),
        _ => format!("{} of {} to look at.", count(troubled), format_count(total, noun)),
    };
    let state = call.params.get("state");
    let search = call.params.get("search").unwrap_or_default().trim().to_lowercase();
    all.retain(|one| state.is_none_or(|own| own == one.state.as_str()) && is_match(one, &search));
    let end = offset.saturating_add(limit);
    Ok(Box::new(Members {
        summary,
        needs_attention: !ready || troubled > 0 || !findings.is_empty(),
        ready,
        total,
        states,
        pending: sums.pending,
        lag_seconds: sums.lag.as_secs_f64(),
        dead_letters: sums.dead_letters,
        published: sums.published,
        connections: sums.connections as u64,
        slots_held: sums.slots_held.map(|held| held as u64),
        findings,
        matching: all.len() as u64,
        next: (limit > 0 && end < all.len()).then_some(end as u64),
        members: all.iter().skip(offset).take(limit).map(describe).collect(),
    }))
}

fn has_trouble(one: &MemberSnapshot) -> bool {
    one.state != MemberState::Elsewhere
        && (one.problem.is_some() || one.dead_letters > 0 || one.pauses > 0)
}

fn list_labels(one: &MemberSnapshot) -> impl Iterator<Item = String> {
    one.labels.iter().map(|(name, value)| format!("{name}={value}"))
}

fn is_match(one: &MemberSnapshot, search: &str) -> bool {
    one.name.to_lowercase().contains(search)
        || list_labels(one).any(|label| label.to_lowercase() == search)
}

fn describe(one: &MemberSnapshot) -> Member {
    let here = (one.state != MemberState::Elsewhere).then_some(one);
    // A failing member's number of pending events may never have been read. Show its zero as
    // unknown, because a zero would claim that no event is pending.
    let counted = here.filter(|one| one.state != MemberState::Failing || one.pending > 0);
    Member {
        name: one.name.clone(),
        labels: list_labels(one).collect(),
        state: one.state.as_str(),
        since: format_time(one.since),
        pending: counted.map(|one| one.pending),
        lag_seconds: counted.map(|one| one.lag.as_secs_f64()),
        dead_letters: here.map(|one| one.dead_letters),
        published: here.map(|one| one.published),
        pauses: here.map(|one| one.pauses),
        problem: one.problem.as_ref().map(|problem| problem.text.clone()),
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
                (render_badge(self.state))
                @if self.pauses > Some(0) { " " (render_badge("paused")) }
                small { (render_time(&self.since)) }
            }
            td.n { (format_or_dash(self.published, count)) }
            td.n { (format_or_dash(self.pending, count)) }
            td.n { (format_or_dash(self.lag_seconds, format_seconds)) }
            td.n { (format_or_dash(self.dead_letters, count)) }
            td.wide {
                @if let Some(problem) = &self.problem {
                    (render_message(problem))
                } @else if self.dead_letters > Some(0) {
                    a href={ (MEMBERS) "/" (self.name) "/dead-letters" } { "Has dead letters" }
                }
            }
        }
    }
}

impl View for Members {
    fn render(&self, call: &Call) -> Markup {
        let has_failure = self.states.iter().any(|one| one.state == "failing" && one.members > 0);
        let style = match (self.needs_attention, has_failure || !self.findings.is_empty()) {
            (false, _) => "good",
            (true, false) => "warn",
            (true, true) => "bad",
        };
        let tiles = [
            ("Members", count(self.total), MEMBERS),
            ("Pending events", count(self.pending), "#list"),
            ("Highest lag", format_seconds(self.lag_seconds), "#list"),
            ("Dead letters", count(self.dead_letters), "#list"),
        ];
        let present = self.states.iter().filter(|one| one.members > 0);
        let tabs = present.map(|one| (Some(one.state), one.members));
        let headings =
            ["Name", "State", "#Published", "#Pending", "#Lag", "#Dead letters", "Problem"];
        let rows = self.members.iter().map(Member::render_row).collect();
        let mut facts = vec![
            ("This relay", render_badge(if self.ready { "ready" } else { "not ready" })),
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
            .heading {
                h2 id="list" { (self.members.len()) " of " (count(self.matching)) ", worst first" }
                .tabs { @for (state, number) in [(None, self.total)].into_iter().chain(tabs) {
                    @let url = call.params.with("offset", None).with("state", state);
                    @let current = (call.params.get("state") == state).then_some("true");
                    a href=(url.to_link(MEMBERS)) aria-current=[current] {
                        (count(number)) " " (state.unwrap_or("in all"))
                    }
                } }
            }
            (render_table("members", &headings, rows, "No member matches."))
            (render_pager(call, MEMBERS, "offset", self.next))
            .card { (render_facts(&facts)) }
        };
        html! {
            (render_filters(call, MEMBERS, PAGE.params, "Filter"))
            (render_live(Some((call.params.to_link(MEMBERS), REFRESH_SECONDS)), content))
        }
    }
}
