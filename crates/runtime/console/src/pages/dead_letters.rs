//! Requeues, skips and drops dead letters.
//!
//! Invariant: a request without a filter selects nothing unless it sets `all`, and a drop is
//! refused if more dead letters match than its form showed.

use anyhow::Result;
use axum::http::StatusCode;
use postrider_core::DeadLetterState::Skipped;
use postrider_core::{DeadLetterFilter, DeadLetterId};
use postrider_host::error::SourceContext;
use postrider_host::settle::SettleAction;

use crate::call::{Call, refuse};
use crate::grouping::{Selection, scan};
use crate::html::format_count;
use crate::params::{DRY_RUN, EXPECTED, FROM, Input, KEY, Param, REASON, SINK, TO};
use crate::route::Change;
use crate::settle::settle_ids;
use crate::state::Outcome;

/// The most event keys that the confirmation form of a requeue, skip or drop names.
const NAMED_KEYS: usize = 3;
pub(super) const LIST_PATH: &str = "/dead-letters";
const REQUEUE_PATH: &str = "/dead-letters/requeue";
pub(super) const STATE: Param =
    Param::new("state", "State", Input::Choice(&["parked", "waiting", "requeued", "skipped"]), "");
pub(super) const CAUSE: Param =
    Param::new("cause", "Cause", Input::Text, "A code, or a part of the reason.");
pub(super) const TYPE: Param = Param::new("type", "Type", Input::Text, "");

pub(crate) const REQUEUE: Change = Change {
    id: "requeueLetters",
    path: REQUEUE_PATH,
    title: "Requeue dead letters",
    doc: "The relay sends parked dead letters again, followed by the events that wait behind them. \
          A skipped one is sent only if you select it, or filter by the state skipped. It may \
          arrive after later events of its key.",
    params: &[
        SINK.hidden(),
        KEY.hidden(),
        STATE.hidden(),
        CAUSE.hidden(),
        TYPE.hidden(),
        FROM.hidden(),
        TO.hidden(),
        Param::new("id", "", Input::Numbers, "The numbers of the dead letters."),
        Param::new(
            "all",
            "",
            Input::Switch,
            "Selects all dead letters. Required if there is no filter.",
        ),
        EXPECTED,
        DRY_RUN,
        REASON,
    ],
    back: LIST_PATH,
    is_final: false,
    run: |call| Box::pin(settle(call, SettleAction::Requeue)),
};

pub(crate) const SKIP: Change = Change {
    id: "skipLetters",
    path: "/dead-letters/skip",
    title: "Skip dead letters",
    doc: "Parked and requeued dead letters are not sent, and later events of their keys are \
         delivered. Skipped dead letters stay in the list, so you can requeue them later.",
    run: |call| Box::pin(settle(call, SettleAction::Skip)),
    ..REQUEUE
};

pub(crate) const DROP: Change = Change {
    id: "dropLetters",
    path: "/dead-letters/drop",
    title: "Drop dead letters",
    doc: "The dead letters are deleted, and the sink never gets their events. There is no undo.",
    is_final: true,
    run: |call| Box::pin(settle(call, SettleAction::Drop)),
    ..REQUEUE
};

pub(super) const VERBS: [(&str, &Change, SettleAction); 3] = [
    ("Requeue", &REQUEUE, SettleAction::Requeue),
    ("Skip", &SKIP, SettleAction::Skip),
    ("Drop", &DROP, SettleAction::Drop),
];

pub(super) async fn count_dead_letters(call: &Call, filter: &DeadLetterFilter) -> Result<u64> {
    call.store()?.dead_letters.count(filter).await.source_context("count dead letters")
}

async fn settle(call: &Call, verb: SettleAction) -> Result<Outcome> {
    let mut selection = Selection::read(&call.params)?;
    if selection == Selection::default() && !call.params.is_on("all") {
        let text = "no dead letter is selected; select at least one, or set a filter";
        return refuse(StatusCode::BAD_REQUEST, text);
    }
    let narrowed = verb.narrow(&selection.filter);
    let is_narrowed = narrowed != selection.filter;
    selection.filter = narrowed;
    let filter = &selection.filter;
    let (name, done) = match verb {
        SettleAction::Requeue => ("requeue", "requeued"),
        SettleAction::Skip => ("skip", "skipped"),
        SettleAction::Drop => ("drop", "dropped"),
    };
    let in_state = |state| DeadLetterFilter { state: Some(state), ..filter.clone() };
    let mut ids = None;
    let count = if selection.needs_scan() {
        ids.insert(find_ids(call, &selection, verb).await?).len() as u64
    } else {
        call.build_operator()?.plan_settle(verb, filter).await?
    };
    let letters = format_count(count, "dead letter");
    let mut left = String::new();
    if call.build_operator()?.find_unreadable(verb, filter).await?.count > 0 {
        left +=
            " An unreadable event cannot be requeued. Skip it to let its key continue without it.";
    }
    if is_narrowed && count_dead_letters(call, &in_state(Skipped)).await? > 0 {
        left += " Skipped events are left out, because they would arrive out of order.";
    }
    if !call.build_operator()?.describe_holding_pauses(verb, filter).await?.is_empty() {
        left += " The events of a paused sink, partition or key wait until you resume it.";
    }
    if call.params.is_on("dryRun") {
        let message = format!("{letters} will be {done}.{}{left}", name_keys(call, filter).await?);
        return Ok(Outcome { message, count, undo: None });
    }
    let expected: Option<u64> = call.params.parse("expected")?;
    if expected.is_some_and(|expected| count > expected) {
        let text = format!(
            "nothing was {done}: the filter now matches {letters}, more than you \
             confirmed; review the list and try again"
        );
        return refuse(StatusCode::CONFLICT, text);
    }
    // A skip can be undone only if none of the matching dead letters was skipped before, because
    // the undo would requeue those too.
    let can_undo =
        verb == SettleAction::Skip && count_dead_letters(call, &in_state(Skipped)).await? == 0;
    let count = match ids {
        Some(ids) => settle_ids(call, (verb, name), filter, ids).await?,
        None => call.build_operator()?.settle(verb, filter).await?,
    };
    let undo = call.params.with("reason", None).with("state", Some(Skipped.as_str()));
    let undo = (can_undo && count > 0).then(|| undo.with("expected", None).to_link(REQUEUE_PATH));
    let message = format!("{} {done}.{left}", format_count(count, "dead letter"));
    Ok(Outcome { message, count, undo })
}

/// Returns the first few keys of the dead letters that a form selects by id, for its confirmation.
async fn name_keys(call: &Call, filter: &DeadLetterFilter) -> Result<String> {
    if call.is_api || filter.ids.is_empty() {
        return Ok(String::new());
    }
    let heads = call.store()?.dead_letters.list_heads(filter, None, NAMED_KEYS).await;
    let heads = heads.source_context("list dead letters")?;
    let keys = heads.iter().filter_map(|head| head.key.as_ref());
    let mut keys: Vec<_> = keys.map(|key| key.as_str()).collect();
    keys.dedup();
    keys.extend((filter.ids.len() > NAMED_KEYS).then_some("…"));
    Ok(if keys.is_empty() { String::new() } else { format!(" Key: {}", keys.join(", ")) })
}

async fn find_ids(
    call: &Call,
    selection: &Selection,
    verb: SettleAction,
) -> Result<Vec<DeadLetterId>> {
    let mut ids = Vec::new();
    let is_whole = scan(call, &selection.filter, |head| {
        let is_spared = verb == SettleAction::Requeue && head.event_id.is_none();
        let would_change = verb.list_states().contains(&head.state) && !is_spared;
        ids.extend((would_change && selection.is_match(&head)).then_some(head.id));
    });
    if !is_whole.await? {
        let text = "there are too many dead letters to search; also choose a sink, key or state";
        return refuse(StatusCode::CONFLICT, text);
    }
    Ok(ids)
}
