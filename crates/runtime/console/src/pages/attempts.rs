//! Failed attempts, with what the receiver answered.
//!
//! Invariant: a receiver's answer may quote a payload, so only a request with the operator role
//! gets it.

use anyhow::Result;
use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_core::{DeadLetterId, Evidence, FailedAttempt};
use postrider_host::error::SourceContext;
use serde_json::Value as Json;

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
            @let text = describe_problem(answer).unwrap_or_else(|| answer.clone());
            .excerpt { (render_code(&Vec::from_iter(text.split_whitespace()).join(" "))) }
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

/// Returns what a problem document (RFC 9457) says to people: its title, its detail and its
/// `errors`. The document itself begins with a URL, which would fill an excerpt. Returns `None` for
/// any other answer.
fn describe_problem(answer: &str) -> Option<String> {
    let problem: Json = serde_json::from_str(answer).ok()?;
    let texts = ["title", "detail"].into_iter().filter_map(|name| problem[name].as_str());
    let text = Vec::from_iter(texts).join(": ");
    let errors = problem.get("errors").map(|errors| format!(" {errors}")).unwrap_or_default();
    (!text.is_empty()).then(|| format!("{text}{errors}"))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn render_excerpt(answer: &str) -> String {
        let answer = Some(answer.to_owned());
        let attempt =
            Attempt { at: String::new(), code: None, status: None, answer, is_cut: false };
        attempt.render_excerpt().into_string()
    }

    #[test]
    fn the_excerpt_of_a_problem_document_is_its_title_and_detail() {
        let problem = r#"{"type":"https://example.com/p","detail":"<b> is due","title":"Late"}"#;
        assert!(render_excerpt(problem).contains("<bdi>Late: &lt;b&gt; is due</bdi>"));
        assert!(render_excerpt(r#"{"title":"Bad","errors":[1]}"#).contains("<bdi>Bad [1]</bdi>"));
    }

    #[test]
    fn the_excerpt_of_any_other_answer_is_its_start() {
        for answer in [r#"{"title":7}"#, r#"{"title":"cut"#, r#"["title"]"#, "no title"] {
            assert!(render_excerpt(answer).contains(&answer.replace('"', "&quot;")), "{answer}");
        }
    }
}
