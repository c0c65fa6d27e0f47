//! Failed attempts, with what the receiver answered.
//!
//! Invariant: a receiver's answer may quote a payload, so only a request with the operator role
//! gets it.

use anyhow::Result;
use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_core::{DeadLetterId, Evidence, FailedAttempt};
use postrider_host::error::SourceContext;

use crate::body::render_body;
use crate::call::Call;
use crate::html::{render_brief, render_code, render_text, render_time};
use crate::schema::views;

views! {
    #[derive(Clone)]
    struct Attempt {
        at: String,
        /// The code of the cause, if it has one.
        code: Option<String>,
        /// The receiver's status, such as 422.
        status: Option<String>,
        /// The first 2 KiB of the receiver's answer. Null for a viewer, and if there was none.
        answer: Option<String>,
        /// Whether the answer was longer.
        is_cut: bool,
    }
}

impl Attempt {
    pub(super) fn new(call: &Call, attempt: &FailedAttempt) -> Self {
        let evidence = attempt.evidence.as_ref();
        let shown = evidence.filter(|one| call.is_operator() && !one.answer().is_empty());
        Self {
            at: format_time(attempt.at),
            code: attempt.code.clone(),
            status: evidence.and_then(Evidence::status).map(str::to_owned),
            answer: shown.map(|one| one.answer().to_owned()),
            is_cut: shown.is_some_and(Evidence::is_truncated),
        }
    }

    /// Shows the start of the answer, for a table.
    pub(super) fn render_excerpt(&self) -> Markup {
        html! { @if let Some(answer) = &self.answer {
            .excerpt { (render_code(&Vec::from_iter(answer.split_whitespace()).join(" "))) }
        } }
    }

    fn render_answer(&self, is_open: bool) -> Markup {
        let Some(answer) = &self.answer else { return html! {} };
        let caption =
            html! { "The receiver's answer" @if self.is_cut { ", only the first 2 KiB" } };
        let body = render_body(caption, answer);
        if is_open {
            body
        } else {
            html! { details { summary { "Show the answer" } (body) } }
        }
    }
}

/// Returns the failed attempts that are stored with a dead letter, oldest first.
pub(super) async fn read_attempts(call: &Call, id: u64) -> Result<Vec<Attempt>> {
    let log = call.store()?.dead_letters.attempt_log(DeadLetterId::new(id)).await;
    let log = log.source_context("read the dead letter's attempts")?;
    Ok(log.as_slice().iter().map(|attempt| Attempt::new(call, attempt)).collect())
}

/// Shows a list of failed attempts, each with its extra markup. The first attempt that has an
/// answer from the receiver shows it, and the later answers are collapsed.
pub(super) fn render_attempts(call: &Call, all: &[(&Attempt, Markup)], empty: &str) -> Markup {
    let first = all.iter().position(|(one, _)| one.answer.is_some());
    html! {
        @if all.is_empty() {
            p.card.empty { (empty) }
        } @else {
            ol.card.attempts { @for (index, (one, more)) in all.iter().enumerate() { li {
                .heading {
                    p {
                        span.badge.bad { (render_text(one.status.as_deref().unwrap_or("failed"))) }
                        @if let Some(code) = &one.code { " " strong { (render_brief(code)) } }
                    }
                    (render_time(&one.at))
                }
                (more)
                (one.render_answer(first == Some(index)))
            } } }
            @if !call.is_operator() { p.note { "Only operators see the receiver's answers." } }
        }
    }
}
