//! Derives an event's delivery state at each sink, and renders the event's details.
//!
//! Invariant: a page calls an event "confirmed" only if this relay has a record of its delivery. A
//! checkpoint proves none, because it also passes events that were dropped or left out.

use std::collections::HashSet;

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use maud::{Markup, html};
use postrider_adapter::text::{format_size, format_time};
use postrider_core::{
    ConsumerName, ConsumerProgress, DeadLetter, DeadLetterFilter, DeadLetterId, DeadLetterState,
    Entry, EventId, Key, StartFrom,
};
use postrider_host::Reason;
use postrider_host::error::SourceContext;

use super::attempts::Attempt;
use crate::body::render_body;
use crate::call::Call;
use crate::html::{render_badge, render_code, render_facts, render_text, render_time};
use crate::params::build_link;
use crate::schema::views;
use crate::search::{EventHead, Match};

/// The number of dead letters in one read. It is small, because each includes its payload.
const CHUNK: usize = 5;
/// The most dead letters of a key that are searched for an event's id.
const MAX_DEAD_LETTERS_OF_KEY: usize = 100;
/// The same for events of different keys. Beyond it, each event costs a query.
const MAX_DEAD_LETTERS: usize = 500;
/// The most bytes of a payload that are shown.
const MAX_PAYLOAD_BYTES: usize = 16 * 1024;

views! {
    #[derive(Clone, Default)]
    struct Delivery {
        sink: String,
        /// One of pending, confirmed, filtered, passed, unknown, or a dead letter's state. Without
        /// a confirmation, confirmed is inferred from the checkpoint. Passed means that the event
        /// was confirmed or dropped, or was left out by the sink's start or an earlier filter.
        state: &'static str,
        /// When the checkpoint was last written. This is not the time of the delivery.
        checkpoint_at: Option<String>,
        letter_id: Option<u64>,
        /// The attempts of a dead letter.
        attempts: Option<u64>,
        reason: Option<String>,
        /// A dead letter's latest failure. The tail leaves it null.
        last_attempt: Option<Attempt>,
        /// The failed attempts that a dead letter keeps or this relay remembers, newest first. The
        /// tail leaves them out.
        failures: Vec<Attempt>,
        /// Set if this relay remembers the delivery, even before the checkpoint passes the event.
        confirmation: Option<Confirmation>,
        /// Whether the sink is paused in the event's partition. The tail leaves it false.
        is_paused: bool,
        /// Whether a dead letter blocks the event's key at this sink.
        is_key_blocked: bool,
        /// Set if a relay reports that the event keeps failing.
        stuck: Option<Stuck>,
    }

    #[derive(Clone)]
    struct Stuck {
        /// The relay that holds the event's partition.
        relay: String,
        /// The code of the cause.
        code: &'static str,
        /// The status of the receiver's last answer.
        status: Option<String>,
        remedy: String,
    }

    #[derive(Clone)]
    struct Confirmation {
        /// When the sink confirmed the event, by this relay's clock.
        at: String,
        /// The attempts that the relay has counted, including the last one.
        attempts: u64,
    }

    struct Letter {
        id: u64,
        /// One of parked, waiting, requeued and skipped.
        state: &'static str,
        sink: String,
        attempts: u64,
        reason: String,
        /// The code of the cause, if it has one.
        code: Option<String>,
        /// The relay that parked it; null if that is not recorded.
        relay: Option<String>,
        parked_at: String,
        updated_at: String,
        event: EventHead,
    }

    struct Payload {
        content_type: Option<String>,
        /// Each header as `name: value`.
        headers: Vec<String>,
        /// The first 16 KiB.
        data: String,
        /// Whether data is in Base64, because the payload is not text.
        is_base64: bool,
        is_cut: bool,
    }
}

impl Delivery {
    pub(super) fn is_done(&self) -> bool {
        ["confirmed", "passed"].contains(&self.state)
    }

    pub(super) fn render_state(&self) -> Markup {
        let is_inferred = self.is_done() && self.confirmation.is_none();
        let state = if self.stuck.is_some() { "failing" } else { self.state };
        let badge = render_badge(if is_inferred { "not pending" } else { state });
        let Some(id) = self.letter_id else { return badge };
        html! { a href={ "/dead-letter?id=" (id) } { (badge) } }
    }
}

impl Letter {
    pub(super) fn new(letter: &DeadLetter) -> Self {
        Self {
            id: letter.id.get(),
            state: letter.state.as_str(),
            sink: letter.consumer.to_string(),
            attempts: letter.attempts.into(),
            reason: letter.reason_text().to_owned(),
            code: letter.code_id().map(str::to_owned),
            relay: letter.relay().map(str::to_owned),
            parked_at: format_time(letter.parked_at),
            updated_at: format_time(letter.updated_at),
            event: EventHead::new(&letter.partition, &letter.entry),
        }
    }
}

/// Reads up to `limit` dead letters, and keeps none of their payloads.
pub(super) async fn list_dead_letters(
    call: &Call,
    filter: &DeadLetterFilter,
    mut after: Option<DeadLetterId>,
    limit: usize,
) -> Result<Vec<Letter>> {
    let mut letters = Vec::new();
    loop {
        let page = call.store()?.dead_letters.list(filter, after, CHUNK).await;
        let page = page.source_context("list dead letters")?;
        after = page.last().map(|letter| letter.id);
        letters.extend(page.iter().map(Letter::new));
        if page.len() < CHUNK || letters.len() >= limit {
            return Ok(letters);
        }
    }
}

/// Returns each event's delivery state at each sink. If `key` is given, all `events` must have it.
pub(super) async fn find_deliveries(
    call: &Call,
    key: Option<&Key>,
    events: &[Match],
) -> Result<Vec<Vec<Delivery>>> {
    // Read the checkpoints before the dead letters. A dead letter is written before a checkpoint
    // passes its event, so in this order a parked event never looks passed.
    let rows = call.store()?.checkpoints.progress().await.source_context("read checkpoints")?;
    let filtered = call.store()?.checkpoints.count_filtered().await;
    let filtered = filtered.source_context("read checkpoints")?;
    let (status, store) = (&call.require_running()?.status, &call.store()?.dead_letters);
    let has_outbox = call.config.source.adapter.has_outbox();
    let reasons = call.list_reasons();
    let limit = if key.is_some() { MAX_DEAD_LETTERS_OF_KEY } else { MAX_DEAD_LETTERS };
    let mut all = vec![Vec::new(); events.len()];
    for (index, sink) in call.config.sinks.iter().enumerate() {
        let name = &sink.options.name;
        let gets_all = sink.options.from == StartFrom::Oldest && !filtered.contains_key(name);
        let consumer = Some(name.clone());
        let own: Vec<_> = rows.iter().filter(|row| row.consumer == *name).collect();
        let filter = DeadLetterFilter { consumer, key: key.cloned(), ..Default::default() };
        let letters = store.list_heads(&filter, None, limit).await;
        let mut letters = letters.source_context("list dead letters")?;
        let has_more = letters.len() >= limit;
        let blocking = letters.iter().filter(|one| one.state != DeadLetterState::Skipped);
        let blocked =
            HashSet::<_>::from_iter(blocking.flat_map(|one| &one.key).map(Key::to_string));
        for (event, deliveries) in events.iter().zip(&mut all) {
            let row =
                own.iter().copied().find(|row| is_of_feed(row) && row.partition == event.partition);
            let id = event.head.id.as_deref().and_then(|id| id.parse::<EventId>().ok());
            let at = letters.iter().position(|one| id.is_some() && one.event_id == id);
            let mut letter = at.map(|at| letters.remove(at));
            if letter.is_none() && (row.is_some() || !has_outbox) && (has_more || id.is_none()) {
                let found = store.at(name, &event.partition, &event.position).await;
                letter = found.source_context("read a dead letter")?.as_ref().map(Into::into);
            }
            let confirmed = if letter.is_none() { id } else { None };
            let confirmation = confirmed.and_then(|id| status.find_delivery(name, id));
            let confirmation = confirmation
                .map(|one| Confirmation { at: format_time(one.at), attempts: one.attempts.into() });
            let dropped = row.map_or(own.iter().map(|row| row.dropped).sum(), |row| row.dropped);
            let state = match infer_state(event, row, &own, has_more || !has_outbox) {
                _ if confirmation.is_some() => "confirmed",
                "passed" | "unknown" if !event.is_wanted[index] => "filtered",
                // Scripts wait for this word, on any relay and after a restart.
                "passed" if gets_all && dropped == 0 => "confirmed",
                state => state,
            };
            let is_open = letter.is_none() && ["pending", "unknown"].contains(&state);
            deliveries.push(Delivery {
                sink: name.to_string(),
                state: letter.as_ref().map_or(state, |letter| letter.state.as_str()),
                checkpoint_at: row.map(|row| format_time(row.checkpoint.updated_at)),
                letter_id: letter.as_ref().map(|letter| letter.id.get()),
                attempts: letter.as_ref().map(|letter| letter.attempts.into()),
                reason: letter.map(|letter| letter.reason_text().to_owned()),
                confirmation,
                is_key_blocked: event.head.key.as_ref().is_some_and(|key| blocked.contains(key)),
                stuck: if is_open {
                    id.and_then(|id| find_stuck(&reasons, name, id))
                } else {
                    None
                },
                ..Delivery::default()
            });
        }
    }
    Ok(all)
}

/// Returns what a relay reports about an event that keeps failing at a sink.
fn find_stuck(reasons: &[Reason], sink: &ConsumerName, id: EventId) -> Option<Stuck> {
    reasons.iter().filter(|reason| reason.sink.as_ref() == Some(sink)).find_map(|reason| {
        let at = reason.stuck.iter().position(|event| event.id == Some(id))?;
        Some(Stuck {
            relay: reason.relays.first()?.clone(),
            code: reason.code.id,
            status: reason.stuck[at].status.clone(),
            // The remedy's command is for the first event.
            remedy: if at == 0 { reason.describe_remedy() } else { reason.code.remedy.to_owned() },
        })
    })
}

/// Only a SQL feed's checkpoints can be compared with an event's position. The WAL source and
/// Cosmos DB have other kinds of position.
fn is_of_feed(row: &&ConsumerProgress) -> bool {
    row.partition.to_numbers().is_some()
}

/// Returns what a sink's checkpoints say about an event. `row` is that of the event's partition.
fn infer_state(
    event: &Match,
    row: Option<&ConsumerProgress>,
    all: &[&ConsumerProgress],
    is_unsure: bool,
) -> &'static str {
    match row {
        Some(row) if row.checkpoint.position.as_bytes() < event.position.as_bytes() => "pending",
        Some(_) => "passed",
        None if all.is_empty() => "pending",
        // The sink has not started to read this partition yet.
        None if event.partition.to_numbers().is_some() && all.iter().all(is_of_feed) => "pending",
        None if is_unsure || event.head.id.is_none() => "unknown",
        None if all.iter().any(|row| row.pending > 0) => "unknown",
        None => "passed",
    }
}

/// Returns the headers and the start of the payload, but only to an operator.
pub(super) fn read_payload(call: &Call, entry: &Entry) -> Option<Payload> {
    let bytes = entry.payload();
    let event = entry.event();
    let text = std::str::from_utf8(bytes).ok();
    let headers = event.iter().flat_map(|event| event.headers().iter());
    call.is_operator().then(|| Payload {
        content_type: event.map(|event| event.content_type().to_string()),
        headers: headers.map(|(name, value)| format!("{name}: {value}")).collect(),
        data: match text {
            Some(text) => text[..text.floor_char_boundary(MAX_PAYLOAD_BYTES)].to_owned(),
            None => BASE64.encode(&bytes[..bytes.len().min(MAX_PAYLOAD_BYTES)]),
        },
        is_base64: text.is_none(),
        is_cut: bytes.len() > MAX_PAYLOAD_BYTES,
    })
}

impl EventHead {
    /// Shows the key as a link to its events.
    pub(super) fn render_key(&self) -> Markup {
        html! {
            @if let Some(key) = &self.key {
                a href=(build_link("/tail", &[("key", key)])) { (render_code(key)) }
            }
        }
    }

    /// Returns the URL of the event's page. The URL includes the append time, to speed up the
    /// search.
    pub(super) fn build_link(&self) -> Option<String> {
        Some(build_link("/event", &[("id", self.id.as_ref()?), ("at", &self.appended_at)]))
    }

    pub(super) fn render_details(&self, payload: Option<&Payload>) -> Markup {
        let show = |value: &Option<String>| render_code(value.as_deref().unwrap_or("unreadable"));
        html! {
            h2 { "Event" }
            .card {
                (render_facts(&[
                    ("Id", show(&self.id)),
                    ("Key", self.render_key()),
                    ("Type", show(&self.r#type)),
                    ("Topic", show(&self.topic)),
                    ("Appended", render_time(&self.appended_at)),
                    ("Partition", render_code(&self.partition)),
                    ("Position", html! { code { (self.position) } }),
                    ("Size", render_text(&format_size(self.payload_bytes))),
                ]))
                @if let Some(reason) = &self.malformed { p.note { (render_text(reason)) } }
            }
            h2 { "Payload" }
            @if let Some(payload) = payload {
                @let caption = html! {
                    (render_text(payload.content_type.as_deref().unwrap_or("no content type")))
                    @if payload.is_base64 { ", shown in Base64" }
                    @if payload.is_cut { ", only the first 16 KiB" }
                };
                .card { (render_body(caption, &payload.data)) }
                @if !payload.headers.is_empty() {
                    h2 { "Headers" }
                    .card { @for line in &payload.headers { p { code { (render_text(line)) } } } }
                }
            } @else {
                p.card.empty { "Only operators see payloads and headers." }
            }
        }
    }
}
