//! One dead letter: why it was refused, its attempts, and its event.

use axum::http::StatusCode;
use maud::{Markup, html};
use postrider_host::error::SourceContext;

use super::attempts::{Attempt, read_attempts, render_attempts};
use super::dead_letters::{LIST_PATH, VERBS};
use super::delivery::{Letter, Payload, read_payload};
use crate::call::{Call, refuse};
use crate::grouping::Selection;
use crate::html::{count, render_badge, render_facts, render_sink, render_text, render_time};
use crate::params::{Input, Param, build_link};
use crate::route::{Page, View, ViewResult};
use crate::schema::{Schema, views};

pub(super) const PAGE: Page = Page {
    id: "deadLetter",
    path: "/dead-letter",
    title: "Dead letter",
    doc: "One event that a sink has not accepted, and why.",
    params: &[Param::new("id", "Dead letter number", Input::Number, "").required()],
    shape: &OpenLetter::SHAPE,
    needs_database: true,
    read: |call| Box::pin(read(call)),
};

views! {
    struct OpenLetter {
        letter: Letter,
        /// The first failed attempt and the latest ones, oldest first.
        attempt_log: Vec<Attempt>,
        /// Null for a viewer.
        payload: Option<Payload>,
    }
}

async fn read(call: &Call) -> ViewResult {
    let id: u64 = call.params.require("id")?;
    let filter = Selection::read(&call.params)?.filter;
    let found = call.store()?.dead_letters.list(&filter, None, 1).await;
    let Some(letter) = found.source_context("read the dead letter")?.pop() else {
        let text = format!("there is no dead letter {id}; it may have been delivered or dropped");
        return refuse(StatusCode::NOT_FOUND, text);
    };
    let payload = read_payload(call, &letter.entry);
    let attempt_log = read_attempts(call, id).await?;
    Ok(Box::new(OpenLetter { letter: Letter::new(&letter), attempt_log, payload }))
}

impl View for OpenLetter {
    fn render(&self, call: &Call) -> Markup {
        let letter = &self.letter;
        let id = letter.id.to_string();
        let attempts: Vec<_> = self.attempt_log.iter().rev().map(|one| (one, html! {})).collect();
        let verbs = VERBS.iter().filter(|(.., verb)| {
            call.is_operator() && verb.list_states().iter().any(|one| one.as_str() == letter.state)
        });
        html! {
            .heading {
                h2 { "No. " (id) " " (render_badge(letter.state)) }
                .buttons { @for (label, change, _) in verbs {
                    @let url = build_link(change.path, &[("id", &id)]);
                    a.button.danger[change.is_final] href=(url) { (label) }
                } }
            }
            .card {
                (render_facts(&[
                    ("Sink", render_sink(call, &letter.sink)),
                    ("Key", letter.event.render_key()),
                    ("Reason", render_text(&letter.reason)),
                    ("Code", render_text(letter.code.as_deref().unwrap_or("–"))),
                    ("Parked by", render_text(letter.relay.as_deref().unwrap_or("–"))),
                    ("Attempts", render_text(&count(letter.attempts))),
                    ("Parked", render_time(&letter.parked_at)),
                    ("Last change", render_time(&letter.updated_at)),
                ]))
                .buttons {
                    @if let Some(key) = letter.event.key.as_deref() {
                        @let own = [("sink", letter.sink.as_str()), ("key", key), ("by", "event")];
                        a href=(build_link(LIST_PATH, &own)) { "All dead letters of this key" }
                    }
                    @if let Some(url) = letter.event.build_link() {
                        a href=(url) { "Show this event's state for all sinks" }
                    }
                }
            }
            h2 { "Failed attempts" }
            (render_attempts(call, &attempts, "No attempt is recorded for this event."))
            (letter.event.render_details(self.payload.as_ref()))
        }
    }
}
