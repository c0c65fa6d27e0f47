//! The pages that show the feed's newest events, and the delivery of one event.
//!
//! Invariant: the page with the newest events (the tail) refreshes itself, and so reads the
//! database again, only while its switch `live` is on.

use std::time::Duration;

use anyhow::Result;
use maud::{Markup, html};
use postrider_adapter::text::{format_size, format_time};
use postrider_core::{Clock, EventId, Key, StartFrom, Timestamp};
use postrider_relay::SystemClock;

use super::delivery::{Delivery, Payload, find_deliveries, read_payload};
use super::story::{read_story, render_story};
use crate::call::Call;
use crate::html::{
    NONE_IN_PART, format_count, render_brief, render_code, render_facts, render_filters,
    render_live, render_table, render_text, render_time,
};
use crate::params::{FROM, Input, KEY, PARTITION, Param, TO};
use crate::route::{Page, View, ViewResult};
use crate::schema::{Schema, views};
use crate::search::{
    BUDGET, EventHead, Filter, MAX_FOUND, NO_END, ResultEnd, Search, SearchResult, find_events,
    find_later,
};

const LIVE_BUDGET: Duration = Duration::from_secs(1);
const LIVE_SECONDS: u32 = 3;
/// The live tail shows the last five minutes.
const LIVE_AGE_MS: u64 = 300_000;

pub(super) const TAIL: Page = Page {
    id: "tail",
    path: "/tail",
    title: "Tail",
    doc: "The newest events in the outbox, and the state of each at each sink.",
    params: &[
        Param { doc: "", ..KEY },
        Param::new("topic", "Topic", Input::Text, ""),
        Param::new("type", "Type", Input::Text, ""),
        Param { doc: "", ..PARTITION },
        FROM,
        TO,
        Param::new("live", "Follow live", Input::Switch, "Looks for new events every 3 seconds."),
    ],
    shape: &Tail::SHAPE,
    needs_database: true,
    read: |call| Box::pin(read_tail(call)),
};

pub(super) const EVENT: Page = Page {
    id: "findAnEvent",
    path: "/event",
    title: "Event",
    doc: "When an event was appended, and what happened to it at each sink.",
    params: &[
        Param::new("id", "Event id", Input::Text, "").required(),
        Param::new("at", "Appended at", Input::Time, "Optional; it shortens the search."),
    ],
    shape: &Life::SHAPE,
    needs_database: true,
    read: |call| Box::pin(read_life(call)),
};

views! {
    struct Tail {
        /// At most 50 events, newest first. If from is set, these are the first 50 of the range.
        events: Vec<TailEvent>,
        /// Where the searched range begins; null at the oldest event.
        since: Option<String>,
        /// Whether the search ran out of time.
        is_cut: bool,
        /// Partitions that were left out because there is no filter.
        unread_partitions: u64,
    }

    struct TailEvent {
        event: EventHead,
        /// One for each sink.
        deliveries: Vec<Delivery>,
    }

    struct LaterHead {
        not_before: String,
        key: String,
        topic: String,
        r#type: String,
    }

    #[derive(Default)]
    struct Life {
        /// Set while the event waits for its time. It is not in the feed until then.
        later: Option<LaterHead>,
        /// Null if it was not found.
        event: Option<EventHead>,
        /// Whether the search ran out of time.
        is_cut: bool,
        deliveries: Vec<Delivery>,
        /// Null for a viewer.
        payload: Option<Payload>,
    }
}

fn parse_time(call: &Call, name: &str) -> Result<Option<Timestamp>> {
    match call.params.parse_start(name)? {
        None | Some(StartFrom::Now) => Ok(None),
        Some(_) => Ok(call.params.parse_time(name)?),
    }
}

async fn read_tail(call: &Call) -> ViewResult {
    call.config.require_outbox("the search for events")?;
    let params = &call.params;
    let key: Option<Key> = params.parse("key")?;
    let is_live = params.is_on("live");
    let topic = params.get("topic");
    let event_type = params.get("type");
    let partition = params.get("partition");
    let filter = Filter { id: None, key: key.clone(), topic, event_type, partition, any: None };
    let (budget, max_age) = if is_live { (LIVE_BUDGET, LIVE_AGE_MS) } else { (BUDGET, u64::MAX) };
    let from = params.parse_start("from")?;
    let to = parse_time(call, "to")?;
    let search = Search::new(call, filter, budget).await?;
    let end = to.unwrap_or(NO_END);
    let found = match from {
        Some(from) => search.scan(&from, end, ResultEnd::Oldest).await?,
        None => search.find_newest(to.unwrap_or(SystemClock.now()), end, max_age).await?,
    };
    let mut deliveries = vec![Vec::new(); found.matches.len()];
    if !found.matches.is_empty() {
        deliveries = find_deliveries(call, key.as_ref(), &found.matches).await?;
    }
    let SearchResult { matches, since, is_cut, unread_partitions } = found;
    let events = matches.into_iter().zip(deliveries).rev();
    let events =
        events.map(|(one, deliveries)| TailEvent { event: one.head, deliveries }).collect();
    Ok(Box::new(Tail { events, since: since.map(format_time), is_cut, unread_partitions }))
}

async fn read_life(call: &Call) -> ViewResult {
    let mut life = Life::default();
    if call.params.get("id").is_none() && !call.is_api {
        return Ok(Box::new(life));
    }
    let trimmed = call.params.with("id", call.params.get("id").map(str::trim));
    let id: EventId = trimmed.require("id")?;
    if let Some(one) = find_later(call, id).await {
        life.later = Some(LaterHead {
            not_before: format_time(one.not_before),
            key: one.key.to_string(),
            topic: one.topic.to_string(),
            r#type: one.event_type.to_string(),
        });
        return Ok(Box::new(life));
    }
    let mut found = find_events(call, Some(id), None, parse_time(call, "at")?, BUDGET).await?;
    life.is_cut = found.is_cut;
    if let Some(entry) = found.matches.last().and_then(|one| one.entry.as_ref()) {
        life.payload = read_payload(call, entry);
    } else if !found.is_cut {
        call.config.require_outbox("the search for an event that is not a dead letter")?;
    }
    life.deliveries = read_story(call, &found.matches).await?;
    life.event = found.matches.pop().map(|one| one.head);
    Ok(Box::new(life))
}

impl Tail {
    /// Names the key's newest event that each sink is done with.
    fn render_last_confirmed(&self, sinks: &[&str]) -> Markup {
        html! {
            @for (index, sink) in sinks.iter().enumerate() {
                @let last = self.events.iter().find(|one| one.deliveries[index].is_done());
                @let is_passed = last.is_some_and(|one| one.deliveries[index].state == "passed");
                .card.line { p {
                    @if is_passed { "No longer pending at " } @else { "Last confirmed by " }
                    strong { (render_text(sink)) } ": "
                    @if let Some(TailEvent { event, .. }) = last {
                        (render_code(event.r#type.as_deref().unwrap_or("")))
                        ", appended " (render_time(&event.appended_at))
                    } @else { "none of these events" }
                } }
            }
        }
    }
}

impl View for Tail {
    fn render(&self, call: &Call) -> Markup {
        let first = self.events.first().into_iter().flat_map(|one| &one.deliveries);
        let sinks: Vec<_> = first.map(|one| one.sink.as_str()).collect();
        let rows = self.events.iter().map(|TailEvent { event, deliveries }| {
            let kind = render_brief(event.r#type.as_deref().unwrap_or("unreadable"));
            html! {
                td { (render_time(&event.appended_at)) }
                td {
                    @if let Some(url) = event.build_link() { a href=(url) { (kind) } }
                    @else { (kind) }
                }
                td { (event.render_key()) }
                td { (render_brief(event.topic.as_deref().unwrap_or(""))) }
                td { (render_text(&event.partition)) }
                td.n { (format_size(event.payload_bytes)) }
                @for one in deliveries { td { (one.render_state()) } }
            }
        });
        let headings = [&["Appended", "Type", "Key", "Topic", "Partition", "#Size"], &sinks[..]];
        let is_newest = call.params.get("from").is_none() && call.params.get("to").is_none();
        let is_partial = self.is_cut || self.unread_partitions > 0;
        let empty = if is_partial { NONE_IN_PART } else { "No event matches." };
        let content = html! {
            @if self.is_cut {
                p.banner.warn { "The search ran out of time. Set From and To to a shorter range." }
            }
            @if self.unread_partitions > 0 {
                p.banner.warn {
                    "This list leaves out " (format_count(self.unread_partitions, "partition"))
                    ". Enter a key, topic or type to search all of them."
                }
            }
            @if is_newest && !self.is_cut && call.params.get("key").is_some() {
                (self.render_last_confirmed(&sinks))
            }
            (render_table("events", &headings.concat(), rows.collect(), empty))
            p.note {
                "The list shows at most " (MAX_FOUND) " events. "
                @if let Some(since) = &self.since {
                    "The search goes back to " (render_time(since))
                    ". To see older events, set From."
                } @else if !self.is_cut { "The search goes back to the oldest event." }
            }
        };
        let refresh =
            call.params.is_on("live").then(|| (call.params.to_link(TAIL.path), LIVE_SECONDS));
        html! {
            (render_filters(call, TAIL.path, TAIL.params, "Search"))
            (render_live(refresh, content))
        }
    }
}

impl View for Life {
    fn render(&self, call: &Call) -> Markup {
        html! {
            @if self.event.is_none() && self.later.is_none() {
                (render_filters(call, EVENT.path, EVENT.params, "Look up"))
            }
            @if let Some(event) = &self.event {
                (render_story(call, event, &self.deliveries))
                (event.render_details(self.payload.as_ref()))
            } @else if let Some(later) = &self.later {
                p.banner.plain { "This event waits for its time. No sink has seen it yet." }
                .card { (render_facts(&[
                    ("Due", render_time(&later.not_before)),
                    ("Key", render_code(&later.key)),
                    ("Type", render_code(&later.r#type)),
                    ("Topic", render_code(&later.topic)),
                ])) }
            } @else if self.is_cut {
                p.banner.warn { "The search ran out of time. Enter the time when the event was \
                     appended." }
            } @else if call.params.get("id").is_some() {
                p.card.empty { "No such event: it was pruned, cancelled or never committed." }
            }
        }
    }
}
