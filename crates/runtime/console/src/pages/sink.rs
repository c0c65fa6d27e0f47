//! One sink: where it delivers, how it is doing, and what has failed lately.
//!
//! Invariant: like the overview, this page loads even while the database is down.

use axum::http::StatusCode;
use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_core::{Clock, ConsumerName};
use postrider_relay::SystemClock;

use super::attempts::{Attempt, render_attempts};
use super::attention::{Finding, Pause, list_findings, list_pauses, read_progress, render_pauses};
use super::overview::{CACHED, plan_refresh};
use super::sink_charts::{SPAN, format_rate, render_charts};
use super::sink_list::{Sink, list_sinks};
use crate::call::{Call, refuse};
use crate::html::{
    count, format_or_dash, format_seconds, render_action, render_badge, render_code, render_facts,
    render_live, render_message, render_text, render_tiles, render_time,
};
use crate::params::{SINK, build_link};
use crate::route::{Page, View, ViewResult};
use crate::schema::{Schema, views};

/// The number of failures that the page shows. The API returns all that the relay keeps.
const SHOWN_FAILURES: usize = 5;

pub(super) const PAGE: Page = Page {
    id: "sink",
    path: "/sink",
    title: "Sink",
    doc: "Where one sink delivers, how it is doing, and what has failed at this relay.",
    params: &[SINK.required(), SPAN, CACHED],
    shape: &OpenSink::SHAPE,
    needs_database: false,
    read: |call| Box::pin(read(call)),
};

views! {
    struct OpenSink {
        sink: Sink,
        /// Which events it gets, as readable text.
        filter: String,
        /// Its limit for the whole group, as readable text; null without one.
        rate_limit: Option<String>,
        /// When this relay next tries a failed event; null if none waits for that.
        next_retry_at: Option<String>,
        /// At this relay since its start, newest first.
        failures: Vec<Failure>,
        findings: Vec<Finding>,
        pauses: Vec<Pause>,
    }

    struct Failure {
        key: String,
        event_id: Option<String>,
        reason: String,
        attempt: Attempt,
    }
}

async fn read(call: &Call) -> ViewResult {
    let name: ConsumerName = call.params.require("sink")?;
    let progress = read_progress(call, call.params.is_on("cached")).await.ok();
    let mut pauses = progress.as_ref().map(|one| list_pauses(&one.controls)).unwrap_or_default();
    pauses.retain(|pause| pause.sink == name.as_str());
    let mut all = list_sinks(call, progress.as_ref(), &pauses).into_iter().zip(&call.config.sinks);
    let Some((sink, config)) = all.find(|(sink, _)| sink.name == name.as_str()) else {
        return refuse(StatusCode::NOT_FOUND, format!("this relay has no sink {name}"));
    };
    let mut findings = list_findings(call, None, None);
    findings.retain(|one| one.sink.as_ref().is_none_or(|own| *own == sink.name));
    let status = call.started.as_ref().ok().map(|running| &running.status);
    let live = status.iter().flat_map(|one| one.snapshot().sinks).find(|one| one.name == name);
    let next_retry = live.and_then(|live| live.next_retry);
    let failures = status.iter().flat_map(|one| one.list_failures(&name)).map(|one| Failure {
        key: one.key.to_string(),
        event_id: one.event_id.map(|id| id.to_string()),
        reason: one.error.to_notice().into(),
        attempt: Attempt::new(call, &one.error.to_attempt(one.at)),
    });
    Ok(Box::new(OpenSink {
        sink,
        filter: call.config.describe_filter(config),
        rate_limit: config.options.rate.as_ref().map(ToString::to_string),
        next_retry_at: next_retry.map(|wait| format_time(SystemClock.now().plus(wait))),
        failures: failures.collect(),
        findings,
        pauses,
    }))
}

impl Failure {
    fn render(&self, call: &Call) -> Markup {
        let id = if call.config.source.adapter.has_outbox() { &self.event_id } else { &None };
        html! {
            p { (render_text(&self.reason)) }
            p.note {
                "Key " (render_code(&self.key))
                @if let Some(id) = id {
                    ", event " a href=(build_link("/event", &[("id", id)])) { (render_code(id)) }
                }
            }
        }
    }
}

impl OpenSink {
    fn render_figures(&self, call: &Call) -> Markup {
        let sink = &self.sink;
        let letters = build_link("/dead-letters", &[("sink", &sink.name)]);
        let rate = sink.points.last().map(|point| point.rate);
        let elsewhere = sink.describe_elsewhere();
        let other = self.findings.iter().find(|one| one.is_only_elsewhere(call));
        let other = other.map(|one| format!("on relay {}", one.relays.join(", ")));
        let no_retry = elsewhere.as_deref().or(other.as_deref()).unwrap_or("none is planned");
        let no_retry = render_text(no_retry);
        let retry = self.next_retry_at.as_deref().map_or(no_retry, render_time);
        // A relay at which most attempts fail shares its counts with the other relays.
        let failures = if sink.recent_attempts == 0 { elsewhere } else { None };
        let failures = failures.unwrap_or_else(|| sink.describe_failures());
        let filter = html! {
            (render_text(&self.filter))
            @if sink.filtered > 0 { " (" (count(sink.filtered)) " left out so far)" }
        };
        html! {
            (render_tiles(&[
                ("Rate", format_or_dash(rate, format_rate), "#charts"),
                ("Pending events", format_or_dash(sink.pending, count), "/partitions"),
                ("Lag", format_or_dash(sink.lag_seconds, format_seconds), "#charts"),
                ("Dead letters", count(sink.dead_letters), &letters),
            ]))
            .card { (render_facts(&[
                ("Destination", html! { (sink.kind) " " (render_code(&sink.destination)) }),
                ("Published", render_text(&count(sink.published))),
                ("Failures", render_text(&failures)),
                ("Filter", filter),
                ("Rate limit", render_text(self.rate_limit.as_deref().unwrap_or("none"))),
                ("Next retry", retry),
            ])) }
        }
    }
}

impl View for OpenSink {
    fn render(&self, call: &Call) -> Markup {
        let sink = &self.sink;
        let failures = self.failures.iter().take(SHOWN_FAILURES);
        let failures: Vec<_> = failures.map(|one| (&one.attempt, one.render(call))).collect();
        let elsewhere = sink.describe_elsewhere();
        let empty =
            elsewhere.as_deref().unwrap_or("No delivery has failed since this relay started.");
        let content = html! {
            .heading {
                h2.count { (render_text(&sink.name)) " " (sink.render_state()) }
                @if sink.state != "paused" {
                    (render_action(call, "Pause", "/pause", &[("sink", &sink.name)]))
                }
            }
            @for one in &self.findings {
                .card.line {
                    (render_badge(one.level))
                    p {
                        (render_message(&one.found))
                        small { "Remedy: " (render_message(&one.remedy)) }
                    }
                    @if one.event_id.is_some() { (one.render_link(call)) }
                }
            }
            (render_pauses(call, &self.pauses))
            (self.render_figures(call))
            h2 id="failures" { "Recent failures on this relay" }
            (render_attempts(call, &failures, empty))
            (render_charts(call, PAGE.path, std::slice::from_ref(sink)))
        };
        render_live(Some(plan_refresh(call, PAGE.path)), content)
    }
}
