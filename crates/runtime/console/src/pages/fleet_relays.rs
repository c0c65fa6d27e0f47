//! The page that lists a fleet's relays, and how a member's pages name them.
//!
//! Invariant: it reads only memory, so it answers while the control database is away.

use anyhow::Context;
use maud::{Markup, html};
use postrider_host::fleet::{Picture, RelayView};
use postrider_host::is_same_process;

use crate::call::Call;
use crate::html::{
    count, format_count, format_or_dash, render_badge, render_code, render_live, render_message,
    render_table, render_text,
};
use crate::params::build_link;
use crate::route::{MEMBERS, Page, View, ViewResult};
use crate::schema::{Schema, views};

const REFRESH_SECONDS: u32 = 5;

pub(crate) const PAGE: Page = Page {
    id: "fleetRelays",
    path: "/relays",
    title: "Relays",
    doc: "The running relays of this fleet, and the members that each one serves.",
    params: &[],
    shape: &FleetRelays::SHAPE,
    needs_database: false,
    read: |call| Box::pin(async { read(call) }),
};

views! {
    struct FleetRelays {
        /// Empty without a control database.
        relays: Vec<FleetRelay>,
    }

    struct FleetRelay {
        /// Its id in the control database.
        relay: String,
        /// Whether this is the relay that answers the request.
        is_this: bool,
        /// One of working, idle and drained, or unknown if the relay shares no summary.
        state: &'static str,
        /// Whether its summary could not be read for ten seconds.
        is_old: bool,
        members: u64,
        /// This and the next five fields are null if the relay shares no summary.
        failing: Option<u64>,
        pending: Option<u64>,
        dead_letters: Option<u64>,
        slots: Option<u64>,
        /// Since the relay started.
        published: Option<u64>,
        version: Option<String>,
        /// A problem of another relay that concerns no single member.
        problem: Option<String>,
    }
}

fn read(call: &Call) -> ViewResult {
    let fleet = call.handle.fleet().context("list the relays of a fleet")?;
    Ok(Box::new(FleetRelays { relays: list_relays(&fleet.take_picture()) }))
}

pub(super) fn list_relays(picture: &Picture) -> Vec<FleetRelay> {
    picture.relays.iter().map(|relay| describe(relay, picture)).collect()
}

fn describe(relay: &RelayView, picture: &Picture) -> FleetRelay {
    let members = || picture.members.iter().filter(|one| one.relay.as_ref() == Some(&relay.id));
    let counts = || members().filter_map(|one| one.counts);
    let facts = relay.facts.as_ref();
    FleetRelay {
        relay: relay.id.to_string(),
        is_this: relay.is_this,
        state: match facts {
            None => "unknown",
            Some(facts) if facts.is_drained => "drained",
            Some(facts) if facts.slots == 0 => "idle",
            Some(_) => "working",
        },
        is_old: relay.is_old,
        members: members().count() as u64,
        failing: facts.map(|_| members().filter(|one| one.problem.is_some()).count() as u64),
        pending: facts.map(|_| counts().map(|one| one.pending).sum()),
        dead_letters: facts.map(|_| counts().map(|one| one.dead_letters).sum()),
        slots: facts.map(|facts| facts.slots),
        published: facts.map(|facts| facts.published),
        version: facts.map(|facts| facts.version.clone()),
        problem: relay.problem.as_ref().map(ToString::to_string),
    }
}

/// The relays in a fleet's control database. A member's database knows each under another id, but
/// all pages call it by the one that it has here.
pub(super) struct KnownRelays(Vec<RelayView>);

impl KnownRelays {
    /// Returns an empty list if there is no control database.
    pub(super) fn new(call: &Call) -> Self {
        Self(call.handle.fleet().map(|fleet| fleet.take_picture().relays).unwrap_or_default())
    }

    pub(super) fn find_own_id(&self) -> Option<&str> {
        self.0.iter().find(|one| one.is_this).map(|one| one.id.as_str())
    }

    /// Returns the relay that has `id` in a member's database, unless several may have it.
    fn find(&self, id: &str) -> Option<&RelayView> {
        let mut same = self.0.iter().filter(|one| is_same_process(one.id.as_str(), id));
        let first = same.next();
        if same.next().is_none() { first } else { None }
    }

    pub(super) fn find_version(&self, id: &str) -> Option<String> {
        Some(self.find(id)?.facts.as_ref()?.version.clone())
    }

    /// Shows a relay's name, and below it the `id` that commands for this member take.
    pub(super) fn render_name(&self, id: &str) -> Markup {
        html! {
            @if let Some(relay) = self.find(id) {
                (render_code(relay.id.as_str()))
                small { "its id in this database: " (render_text(id)) }
            } @else { (render_code(id)) }
        }
    }
}

/// Names the database and the relay of the request's member. It is empty without a member.
pub(crate) fn render_place(call: &Call) -> Markup {
    let Some(member) = &call.member else { return html! {} };
    let source = &call.config.source;
    let outbox = source.adapter.describe(&source.section);
    // Only a server with a port is named. A file's location repeats its path with any options,
    // which the description leaves out because they may hold a key.
    let location = source.adapter.locate(&source.section).filter(|at| at.server.contains(':'));
    html! {
        p.note {
            "Database "
            @if let Some(at) = &location {
                (render_code(&at.database)) " on " (render_code(&at.server))
                " (" (render_text(&outbox)) ")"
            } @else { (render_code(&outbox)) }
            @if let Some(relay) = &member.view.relay {
                ", served by relay " a href=(link_members(relay.as_str())) {
                    (render_code(relay.as_str()))
                }
            }
        }
    }
}

fn link_members(relay: &str) -> String {
    build_link(MEMBERS, &[("relay", relay)])
}

impl FleetRelay {
    fn render_row(&self) -> Markup {
        html! {
            th scope="row" {
                (render_code(&self.relay))
                @if self.is_this { small { "this relay" } }
            }
            td {
                (render_badge(self.state))
                @if self.is_old { " " (render_badge("old")) }
            }
            td.n { a href=(link_members(&self.relay)) { (count(self.members)) } }
            @for figure in [self.failing, self.pending, self.dead_letters, self.published] {
                td.n { (format_or_dash(figure, count)) }
            }
            td.n { (format_or_dash(self.slots, count)) }
            td {
                @if let Some(version) = &self.version { (render_text(version)) }
                @else { "No summary yet." }
                @if let Some(problem) = &self.problem { small { (render_message(problem)) } }
            }
        }
    }
}

impl View for FleetRelays {
    fn render(&self, _call: &Call) -> Markup {
        let headings = [
            "Relay",
            "State",
            "#Members",
            "#Failing",
            "#Pending",
            "#Dead letters",
            "#Published",
            "#Slots",
            "Version",
        ];
        let rows = self.relays.iter().map(FleetRelay::render_row).collect();
        let empty = "Without [fleet.control], this relay serves all members and knows no other.";
        let content = html! {
            @if !self.relays.is_empty() {
                h2 { (format_count(self.relays.len() as u64, "relay")) }
            }
            (render_table("relays", &headings, rows, empty))
        };
        render_live(Some((PAGE.path.to_owned(), REFRESH_SECONDS)), content)
    }
}
