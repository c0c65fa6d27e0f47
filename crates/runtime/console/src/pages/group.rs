//! The pages that list partitions with their leases, relays, and consumers.
//!
//! Invariant: leases and controls are read for each request. Only checkpoints and counts of events
//! may come from a read some seconds ago.

use std::collections::BTreeMap;

use anyhow::Result;
use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_core::{Control, LeaseInfo, PartitionId};
use postrider_host::build::describe_version;
use postrider_host::error::SourceContext;
use postrider_host::health::list_running;
use postrider_host::setups::Setups;
use postrider_relay::RETENTION_LEASE;

use super::attention::{list_pauses, read_progress};
use super::fleet_relays::KnownRelays;
use super::sink_list::{Sink, list_sinks};
use crate::call::Call;
use crate::html::{
    count, format_count, format_or_dash, format_seconds, render_action, render_badge,
    render_filters, render_message, render_pager, render_sink, render_table, render_text,
    render_time,
};
use crate::params::{Input, PARTITION, Param, RELAY, build_link};
use crate::route::{Page, View, ViewResult};
use crate::schema::{Schema, views};
use crate::search::is_named;

/// The number of partitions on one page.
const PAGE_SIZE: usize = 50;

pub(super) const PARTITIONS: Page = Page {
    id: "partitions",
    path: "/partitions",
    title: "Partitions",
    doc: "Which relay holds each partition, and how many events are pending.",
    params: &[
        Param { doc: "", ..PARTITION },
        RELAY,
        Param::new("byLag", "Longest lag first", Input::Switch, ""),
        Param::new("offset", "", Input::Number, "The `next` value of the previous page."),
    ],
    shape: &Partitions::SHAPE,
    needs_database: true,
    read: |call| Box::pin(read_partitions(call)),
};

pub(super) const RELAYS: Page = Page {
    id: "relays",
    path: "/relays",
    title: "Relays",
    doc: "The running relays of this group, and what fails on each.",
    params: &[],
    shape: &Relays::SHAPE,
    needs_database: true,
    read: |call| Box::pin(read_relays(call)),
};

pub(super) const CONSUMERS: Page = Page {
    id: "consumers",
    path: "/consumers",
    title: "Sinks",
    doc: "How far each sink has come. Retention waits for the slowest one.",
    params: &[],
    shape: &Consumers::SHAPE,
    needs_database: false,
    read: |call| Box::pin(read_consumers(call)),
};

views! {
    struct Partitions {
        /// How many match the filter.
        total: u64,
        partitions: Vec<Partition>,
        /// The offset of the next page.
        next: Option<u64>,
    }

    #[derive(Default)]
    struct Partition {
        name: String,
        /// Null while the lease is free.
        holder: Option<String>,
        epoch: Option<u64>,
        lease_seconds: f64,
        pinned_to: Option<String>,
        /// The sum over all consumers. This and the lag are null for postgres-changes.
        pending: Option<u64>,
        dead_letters: u64,
        lag_seconds: Option<f64>,
    }

    struct Relays {
        relays: Vec<Relay>,
    }

    struct Relay {
        id: String,
        /// Whether this is the relay that answers the request.
        is_this: bool,
        /// One of working, idle and drained.
        state: &'static str,
        /// The first fault that it reports.
        problem: Option<String>,
        partitions: u64,
        /// Its version and the fingerprint of its configuration, if the recent history has them.
        setup: Option<String>,
        /// Known for this relay, and for those that share a fleet's control database.
        version: Option<String>,
    }

    struct Consumers {
        consumers: Vec<Consumer>,
    }

    struct Consumer {
        name: String,
        /// Whether it is a sink of this relay.
        is_sink: bool,
        /// The sink's state in the overview; but a flowing sink may be "failing" or "at its rate
        /// limit". Null for other consumers.
        condition: Option<&'static str>,
        published: u64,
        /// Events that its filter has left out.
        filtered: u64,
        /// This and the lag are null for postgres-changes.
        pending: Option<u64>,
        dead_letters: u64,
        dropped: u64,
        lag_seconds: Option<f64>,
        checkpoint_at: String,
    }
}

async fn read_leases(call: &Call) -> Result<Vec<LeaseInfo>> {
    let leases = call.store()?.leases.leases(&call.config.group).await;
    let mut leases = leases.source_context("read leases")?;
    leases.retain(|lease| lease.partition.as_str() != RETENTION_LEASE);
    Ok(leases)
}

async fn read_partitions(call: &Call) -> ViewResult {
    let progress = call.console.refresh_progress(call.require_running()?).await;
    let mut all: BTreeMap<&PartitionId, Partition> = BTreeMap::new();
    for row in progress.list_sink_rows().filter(|row| !row.ended || row.parked > 0) {
        let one = all.entry(&row.partition).or_default();
        *one.pending.get_or_insert(0) += row.pending;
        one.dead_letters += row.parked;
        let lag = progress.at.zip(row.oldest_pending_at).map(|(now, oldest)| now.since(oldest));
        let highest = one.lag_seconds.get_or_insert(0.0);
        *highest = highest.max(lag.unwrap_or_default().as_secs_f64());
    }
    let leases = read_leases(call).await?;
    let controls = call.build_operator()?.list_controls().await?;
    for lease in leases.iter().filter(|lease| !lease.remaining.is_zero()) {
        let one = all.entry(&lease.partition).or_default();
        (one.holder, one.epoch) = (Some(lease.holder.to_string()), Some(lease.epoch.get()));
        one.lease_seconds = lease.remaining.as_secs_f64();
    }
    for active in &controls {
        if let Control::Pin { group, partition, relay } = &active.control
            && *group == call.config.group
        {
            all.entry(partition).or_default().pinned_to = Some(relay.to_string());
        }
    }
    let mut all: Vec<_> = all.into_iter().collect();
    all.sort_by_key(|(id, _)| id.to_numbers().map(|(index, count)| (count, index)));
    let is_counted = call.config.source.adapter.has_outbox();
    let finish = |(id, one): (&PartitionId, Partition)| Partition {
        name: id.to_string(),
        pending: is_counted.then(|| one.pending.unwrap_or(0)),
        lag_seconds: is_counted.then(|| one.lag_seconds.unwrap_or(0.0)),
        ..one
    };
    let mut all: Vec<_> = all.into_iter().map(finish).collect();
    let name = call.params.get("partition");
    let relay = call.params.get("relay");
    all.retain(|one| name.is_none_or(|name| is_named(&one.name, name.trim())));
    all.retain(|one| relay.is_none() || one.holder.as_deref() == relay);
    if call.params.is_on("byLag") {
        all.sort_by(|a, b| b.lag_seconds.unwrap_or(0.0).total_cmp(&a.lag_seconds.unwrap_or(0.0)));
    }
    let offset: usize = call.params.parse("offset")?.unwrap_or(0);
    let total = all.len();
    let end = offset.saturating_add(PAGE_SIZE);
    let partitions = all.into_iter().skip(offset).take(PAGE_SIZE).collect();
    let next = (end < total).then_some(end as u64);
    Ok(Box::new(Partitions { total: total as u64, partitions, next }))
}

async fn read_relays(call: &Call) -> ViewResult {
    let running = call.require_running()?;
    let store = call.store()?;
    let mut leases = read_leases(call).await?;
    leases.retain(|lease| !lease.remaining.is_zero());
    let controls = store.read_controls().await.source_context("read the controls")?;
    let setups = Setups::read(store, &call.config.group).await.unwrap_or_default();
    // If the store can't list its relays, the page still shows the relays that hold a lease.
    let mut ids = list_running(store, &call.config.group).await.unwrap_or_default();
    ids.extend(leases.iter().map(|lease| lease.holder.clone()));
    ids.extend(call.find_inactive().is_none().then(|| running.id.clone()));
    let known = KnownRelays::new(call);
    let mut relays = Vec::new();
    let reasons = call.list_reasons();
    for id in ids {
        let partitions = leases.iter().filter(|lease| lease.holder == id).count() as u64;
        let drain = Control::Drain { group: call.config.group.clone(), relay: id.clone() };
        let state = match partitions {
            _ if controls.iter().any(|active| active.control == drain) => "drained",
            0 => "idle",
            _ => "working",
        };
        let record = setups.live.iter().find(|record| record.relay == id.as_str());
        let setup = record.map(|record| record.setup.to_string());
        let is_this = id == running.id;
        // A member's relay keeps no record of itself, because the member wakes too often.
        let version =
            if is_this { Some(describe_version()) } else { known.find_version(id.as_str()) };
        let id = id.to_string();
        let reason = reasons.iter().find(|reason| reason.relays.contains(&id));
        let problem = if state == "drained" { None } else { reason.map(|one| one.text.clone()) };
        relays.push(Relay { id, is_this, state, problem, partitions, setup, version });
    }
    Ok(Box::new(Relays { relays }))
}

async fn read_consumers(call: &Call) -> ViewResult {
    call.console.refresh_progress(call.require_running()?).await;
    let progress = read_progress(call, true).await?;
    let is_counted = call.config.source.adapter.has_outbox();
    let now = progress.now;
    let sinks = list_sinks(call, Some(&progress), &list_pauses(&progress.controls));
    let consumers = progress.sum_by_consumer().into_iter().map(|(name, total)| Consumer {
        name: name.to_string(),
        is_sink: call.config.sinks.iter().any(|sink| sink.options.name == *name),
        condition: sinks.iter().find(|one| one.name == name.as_str()).map(Sink::describe_condition),
        published: total.published,
        filtered: total.filtered,
        pending: is_counted.then_some(total.pending),
        dead_letters: total.parked,
        dropped: total.dropped,
        lag_seconds: total.find_lag(now).filter(|_| is_counted).map(|lag| lag.as_secs_f64()),
        checkpoint_at: format_time(total.moved),
    });
    Ok(Box::new(Consumers { consumers: consumers.collect() }))
}

impl View for Partitions {
    fn render(&self, call: &Call) -> Markup {
        let known = KnownRelays::new(call);
        let rows = self.partitions.iter().map(|one| {
            let own = [("partition", one.name.as_str())];
            html! {
                th scope="row" { (render_text(&one.name)) }
                td {
                    @match &one.holder {
                        Some(holder) => (known.render_name(holder)),
                        None => (render_badge("free"))
                    }
                    @if let Some(relay) = &one.pinned_to {
                        small { "pinned to " (render_text(relay)) }
                    }
                }
                td.n { @if let Some(epoch) = one.epoch { (epoch) } }
                td.n { (format_seconds(one.lease_seconds)) }
                td.n { (format_or_dash(one.pending, count)) }
                td.n { (format_or_dash(one.lag_seconds, format_seconds)) }
                td.n { (count(one.dead_letters)) }
                td.n {
                    @if one.pinned_to.is_some() {
                        (render_action(call, "Unpin", "/partitions/unpin", &own))
                    }
                    (render_action(call, "Move", "/partitions/move", &own))
                    (render_action(call, "Pause", "/pause", &own))
                }
            }
        });
        let headings = [
            "Partition",
            "Held by",
            "#Epoch",
            "#Lease left",
            "#Pending",
            "#Lag",
            "#Dead letters",
            "#Actions",
        ];
        html! {
            (render_filters(call, PARTITIONS.path, PARTITIONS.params, "Filter"))
            h2 { (format_count(self.total, "partition")) }
            (render_table("partitions", &headings, rows.collect(), "No partition matches."))
            (render_pager(call, PARTITIONS.path, "offset", self.next))
        }
    }
}

impl View for Relays {
    fn render(&self, call: &Call) -> Markup {
        let known = KnownRelays::new(call);
        let rows = self.relays.iter().map(|one| {
            let setup = one.setup.as_deref().or(one.version.as_deref());
            let own = [("relay", one.id.as_str())];
            html! {
                th scope="row" {
                    (known.render_name(&one.id))
                    @if one.is_this { small { "this relay" } }
                }
                td.wide[one.problem.is_some()] {
                    @if let Some(problem) = &one.problem {
                        (render_badge("problem")) small { (render_message(problem)) }
                    } @else { (render_badge(one.state)) }
                }
                td.n { a href=(build_link(PARTITIONS.path, &own)) { (count(one.partitions)) } }
                td { (render_text(setup.unwrap_or("not in the recent history"))) }
                td.n {
                    @if one.state == "drained" {
                        (render_action(call, "Resume", "/relays/resume", &own))
                    }
                    @else { (render_action(call, "Drain", "/relays/drain", &own)) }
                }
            }
        });
        let headings = ["Relay", "State", "#Partitions", "Version and configuration", "#Action"];
        html! {
            .heading {
                h2 { (format_count(self.relays.len() as u64, "relay")) }
                (render_action(call, "Reload all relays", "/relays/reload", &[]))
            }
            (render_table("relays", &headings, rows.collect(), ""))
        }
    }
}

impl Consumers {
    fn render_rows(&self, call: &Call, is_sink: bool) -> Markup {
        let rows = self.consumers.iter().filter(|one| one.is_sink == is_sink).map(|one| {
            html! {
                th scope="row" {
                    (render_sink(call, &one.name))
                    @if let Some(sink) = call.find_sink(&one.name) {
                        small { (render_text(&call.config.describe_destination(sink))) }
                    } @else if call.is_operator() {
                        @let url = build_link("/consumers/remove", &[("consumer", &one.name)]);
                        div { a.button.danger href=(url) { "Remove" } }
                    }
                }
                @if let Some(condition) = one.condition { td { (render_badge(condition)) } }
                td.n { (count(one.published)) }
                td.n { (count(one.filtered)) }
                td.n { (format_or_dash(one.pending, count)) }
                td.n { (count(one.dead_letters)) }
                td.n { (count(one.dropped)) }
                td.n { (format_or_dash(one.lag_seconds, format_seconds)) }
                td { (render_time(&one.checkpoint_at)) }
            }
        });
        let label = if is_sink { "sinks" } else { "others" };
        let first: &[&str] = if is_sink { &["Sink", "State"] } else { &["Name"] };
        let figures = [
            "#Published",
            "#Filtered",
            "#Pending",
            "#Dead letters",
            "#Dropped",
            "#Lag",
            "Checkpoint saved",
        ];
        let headings = [first, &figures[..]].concat();
        render_table(label, &headings, rows.collect(), "No sink has a checkpoint yet.")
    }
}

impl View for Consumers {
    fn render(&self, call: &Call) -> Markup {
        html! {
            (self.render_rows(call, true))
            @if self.consumers.iter().any(|one| !one.is_sink) {
                h2 { "Other consumers" }
                p.note {
                    "They have a checkpoint, but are not sinks of this relay. "
                    "For feed:NAME, a reader of the HTTP feed, only pending events are counted."
                }
                (self.render_rows(call, false))
            }
        }
    }
}
