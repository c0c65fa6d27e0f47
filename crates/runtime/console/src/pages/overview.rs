//! The overview page: one sentence about the relay's health, the sinks, and their charts.
//!
//! Invariant: the page loads even if the database is down, and a refresh rarely needs a query.

use std::collections::BTreeSet;
use std::time::Duration;

use maud::{Markup, html};
use postrider_adapter::text::{format_size, format_time};
use postrider_core::Clock;
use postrider_host::fleet::MemberState;
use postrider_relay::SystemClock;

use super::attention::{Finding, Pause, list_findings, list_pauses, read_progress, render_pauses};
use super::causes::explain_total;
use super::fleet_relays::KnownRelays;
use super::sink_charts::{SPAN, render_charts};
use super::sink_list::{Sink, list_sinks};
use crate::call::Call;
use crate::html::{
    count, format_count, format_or_dash, format_seconds, render_action, render_badge, render_code,
    render_facts, render_live, render_message, render_readiness, render_sink, render_table,
    render_text, render_tiles, render_time,
};
use crate::params::{Input, Param, build_link};
use crate::route::{Page, View, ViewResult};
use crate::schema::{Schema, views};

const REFRESH_SECONDS: u32 = 5;
/// The demo refreshes faster, because its visitor is waiting to see the effect of a switch.
const DEMO_REFRESH_SECONDS: u32 = 2;
/// The page of a member whose relay does not run in this process refreshes slowly, because each
/// refresh connects to the member's database.
const INACTIVE_REFRESH_SECONDS: u32 = 30;
/// The age at which the page calls its figures out of date. The relay reads the checkpoints every
/// 10 s, and three missing reads mean that the database does not answer.
const STALE_AFTER: Duration = Duration::from_secs(35);
/// The timeout for reading the controls. The overview must load even when the database hangs.
const CONTROLS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) const CACHED: Param = Param::new(
    "cached",
    "",
    Input::Switch,
    "Uses cached figures to avoid database queries. Set it for polling.",
);

pub(super) const PAGE: Page = Page {
    id: "overview",
    path: "/overview",
    title: "Overview",
    doc: "The source, its sinks and this relay.",
    params: &[SPAN, CACHED],
    shape: &Overview::SHAPE,
    needs_database: false,
    read: |call| Box::pin(read(call)),
};

views! {
    struct Overview {
        /// The verdict in one sentence.
        summary: String,
        /// Whether there is a problem or a pause, or the figures are stale.
        needs_attention: bool,
        /// What /readyz says.
        ready: bool,
        source: String,
        group: String,
        /// This relay; null until its source is open.
        relay: Option<String>,
        /// Relays that hold a lease.
        relays_at_work: u64,
        /// Partitions that this relay works on.
        partitions_held: u64,
        /// When the checkpoints were read.
        read_at: Option<String>,
        sinks: Vec<Sink>,
        /// Events that wait for their time; null if the source has no such events.
        later_events: Option<u64>,
        /// When the first of them is due.
        next_due_at: Option<String>,
        /// The copies of the checkpoints of PostgreSQL's log, as this relay writes them.
        mirrors: Vec<Mirror>,
        /// For postgres-changes: each sink's replication slot, read every ten seconds.
        slots: Vec<Slot>,
        findings: Vec<Finding>,
        pauses: Vec<Pause>,
    }

    struct Slot {
        sink: String,
        name: String,
        /// Active, idle, missing, forming, lost or foreign.
        state: &'static str,
        /// Bytes of log after the sink's checkpoint.
        lag_bytes: Option<u64>,
        /// Bytes of log that the server retains for the slot.
        retained_bytes: Option<u64>,
        /// The snapshots that are running or waiting.
        snapshots: Vec<Snapshot>,
    }

    struct Snapshot {
        table: String,
        /// Rows that were delivered.
        rows: u64,
        estimated_rows: u64,
    }

    struct Mirror {
        name: String,
        place: String,
        /// Working or failed.
        state: &'static str,
        /// For how long it has been behind a checkpoint.
        behind_seconds: f64,
    }
}

async fn read(call: &Call) -> ViewResult {
    let running = call.started.as_ref().ok();
    let is_cached = call.params.is_on("cached");
    let mut progress = read_progress(call, is_cached).await.ok();
    if !is_cached
        && let Some(progress) = &mut progress
        && let Ok(Ok(controls)) =
            tokio::time::timeout(CONTROLS_TIMEOUT, call.build_operator()?.list_controls()).await
    {
        progress.controls = controls;
    }
    let findings = list_findings(call, progress.as_ref(), None);
    let pauses = progress.as_ref().map(|one| list_pauses(&one.controls)).unwrap_or_default();
    let snapshot = running.map(|running| running.status.snapshot());
    let read_at = running.and_then(|running| running.progress.borrow().at);
    let is_stale = read_at.is_some_and(|at| SystemClock.now().since(at) > STALE_AFTER);
    let inactive = call.find_inactive();
    let has_failed = call.member.as_ref().is_some_and(|one| one.view.problem.is_some());
    let ready = !has_failed && snapshot.as_ref().is_some_and(|it| inactive.is_some() || it.ready);
    let problems = findings.iter().filter(|one| one.level == "problem").count() as u64;
    let sinks = list_sinks(call, progress.as_ref(), &pauses);
    let failing = sinks.iter().filter(|sink| sink.is_failing).count() as u64;
    let summary = match (ready, problems, pauses.len() as u64) {
        (false, ..) if call.member.is_some() => "This member is not ready.".to_owned(),
        (false, ..) => describe_unready(call, &findings),
        _ if is_stale => "The database cannot be read; the figures are out of date.".to_owned(),
        (_, 0, 0) if failing > 0 => {
            format!("Most attempts fail at {}.", format_count(failing, "sink"))
        }
        (_, 0, 0) if has_unnamed_failing_sink(call) => {
            "Most attempts fail at a sink of this member.".to_owned()
        }
        (_, 0, 0) => describe_health(inactive).to_owned(),
        (_, 0, pauses) => format!("{} in force.", format_count(pauses, "pause")),
        (_, problems, _) => format!("{} to look at.", format_count(problems, "problem")),
    };
    let leases = progress.iter().flat_map(|progress| &progress.leases);
    let held = leases.filter(|lease| !lease.remaining.is_zero()).map(|lease| &lease.holder);
    let own = snapshot.as_ref().map_or(0, |snapshot| snapshot.partitions.len() as u64);
    let own_id = running.map(|running| &running.id);
    let holders: BTreeSet<_> = held.chain(if own > 0 { own_id } else { None }).collect();
    let source = &call.config.source;
    let later = progress.as_ref().and_then(|progress| progress.later);
    Ok(Box::new(Overview {
        summary,
        needs_attention: !ready || is_stale || problems > 0 || !pauses.is_empty(),
        ready,
        source: source.adapter.describe(&source.section),
        group: call.config.group.to_string(),
        relay: if inactive.is_none() { own_id.map(ToString::to_string) } else { None },
        relays_at_work: holders.len() as u64,
        partitions_held: own,
        read_at: read_at.map(format_time),
        sinks,
        later_events: later.map(|later| later.waiting),
        next_due_at: later.and_then(|later| later.next_due_at).map(format_time),
        mirrors: list_mirrors(call),
        slots: list_slots(call),
        findings,
        pauses,
    }))
}

/// Returns whether the front page marks the request's member for a failing sink. The mark outlasts
/// the member's sleep and reaches other relays, but it does not name the sink.
fn has_unnamed_failing_sink(call: &Call) -> bool {
    call.member.as_ref().is_some_and(|member| member.view.has_failing_sink)
}

/// Names the cause, if this relay's first problem is one of a sink.
fn describe_unready(call: &Call, findings: &[Finding]) -> String {
    match findings.iter().find(|one| one.level == "problem" && !one.is_only_elsewhere(call)) {
        Some(Finding { sink: Some(sink), id, .. }) => {
            format!("Sink {sink} fails ({id}). This relay is not ready.")
        }
        _ => "This relay is not ready.".to_owned(),
    }
}

fn describe_health(inactive: Option<MemberState>) -> &'static str {
    match inactive {
        None => "All sinks are delivering events.",
        Some(MemberState::Asleep) => "This member sleeps until it has work.",
        Some(MemberState::Elsewhere) => "Another relay has this member.",
        Some(_) => "This member waits for its turn.",
    }
}

fn list_mirrors(call: &Call) -> Vec<Mirror> {
    let log = call.started.as_ref().ok().and_then(|running| running.opened.log.as_ref());
    let states = log.into_iter().flat_map(|log| log.list_mirror_states());
    let mirrors = states.map(|one| Mirror {
        name: one.name,
        place: one.place,
        state: if one.is_failing { "failed" } else { "working" },
        behind_seconds: one.behind.iter().map(|(_, age)| age.as_secs_f64()).fold(0.0, f64::max),
    });
    mirrors.collect()
}

fn list_slots(call: &Call) -> Vec<Slot> {
    let log = call.started.as_ref().ok().and_then(|running| running.log.borrow().clone());
    let slots = log.into_iter().flat_map(|log| log.consumers).filter_map(|sink| {
        let slot = sink.slot?;
        let snapshots = slot.snapshots.into_iter().map(|one| Snapshot {
            table: one.table,
            rows: one.rows,
            estimated_rows: one.estimated_rows,
        });
        Some(Slot {
            sink: sink.name,
            name: slot.name,
            state: slot.state,
            lag_bytes: sink.lag_bytes,
            retained_bytes: slot.retained_bytes,
            snapshots: snapshots.collect(),
        })
    });
    slots.collect()
}

impl Overview {
    /// Returns `None` if the source does not know the age of pending events.
    fn find_highest_lag(&self) -> Option<f64> {
        self.sinks.iter().try_fold(0.0, |most: f64, sink| Some(most.max(sink.lag_seconds?)))
    }

    fn render_tiles(&self) -> Markup {
        let sum = |value: fn(&Sink) -> u64| count(self.sinks.iter().map(value).sum());
        let [backlog, lag] = match self.find_highest_lag() {
            Some(lag) => [
                ("Pending events", sum(|sink| sink.pending.unwrap_or(0)), "/partitions"),
                ("Highest lag", format_seconds(lag), "/consumers"),
            ],
            None => {
                let snapshots = self.slots.iter().map(|slot| slot.snapshots.len() as u64).sum();
                let lag = self.slots.iter().filter_map(|slot| slot.lag_bytes).max();
                [
                    ("Snapshots", count(snapshots), "#slots"),
                    ("WAL lag", format_or_dash(lag, format_size), "#slots"),
                ]
            }
        };
        let mut tiles = vec![
            backlog,
            lag,
            ("Dead letters", sum(|sink| sink.dead_letters), "/dead-letters"),
            ("Active relays", count(self.relays_at_work), "/relays"),
        ];
        let later = self.later_events.filter(|events| *events > 0);
        tiles.extend(later.map(|events| ("Events for later", count(events), "#source")));
        let letters = self.sinks.iter().map(|sink| sink.dead_letters).sum();
        html! { (render_tiles(&tiles)) (explain_total(letters)) }
    }

    fn render_sinks(&self, call: &Call) -> Markup {
        let rows = self.sinks.iter().map(|sink| {
            let own = [("sink", sink.name.as_str())];
            let (label, path) =
                if sink.state == "paused" { ("Resume", "/resume") } else { ("Pause", "/pause") };
            html! {
                th scope="row" { (render_sink(call, &sink.name)) small { (sink.kind) } }
                td {
                    (sink.render_state())
                    @if sink.is_failing && sink.state != "paused" {
                        a.more.wraps href={ (build_link("/sink", &own)) "#failures" } {
                            (sink.describe_failures())
                        }
                    }
                }
                td.n {
                    (count(sink.published))
                    @if sink.filtered > 0 { small { (count(sink.filtered)) " filtered" } }
                }
                td.n { (format_or_dash(sink.pending, count)) }
                td.n { (format_or_dash(sink.lag_seconds, format_seconds)) }
                td.n { a href=(build_link("/dead-letters", &own)) { (count(sink.dead_letters)) } }
                td.n { (render_action(call, label, path, &own)) }
            }
        });
        let headings =
            ["Sink", "State", "#Published", "#Pending", "#Lag", "#Dead letters", "#Action"];
        render_table("sinks", &headings, rows.collect(), "No sink is configured.")
    }

    fn render_source(&self, call: &Call) -> Markup {
        let mut facts =
            vec![("Source", render_text(&self.source)), ("Group", render_code(&self.group))];
        let work = html! {
            (render_readiness(self.ready)) " " (format_count(self.partitions_held, "partition"))
        };
        if call.member.is_some() {
            // A member that is not ready leaves its relay ready, as the front page says.
            let known = KnownRelays::new(call);
            let relay = html! {
                @if let Some(id) = known.find_own_id().or(self.relay.as_deref()) {
                    (render_code(id)) " "
                }
                (render_readiness(call.handle.is_ready()))
            };
            let member = call.find_inactive().map_or(work, |state| render_badge(state.as_str()));
            facts.extend([("This relay", relay), ("This member", member)]);
        } else {
            let id = render_code(self.relay.as_deref().unwrap_or("not started"));
            facts.push(("This relay", html! { (id) " " (work) }));
        }
        let read_at = self.read_at.as_deref().map_or(html! { "not read yet" }, render_time);
        facts.push(("Last updated", read_at));
        facts.extend(self.next_due_at.as_deref().map(|at| ("Next event due", render_time(at))));
        render_facts(&facts)
    }

    fn render_mirrors(&self) -> Markup {
        let rows = self.mirrors.iter().map(|mirror| {
            html! {
                th scope="row" {
                    (render_text(&mirror.name))
                    small { (render_text(&mirror.place)) }
                }
                td { (render_badge(mirror.state)) }
                td.n { (format_seconds(mirror.behind_seconds)) }
            }
        });
        html! { @if !self.mirrors.is_empty() {
            h2 { "Checkpoint mirrors" }
            (render_table("mirrors", &["Mirror", "State", "#Behind"], rows.collect(), ""))
        } }
    }

    fn render_slots(&self) -> Markup {
        let rows = self.slots.iter().map(|slot| {
            html! {
                th scope="row" { (render_text(&slot.sink)) small { (render_text(&slot.name)) } }
                td { (render_badge(slot.state)) }
                td.n { (format_or_dash(slot.lag_bytes, format_size)) }
                td.n { (format_or_dash(slot.retained_bytes, format_size)) }
                td { @for one in &slot.snapshots { div {
                    (render_code(&one.table)) " " (count(one.rows)) " of about "
                    (format_count(one.estimated_rows, "row"))
                } } }
            }
        });
        let headings = ["Sink", "Slot", "#Behind", "#Log kept", "Snapshots"];
        html! { @if !self.slots.is_empty() {
            h2 id="slots" { "Replication slots" }
            (render_table("slots", &headings, rows.collect(), ""))
        } }
    }
}

/// Returns the address that refreshes the page at `path`, and the seconds between refreshes.
pub(super) fn plan_refresh(call: &Call, path: &str) -> (String, u32) {
    match call.console.demo {
        Some(_) => (call.params.to_link(path), DEMO_REFRESH_SECONDS),
        None if call.find_inactive().is_some() => {
            (call.params.to_link(path), INACTIVE_REFRESH_SECONDS)
        }
        None => (call.params.with("cached", Some("true")).to_link(path), REFRESH_SECONDS),
    }
}

impl View for Overview {
    fn render(&self, call: &Call) -> Markup {
        let problems = self.findings.iter().filter(|one| one.level == "problem");
        let style = match (self.needs_attention, problems.clone().count()) {
            (false, _) if self.sinks.iter().any(|sink| sink.is_failing) => "warn",
            (false, _) if has_unnamed_failing_sink(call) => "warn",
            (false, _) => "good",
            (true, 0) => "warn",
            (true, _) => "bad",
        };
        let content = html! {
            div class={ "banner verdict " (style) } {
                p { (self.summary) }
                @if style == "bad" { a.button href="/attention" { "Show remedies" } }
            }
            @for one in problems {
                .card.line {
                    (render_badge(one.level))
                    p { (render_message(&one.found)) }
                    (one.render_link(call))
                }
            }
            (render_pauses(call, &self.pauses))
            (self.render_tiles())
            h2 { "Sinks" }
            (self.render_sinks(call))
            (self.render_slots())
            (render_charts(call, "/", &self.sinks))
            (self.render_mirrors())
            h2 id="source" { "Source and relay" }
            .card { (self.render_source(call)) }
        };
        render_live(Some(plan_refresh(call, "/")), content)
    }
}
