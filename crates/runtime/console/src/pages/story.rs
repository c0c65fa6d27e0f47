//! The story of one event: when it was appended, and what happened to it at each sink.

use anyhow::Result;
use maud::{Markup, html};

use super::attempts::{Attempt, read_attempts, render_attempts};
use super::delivery::{Delivery, find_deliveries};
use super::replay;
use crate::call::Call;
use crate::html::{
    format_count, render_action, render_brief, render_code, render_message, render_sink,
    render_time,
};
use crate::search::{EventHead, Match};

/// The path of the form that sends an event again.
pub(super) const RESEND_PATH: &str = "/event/resend";
pub(super) const KEY_IS_BLOCKED: &str = "the event cannot be sent again, because dead letters \
     block its key; requeue, skip or drop them first";

/// Returns what happened at each sink to the last of `found`, the result of a search by id.
pub(super) async fn read_story(call: &Call, found: &[Match]) -> Result<Vec<Delivery>> {
    let Some(Match { entry: Some(entry), partition, .. }) = found.last() else {
        return Ok(Vec::new());
    };
    let status = &call.require_running()?.status;
    let controls = call.store()?.read_controls().await.unwrap_or_default();
    let mut deliveries = find_deliveries(call, entry.key(), found).await?.pop().unwrap_or_default();
    for (delivery, sink) in deliveries.iter_mut().zip(&call.config.sinks) {
        let name = &sink.options.name;
        delivery.is_paused = controls.iter().any(|one| one.control.is_pause_of(name, partition));
        if let Some(letter) = delivery.letter_id {
            delivery.failures = read_attempts(call, letter).await?;
            delivery.failures.reverse();
            delivery.last_attempt = delivery.failures.first().cloned();
        } else if let Some(id) = entry.event().map(|event| event.id()) {
            let own = status.list_failures(name).into_iter().filter(|one| one.event_id == Some(id));
            delivery.failures =
                own.map(|one| Attempt::new(call, &one.error.to_attempt(one.at))).collect();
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
            } @else if self.is_done() {
                p { "The event is no longer pending, and this relay has no record of a delivery." }
                p.note { "A relay remembers only its own latest deliveries. The event may also \
                     have been dropped, or left out by the sink's start or an earlier filter." }
            } @else if self.is_paused {
                p { "The sink is paused. It gets no events until you resume it." }
            } @else if let Some(stuck) = &self.stuck {
                p {
                    "The event keeps failing with " (render_code(stuck.code))
                    @if let Some(status) = &stuck.status {
                        ", and the last answer was " (render_code(status))
                    }
                    ". Relay " (render_code(&stuck.relay)) " holds it, and has the answers."
                }
                p.note { "Remedy: " (render_message(&stuck.remedy)) }
            } @else if self.state == "pending" && !self.failures.is_empty() {
                p { "The event waits for its next attempt." }
            } @else if self.state == "pending" {
                p { "The sink has not confirmed this event yet." }
                p.note { "Only the relay that holds its partition lists its attempts." }
            } @else {
                p { "The sink's checkpoint does not show whether this event is still pending." }
            }
        }
    }

    fn render_section(&self, call: &Call, event: &EventHead) -> Markup {
        let mut resends = call.console.lock().replays.clone();
        resends.retain(|(job, ..)| job.sink == self.sink && job.event_id == event.id);
        let failures = Vec::from_iter(self.failures.iter().map(|one| (one, html! {})));
        html! {
            section.card.finding {
                h2 { (render_sink(call, &self.sink)) " " (self.render_state()) }
                (self.explain())
                @for (job, ..) in &resends {
                    p {
                        a href=(replay::PAGE.path) { "Replay " (job.id) }
                        " of this event: " (job.state)
                    }
                }
                @if !failures.is_empty() { (render_attempts(call, &failures, "")) }
                @if let Some(id) = self.letter_id {
                    a.button href={ "/dead-letter?id=" (id) } { "Show the dead letter" }
                } @else if self.is_done() && self.is_key_blocked {
                    p.note { "For now, " (KEY_IS_BLOCKED) "." }
                } @else if self.is_done() && call.config.source.adapter.has_outbox() {
                    (render_action(call, "Send again", RESEND_PATH, &[
                        ("sink", &self.sink),
                        ("id", event.id.as_deref().unwrap_or("")),
                        ("at", &event.appended_at),
                    ]))
                } @else if self.state == "pending" && self.checkpoint_at.is_some() {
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
