//! The list of dead letters: by key, by cause, or one by one.
//!
//! Invariant: when the list is grouped by key, each key that has dead letters has one row for each
//! sink. The "Requeue all", "Skip all" and "Drop all" buttons use the same filter as the count in
//! the heading.

use anyhow::Result;
use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_core::DeadLetterState::{Parked, Waiting};
use postrider_core::{DeadLetterFilter, DeadLetterId};

use super::attempts::{Attempt, read_attempts};
use super::dead_letters::{CAUSE, LIST_PATH, REQUEUE, STATE, TYPE, VERBS, count_dead_letters};
use super::delivery::{Letter, list_dead_letters};
use crate::call::Call;
use crate::grouping::{Group, Groups, PAGE_SIZE, Selection, scan};
use crate::html::{
    count, format_count, render_badge, render_brief, render_code, render_filters, render_pager,
    render_sink, render_table, render_time,
};
use crate::params::{FROM, Input, KEY, Param, Params, SINK, TO, build_link};
use crate::route::{Page, View, ViewResult};
use crate::schema::{Schema, views};

const TABS: [&str; 3] = ["key", "cause", "event"];

pub(super) const PAGE: Page = Page {
    id: "deadLetters",
    path: LIST_PATH,
    title: "Dead letters",
    doc: "Events that a sink refused. While one is parked, later events of its key wait.",
    params: &[
        SINK,
        STATE,
        Param { doc: "", ..KEY },
        TYPE,
        CAUSE,
        Param { label: "Parked from", ..FROM },
        Param { label: "Parked until", doc: "", ..TO },
        Param::new("by", "", Input::Choice(&TABS), "With key or cause, the answer has groups."),
        Param::new("after", "", Input::Number, "The `next` value of the previous page."),
    ],
    shape: &Letters::SHAPE,
    needs_database: true,
    read: |call| Box::pin(read(call)),
};

views! {
    #[derive(Default)]
    struct Letters {
        /// How many match the filter.
        total: u64,
        /// Oldest first. Empty if the request asks for groups.
        letters: Vec<Letter>,
        /// Keys, oldest first, or the most frequent causes.
        groups: Vec<LetterGroup>,
        total_groups: u64,
        /// Whether there were too many to read. The newest are then left out.
        is_cut: bool,
        /// The value of after for the next page.
        next: Option<u64>,
    }

    struct LetterGroup {
        /// How many of the group match the filter.
        count: u64,
        /// For a key: how many of its events wait behind the first.
        waiting: u64,
        /// The dead letter that the other fields describe: a key's first, or a cause's newest.
        id: u64,
        state: &'static str,
        sink: String,
        key: Option<String>,
        r#type: Option<String>,
        reason: String,
        code: Option<String>,
        parked_at: String,
        last_attempt: Option<Attempt>,
    }
}

fn read_tab(call: &Call) -> &str {
    call.params.get("by").unwrap_or(if call.is_api { "event" } else { "key" })
}

async fn read(call: &Call) -> ViewResult {
    let selection = Selection::read(&call.params)?;
    let after = call.params.parse("after")?.unwrap_or(0);
    if !call.is_api {
        // Refresh the menu's count of dead letters, so that it agrees with this page's count.
        call.console.refresh_progress(call.require_running()?).await;
    }
    Ok(Box::new(match read_tab(call) {
        "event" => list_events(call, &selection, DeadLetterId::new(after)).await?,
        _ => list_groups(call, &selection, after).await?,
    }))
}

async fn list_events(call: &Call, selection: &Selection, after: DeadLetterId) -> Result<Letters> {
    let mut list = Letters::default();
    let mut filter = selection.filter.clone();
    if selection.needs_scan() {
        let is_whole = scan(call, &selection.filter, |head| {
            let is_match = selection.is_match(&head);
            list.total += u64::from(is_match);
            if is_match && head.id > after && filter.ids.len() <= PAGE_SIZE {
                filter.ids.push(head.id);
            }
        });
        list.is_cut = !is_whole.await?;
        if filter.ids.is_empty() {
            return Ok(list);
        }
    } else {
        list.total = count_dead_letters(call, &filter).await?;
    }
    list.letters = list_dead_letters(call, &filter, Some(after), PAGE_SIZE + 1).await?;
    list.next = (list.letters.len() > PAGE_SIZE).then(|| list.letters[PAGE_SIZE - 1].id);
    list.letters.truncate(PAGE_SIZE);
    Ok(list)
}

async fn list_groups(call: &Call, selection: &Selection, after: u64) -> Result<Letters> {
    let is_by_key = read_tab(call) == "key";
    let mut list = Letters::default();
    let mut groups = Groups::default();
    // The row of a key with a parked dead letter also counts the dead letters that wait behind it.
    // So even with the filter `state=parked`, dead letters of every state must be read.
    let state = selection.filter.state.filter(|state| !is_by_key || *state != Parked);
    let filter = DeadLetterFilter { state, ..selection.filter.clone() };
    let is_whole = scan(call, &filter, |head| {
        let is_match = selection.is_match(&head);
        list.total += u64::from(is_match);
        if is_by_key {
            groups.add_by_key(head, is_match, after);
        } else if is_match {
            groups.add_by_cause(head);
        }
    });
    list.is_cut = !is_whole.await?;
    if list.is_cut && !selection.needs_scan() {
        list.total = count_dead_letters(call, &selection.filter).await?;
    }
    let (total_groups, mut kept) = groups.finish();
    if is_by_key {
        list.next = (kept.len() > PAGE_SIZE).then(|| kept[PAGE_SIZE - 1].first.get());
    } else {
        kept.sort_by_key(|group| (group.shown.state == Waiting, std::cmp::Reverse(group.count)));
    }
    for Group { shown, count, waiting, .. } in kept.into_iter().take(PAGE_SIZE) {
        let last_attempt = read_attempts(call, shown.id.get()).await?.pop();
        list.groups.push(LetterGroup {
            count,
            waiting,
            id: shown.id.get(),
            state: shown.state.as_str(),
            sink: shown.consumer.to_string(),
            key: shown.key.as_ref().map(ToString::to_string),
            r#type: shown.event_type.as_ref().map(ToString::to_string),
            reason: shown.reason_text().to_owned(),
            code: shown.code_id().map(str::to_owned),
            parked_at: format_time(shown.parked_at),
            last_attempt,
        });
    }
    Ok(Letters { total_groups, ..list })
}

/// Returns the request's filter with ages such as `2h` turned into absolute times, so that a link
/// still selects the same range when it is clicked later.
fn freeze_filter(call: &Call) -> Params {
    let filter = call.params.with("after", None).with("by", None);
    ["from", "to"].into_iter().fold(filter, |filter, name| {
        let time = call.params.parse_time(name).ok().flatten().map(format_time);
        filter.with(name, time.as_deref())
    })
}

fn render_number(id: u64, can_select: bool) -> Markup {
    html! { td.pick {
        @if can_select {
            input type="checkbox" name="id" value=(id) aria-label={ "Select dead letter " (id) };
        }
        a href={ "/dead-letter?id=" (id) } { "No. " (id) }
    } }
}

fn render_key_and_type(key: Option<&str>, event_type: Option<&str>) -> Markup {
    html! { td.key {
        (render_code(key.unwrap_or("–")))
        small { (render_brief(event_type.unwrap_or("unreadable"))) }
    } }
}

fn render_event_row(call: &Call, letter: &Letter) -> Markup {
    html! {
        (render_number(letter.id, call.is_operator()))
        (render_key_and_type(letter.event.key.as_deref(), letter.event.r#type.as_deref()))
        td { (render_sink(call, &letter.sink)) }
        td { (render_badge(letter.state)) }
        td.wide { (render_brief(&letter.reason)) }
        td { (render_time(&letter.parked_at)) }
    }
}

impl LetterGroup {
    fn render_reason(&self) -> Markup {
        html! {
            (render_brief(&self.reason))
            @if let Some(attempt) = &self.last_attempt { (attempt.render_excerpt()) }
        }
    }

    fn render_key_row(&self, call: &Call) -> Markup {
        let key = self.key.as_deref();
        let own = [("sink", self.sink.as_str()), ("key", key.unwrap_or("")), ("by", "event")];
        let more = self.waiting.max(self.count - 1);
        html! {
            (render_number(self.id, call.is_operator()))
            (render_key_and_type(key, self.r#type.as_deref()))
            td { (render_sink(call, &self.sink)) }
            td {
                (render_badge(self.state))
                @if more > 0 { a.more href=(build_link(LIST_PATH, &own)) {
                    "+" (count(more)) (if more == self.waiting { " waiting" } else { " more" })
                } }
            }
            td.wide { (self.render_reason()) }
            td { (render_time(&self.parked_at)) }
        }
    }

    fn render_cause_row(&self, call: &Call) -> Markup {
        let own =
            freeze_filter(call).with("sink", Some(&self.sink)).with("cause", Some(&self.reason));
        html! {
            td.wide {
                @if let Some(code) = &self.code { div { strong { (render_brief(code)) } } }
                (self.render_reason())
            }
            td { (render_sink(call, &self.sink)) }
            td.n { a href=(own.to_link(LIST_PATH)) { (count(self.count)) } }
            (render_number(self.id, false))
            td { (render_time(&self.parked_at)) }
        }
    }
}

impl Letters {
    fn render_rows(&self, call: &Call) -> Markup {
        let usual = ["Number", "Key and type", "Sink", "State", "Cause", "Parked"];
        let groups = self.groups.iter();
        let (headings, rows): (&[&str], _) = match read_tab(call) {
            "key" => (&usual, groups.map(|one| one.render_key_row(call)).collect()),
            "cause" => (
                &["Cause", "Sink", "#Dead letters", "Newest", "Parked"],
                groups.map(|one| one.render_cause_row(call)).collect(),
            ),
            _ => (&usual, self.letters.iter().map(|one| render_event_row(call, one)).collect()),
        };
        render_table("dead letters", headings, rows, "No dead letter matches.")
    }
}

impl View for Letters {
    fn render(&self, call: &Call) -> Markup {
        let tab = read_tab(call);
        let filter = freeze_filter(call);
        let is_all = filter.iter().next().is_none();
        let filter = filter.with("all", is_all.then_some("true"));
        let can_settle = call.is_operator() && self.total > 0;
        html! {
            (render_filters(call, LIST_PATH, PAGE.params, "Filter"))
            @if self.is_cut {
                p.banner.warn {
                    "There are too many dead letters to search, so the newest are left out. \
                     Choose a sink or a key."
                }
            }
            .heading {
                h2 {
                    (format_count(self.total, "dead letter"))
                    @if self.total_groups > 0 { ", " (format_count(self.total_groups, tab)) }
                }
                .tabs { @for name in TABS {
                    @let url = call.params.with("after", None).with("by", Some(name));
                    a href=(url.to_link(LIST_PATH)) aria-current=[(name == tab).then_some("true")] {
                        "By " (name)
                    }
                } }
                @if can_settle { .buttons { @for (verb, change, _) in VERBS {
                    @let url = filter.to_link(change.path);
                    a.button.danger[change.is_final] href=(url) { (verb) " all" }
                } } }
            }
            form action=(REQUEUE.path) {
                (self.render_rows(call))
                @if tab == "cause" && self.total_groups > self.groups.len() as u64 {
                    p.note { "Only " (PAGE_SIZE) " causes are shown. Filter to see others." }
                }
                .heading {
                    @if can_settle && tab != "cause" { .buttons { @for (verb, change, _) in VERBS {
                        button.danger[change.is_final] formaction=(change.path) {
                            (verb) " selected"
                        }
                    } } }
                    (render_pager(call, LIST_PATH, "after", self.next))
                }
            }
        }
    }
}
