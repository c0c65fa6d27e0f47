//! Each sink's condition and figures, as the pages and the API show them.

use std::collections::BTreeSet;

use maud::Markup;
use postrider_host::fleet::MemberState;
use postrider_host::health::SinkCondition;
use postrider_host::progress::Progress;

use super::attention::Pause;
use crate::call::{Call, OpenMember};
use crate::html::{count, format_count, render_badge};
use crate::schema::views;
use crate::series::{Point, Span};

views! {
    struct Sink {
        name: String,
        kind: &'static str,
        /// Where it delivers, without secrets.
        destination: String,
        /// On any relay: flowing, paused, stalled, outage, halted or starting. For a member that
        /// does not run here: paused, or the member's state.
        state: &'static str,
        /// Whether this relay leaves all delivery to other relays.
        is_elsewhere: bool,
        /// The relay that delivers instead; null if it is unknown, or if there are several.
        other_relay: Option<String>,
        /// Whether other relays deliver, and its checkpoint has stopped while events are pending.
        is_stalled_elsewhere: bool,
        /// Whether events wait for its rate limit at this relay. That is no failure.
        is_rate_limited: bool,
        /// Whether most of the recent attempts failed, or events fail or pile up and none is
        /// confirmed. The state may be flowing all the same, because such a sink still answers.
        is_failing: bool,
        /// The attempts of the last minute, of this relay or of one where most fail. If the latest
        /// failed, the minute ends there.
        recent_attempts: u64,
        /// How many of those failed.
        recent_failures: u64,
        published: u64,
        /// Events that its filter has left out.
        filtered: u64,
        /// This and the lag are null for postgres-changes.
        pending: Option<u64>,
        dead_letters: u64,
        lag_seconds: Option<f64>,
        /// Oldest first; they begin when this relay starts.
        points: Vec<Point>,
    }
}

pub(super) fn read_span(call: &Call) -> Span {
    if call.params.get("span") == Some("day") { Span::Day } else { Span::Hour }
}

/// Returns whether the member is left to another relay, even if it fails there.
fn is_elsewhere(member: &OpenMember) -> bool {
    member.view.local.state == MemberState::Elsewhere
}

/// Returns the relays that deliver instead of this one, as far as they are known. Returns `None` if
/// this relay takes part in the delivery, or no relay does.
fn find_other_relays(call: &Call, progress: Option<&Progress>) -> Option<BTreeSet<String>> {
    if let Some(member) = call.member.as_deref().filter(|member| is_elsewhere(member)) {
        return Some(member.view.relay.iter().map(ToString::to_string).collect());
    }
    let running = call.started.as_ref().ok()?;
    if call.find_inactive().is_some() || !running.status.snapshot().partitions.is_empty() {
        return None;
    }
    let held = progress?.leases.iter().filter(|lease| !lease.remaining.is_zero());
    let others = held.filter(|lease| lease.holder != running.id);
    let others: BTreeSet<_> = others.map(|lease| lease.holder.to_string()).collect();
    (!others.is_empty()).then_some(others)
}

pub(super) fn list_sinks(call: &Call, progress: Option<&Progress>, pauses: &[Pause]) -> Vec<Sink> {
    let running = call.started.as_ref().ok();
    let live = running.map(|running| running.status.snapshot().sinks).unwrap_or_default();
    let attempts = running.map(|one| one.list_attempts()).unwrap_or_default();
    let mut totals = progress.map(Progress::sum_by_consumer).unwrap_or_default();
    let mut sinks = Vec::new();
    let is_counted = call.config.source.adapter.has_outbox();
    let is_elsewhere = call.member.as_deref().is_some_and(is_elsewhere);
    let others = find_other_relays(call, progress);
    let other_relay = others.as_ref().filter(|all| all.len() == 1).and_then(BTreeSet::first);
    for config in &call.config.sinks {
        let name = config.options.name.as_str();
        let is_whole =
            |one: &Pause| one.sink == name && one.partition.is_none() && one.key.is_none();
        let own = live.iter().find(|one| one.name.as_str() == name);
        let state = match (running, call.find_inactive()) {
            (None, None) => SinkCondition::Starting.as_str(),
            _ if pauses.iter().any(is_whole) => "paused",
            // Another relay reports that its member fails, but not at which sink.
            (_, Some(_)) if is_elsewhere => MemberState::Elsewhere.as_str(),
            (_, Some(state)) => state.as_str(),
            (Some(running), None) => running.judge_sink(&config.options.name).as_str(),
        };
        let total = totals.remove(&config.options.name).unwrap_or_default();
        let lag = progress.map_or(0.0, |progress| total.lag(progress.now).as_secs_f64());
        let attempts = attempts.get(&config.options.name).copied().unwrap_or_default();
        let is_stalled =
            progress.is_some_and(|one| one.is_stalled(&config.options.name, &total, &call.config));
        sinks.push(Sink {
            name: name.to_owned(),
            kind: config.chosen.kind,
            state,
            is_elsewhere: others.is_some(),
            other_relay: other_relay.cloned(),
            is_stalled_elsewhere: others.is_some() && is_stalled,
            published: total.published,
            filtered: total.filtered,
            destination: call.config.describe_destination(config),
            is_rate_limited: own.is_some_and(|own| own.is_rate_limited),
            is_failing: attempts.is_failing(),
            recent_attempts: attempts.all,
            recent_failures: attempts.failed,
            pending: is_counted.then_some(total.pending),
            dead_letters: total.parked,
            lag_seconds: is_counted.then_some(lag),
            points: call.console.lock().series.list_points(name, read_span(call)),
        });
    }
    sinks
}

impl Sink {
    pub(super) fn render_state(&self) -> Markup {
        render_badge(self.describe_condition())
    }

    /// Returns the word that every page shows as the sink's state.
    pub(super) fn describe_condition(&self) -> &'static str {
        match self.state {
            "elsewhere" | "flowing" if self.is_stalled_elsewhere => "stalled",
            "flowing" if self.is_failing => "failing",
            "flowing" if self.is_rate_limited => "at its rate limit",
            state => state,
        }
    }

    /// Returns the text that stands in for figures which only the delivering relay has, or `None`
    /// if this relay delivers.
    pub(super) fn describe_elsewhere(&self) -> Option<String> {
        self.is_elsewhere.then(|| match &self.other_relay {
            Some(relay) => format!("Another relay, {relay}, delivers and has these figures."),
            None => "Another relay delivers and has these figures.".to_owned(),
        })
    }

    /// Says how many of the recent attempts failed.
    pub(super) fn describe_failures(&self) -> String {
        if self.is_failing && self.recent_failures <= self.recent_attempts / 2 {
            return "its latest events failed, or wait behind parked ones".to_owned();
        }
        let attempts = format_count(self.recent_attempts, "recent attempt");
        format!("{} of {attempts} failed", count(self.recent_failures))
    }
}
