//! The history: who did what, and when.
//!
//! Invariant: one request reads at most `PAGE_SIZE` entries of the history.

use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_core::HistoryEntry;
use postrider_host::error::SourceContext;

use crate::call::Call;
use crate::html::{render_badge, render_pager, render_table, render_text, render_time};
use crate::params::{Input, Param};
use crate::route::{Page, View, ViewResult};
use crate::schema::{Schema, views};

/// The number of history entries on one page.
const PAGE_SIZE: usize = 50;

pub(super) const PAGE: Page = Page {
    id: "history",
    path: "/history",
    title: "History",
    doc: "Who did what, from the console, the API or the command line.",
    params: &[Param::new("before", "", Input::Number, "The `next` value of the previous page.")],
    shape: &History::SHAPE,
    needs_database: true,
    read: |call| Box::pin(read(call)),
};

views! {
    struct History {
        /// Newest first.
        entries: Vec<Entry>,
        /// Pass this as `before` to get the next page.
        next: Option<u64>,
    }

    struct Entry {
        number: u64,
        at: String,
        actor: String,
        verb: String,
        detail: String,
        reason: String,
    }
}

async fn read(call: &Call) -> ViewResult {
    let listed = call.store()?.history.list(call.params.parse("before")?, PAGE_SIZE).await;
    let listed = listed.source_context("read the history")?;
    let next = listed.get(PAGE_SIZE - 1).map(|last| last.number).filter(|number| *number > 1);
    let entries = listed.into_iter().map(|HistoryEntry { number, at, action, .. }| Entry {
        number,
        at: format_time(at),
        actor: action.actor,
        verb: action.verb,
        detail: action.detail,
        reason: action.reason,
    });
    Ok(Box::new(History { entries: entries.collect(), next }))
}

impl View for History {
    fn render(&self, call: &Call) -> Markup {
        let rows = self.entries.iter().map(|one| {
            html! {
                th scope="row" { (one.number) }
                td { (render_time(&one.at)) }
                td { (render_text(&one.actor)) }
                td { (render_badge(&one.verb)) }
                td.wide { (render_text(&one.detail)) }
                td { (render_text(&one.reason)) }
            }
        });
        let headings = ["No.", "When", "Who", "What", "Detail", "Why"];
        html! {
            (render_table("entries", &headings, rows.collect(), "The history is empty."))
            (render_pager(call, PAGE.path, "before", self.next))
        }
    }
}
