//! The story of one event: when it was appended, and what happened to it at each sink.
//!
//! Invariant: the time of a delivery comes only from this relay's record of it, never from a
//! checkpoint.

use anyhow::Result;
use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_core::Event;

use super::attempts::{Attempt, read_attempts, render_attempts};
use super::delivery::{Confirmation, Delivery, find_deliveries};
use super::resend::RESEND;
use crate::call::Call;
use crate::html::{
    format_count, render_action, render_badge, render_brief, render_code, render_sink, render_time,
};
use crate::search::{EventHead, Match};

/// The end of a sentence that lists the other reasons why a checkpoint may have passed an event.
pub(super) const UNLESS: &str =
    ", unless it was dropped as a dead letter, or the sink's start or an old filter left it out";

/// Returns what happened at each sink to the last of `found`, the result of a search by id.
pub(super) async fn read_story(call: &Call, found: &[Match]) -> Result<Vec<Delivery>> {
    let Some(entry) = found.last().and_then(|one| one.entry.as_ref()) else {
        return Ok(Vec::new());
    };
    let id = entry.event().map(Event::id);
    let status = &call.require_running()?.status;
    let mut deliveries = find_deliveries(call, entry.key(), found).await?.pop().unwrap_or_default();
    for (delivery, sink) in deliveries.iter_mut().zip(&call.config.sinks) {
        let name = &sink.options.name;
        if let Some(letter) = delivery.letter_id {
            delivery.failures = read_attempts(call, letter).await?;
            delivery.failures.reverse();
            delivery.last_attempt = delivery.failures.first().cloned();
        } else if let Some(id) = id {
            let own = status.list_failures(name).into_iter().filter(|one| one.event_id == Some(id));
            delivery.failures =
                own.map(|one| Attempt::new(call, &one.error.to_attempt(one.at))).collect();
            delivery.confirmation = status
                .find_delivery(name, id)
                .map(|one| Confirmation { at: format_time(one.at), attempts: one.attempts.into() });
        }
    }
    Ok(deliveries)
}

impl Delivery {
    fn explain(&self) -> Markup {
        html! {
            @if let Some(reason) = &self.reason {
                @if let Some(attempts) = self.attempts.filter(|attempts| *attempts > 0) {
                    p { "Not delivered after " (format_count(attempts, "attempt")) "." }
                }
                p { (render_brief(reason)) }
            } @else if let Some(confirmation) = &self.confirmation {
                p {
                    "Delivered in " (format_count(confirmation.attempts, "attempt")) ": "
                    (render_time(&confirmation.at))
                }
            } @else if self.state == "filtered" {
                p { "The sink's filter leaves this event out. It was delivered only if the filter \
                     was different then." }
            } @else if self.state == "pending" && !self.failures.is_empty() {
                p { "The event waits for its next attempt." }
            } @else if self.state == "pending" {
                p { "The sink has not processed this event yet." }
            } @else if self.state == "unknown" {
                p { "The delivery state is unknown: the sink has a backlog, or the event cannot be \
                     read." }
            } @else {
                p { "Delivered" @if self.state == "passed" { (UNLESS) } "." }
                p.note { "The time is unknown: a relay keeps only its own latest deliveries." }
            }
        }
    }

    fn render_section(&self, call: &Call, event: &EventHead) -> Markup {
        // The checkpoint follows a confirmation a moment later.
        let state = if self.confirmation.is_some() { "confirmed" } else { self.state };
        let failures = Vec::from_iter(self.failures.iter().map(|one| (one, html! {})));
        html! {
            section.card.finding {
                h2 { (render_sink(call, &self.sink)) " " (render_badge(state)) }
                (self.explain())
                @if !failures.is_empty() { (render_attempts(call, &failures, "")) }
                @if let Some(id) = self.letter_id {
                    a.button href={ "/dead-letter?id=" (id) } { "Show the dead letter" }
                } @else if self.can_resend() {
                    (render_action(call, "Send again", RESEND.path, &[
                        ("sink", &self.sink),
                        ("id", event.id.as_deref().unwrap_or("")),
                        ("at", &event.appended_at),
                    ]))
                } @else if state == "pending" && self.checkpoint_at.is_some() {
                    (render_action(call, "Skip", "/skip", &[
                        ("sink", &self.sink),
                        ("partition", &event.partition),
                        ("position", &event.position),
                    ]))
                }
            }
        }
    }
}

pub(super) fn render_story(call: &Call, event: &EventHead, deliveries: &[Delivery]) -> Markup {
    html! {
        .card.line { p {
            strong { (render_code(event.r#type.as_deref().unwrap_or("unreadable"))) }
            " of key " (render_code(event.key.as_deref().unwrap_or("unreadable")))
            " was appended " (render_time(&event.appended_at))
        } }
        @for one in deliveries { (one.render_section(call, event)) }
    }
}
