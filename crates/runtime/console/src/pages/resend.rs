//! Sends one event to one sink again, as a replay.
//!
//! Invariant: only an event that the sink has passed is sent, because any other could overtake
//! earlier events of its key.

use anyhow::Result;
use axum::http::StatusCode;
use postrider_core::{Entry, EventId, StartFrom};
use postrider_host::replay::Range;

use super::replay::{Events, NEW_IDS, PAGE, launch, require_sink};
use super::story::{KEY_IS_BLOCKED, RESEND_PATH, read_story};
use crate::call::{Call, refuse};
use crate::params::{Input, Param, REASON, SINK};
use crate::route::Change;
use crate::search::{BUDGET, Match, find_events};
use crate::state::{Outcome, ReplayJob};

pub(crate) const RESEND: Change = Change {
    id: "resendAnEvent",
    path: RESEND_PATH,
    title: "Send the event again",
    doc: "The sink gets this one event again. It will arrive out of order, after any later events \
          of its key that were delivered. This cannot be undone.",
    params: &[
        SINK.required(),
        Param::new("id", "Event id", Input::Text, "").required(),
        Param::new("at", "", Input::Time, "When it was appended; this shortens the search."),
        NEW_IDS,
        REASON,
    ],
    back: PAGE.path,
    is_final: false,
    run: |call| Box::pin(resend(call)),
};

async fn resend(call: &Call) -> Result<Outcome> {
    let sink = require_sink(call)?;
    let id: EventId = call.params.require("id")?;
    let at = call.params.parse_time("at")?;
    let _permit = call.console.database.acquire().await?;
    let mut found = find_events(call, Some(id), None, at, BUDGET).await?;
    let story = read_story(call, &found.matches).await?;
    let Some(Match { head, partition, entry: Some(Entry::Record(record)), .. }) =
        found.matches.pop()
    else {
        let why = if found.is_cut { "the search ran out of time" } else { "it may be pruned" };
        return refuse(StatusCode::NOT_FOUND, format!("event {id} was not found: {why}"));
    };
    let name = sink.options.name.as_str();
    if let Some(own) = story.iter().find(|one| one.sink == name && !one.is_done()) {
        let text = format!(
            "only a delivered event can be sent again, but its state at sink {name} is {}; wait \
             for its delivery, or requeue it if it is a dead letter",
            own.state
        );
        return refuse(StatusCode::CONFLICT, text);
    }
    if story.iter().any(|one| one.sink == name && one.is_key_blocked) {
        return refuse(StatusCode::CONFLICT, KEY_IS_BLOCKED);
    }
    let job = ReplayJob {
        from: head.appended_at.clone(),
        to: head.appended_at,
        key: head.key,
        event_id: head.id,
        ..ReplayJob::default()
    };
    // The range is not read, and the end `Now` could wait for open transactions.
    let unused = Range::new(StartFrom::Oldest, StartFrom::Time(record.appended_at), None)?;
    launch(call, sink, job, Events { range: unused, only: Some((partition, record)) })
}
