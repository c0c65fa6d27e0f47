//! The actions that an operator can take in the console, such as a pause or a requeue, and the
//! forms that confirm them. Each is declared as a `Change`.
//!
//! Invariant: every action is recorded in the history, except a dry run.

use anyhow::Result;
use axum::http::StatusCode;
use maud::{Markup, html};
use postrider_core::{ConsumerName, Control, PartitionId, RelayId, pluralise};
use postrider_host::control::Scope;
use postrider_host::obedience::Obedience;

use crate::call::{Call, refuse};
use crate::html::{render_code, render_field, render_text};
use crate::pages::{dead_letters, replay, resend};
use crate::params::{Input, KEY, PARTITION, Param, REASON, RELAY, SINK, build_link};
use crate::route::Change;
use crate::state::Outcome;

const POSITION: Param = Param::new(
    "position",
    "Position",
    Input::Text,
    "You can find the position on the event's page.",
);
const ALL_PAUSES: Param =
    Param::new("all", "", Input::Switch, "Also ends the pauses of single partitions and keys.");
const WITHDRAW: Param =
    Param::new("withdraw", "", Input::Switch, "Ends a skip that still waits for a relay.");
const CONSUMER: Param = Param::new("consumer", "Consumer", Input::Text, "");

const PAUSE: Change = Change {
    id: "pauseDelivery",
    path: "/pause",
    title: "Pause delivery",
    doc: "All relays stop delivering to the sink, and its events wait. Name a partition or a key \
          to pause only that.",
    params: &[SINK, PARTITION, KEY, REASON],
    back: "/overview",
    is_final: false,
    run: |call| Box::pin(pause(call)),
};

pub(crate) const CHANGES: &[Change] = &[
    PAUSE,
    Change {
        id: "resumeDelivery",
        path: "/resume",
        title: "Resume delivery",
        doc: "Ends the pause of this sink, partition or key. The events that it held are delivered \
              in order. An event that the receiver has refused stays parked.",
        params: &[SINK, PARTITION, KEY, ALL_PAUSES, REASON],
        run: |call| Box::pin(resume(call)),
        ..PAUSE
    },
    Change {
        id: "skipAnEvent",
        path: "/skip",
        title: "Skip an event",
        doc: "The sink does not get this event. It is kept as a skipped dead letter, which you can \
              requeue later.",
        params: &[
            SINK.required(),
            PARTITION.required(),
            POSITION.required(),
            WITHDRAW,
            REASON.required(),
        ],
        run: |call| Box::pin(skip(call)),
        ..PAUSE
    },
    Change {
        id: "drainARelay",
        path: "/relays/drain",
        title: "Drain a relay",
        doc: "The relay hands over its partitions and takes no others. If it is the only one, \
              delivery stops.",
        params: &[RELAY.required(), REASON],
        back: "/relays",
        is_final: false,
        run: |call| Box::pin(drain(call)),
    },
    Change {
        id: "resumeARelay",
        path: "/relays/resume",
        title: "Resume a relay",
        doc: "A drained relay takes its share of the partitions again.",
        params: &[RELAY.required(), REASON],
        back: "/relays",
        is_final: false,
        run: |call| Box::pin(resume_relay(call)),
    },
    Change {
        id: "reloadAllRelays",
        path: "/relays/reload",
        title: "Reload all relays",
        doc: "Each relay reads its configuration file again. Unchanged sinks keep running.",
        params: &[REASON],
        back: "/history",
        is_final: false,
        run: |call| Box::pin(reload(call)),
    },
    Change {
        id: "moveAPartition",
        path: "/partitions/move",
        title: "Move a partition",
        doc: "The partition moves to this relay, and stays there while that relay runs.",
        params: &[PARTITION.required(), RELAY.required(), REASON],
        back: "/partitions",
        is_final: false,
        run: |call| Box::pin(pin(call)),
    },
    Change {
        id: "unpinAPartition",
        path: "/partitions/unpin",
        title: "Unpin a partition",
        doc: "Any relay may take this partition again.",
        params: &[PARTITION.required(), REASON],
        back: "/partitions",
        is_final: false,
        run: |call| Box::pin(unpin(call)),
    },
    Change {
        id: "removeAConsumer",
        path: "/consumers/remove",
        title: "Remove a consumer",
        doc: "Permanently deletes the consumer's checkpoints and dead letters. Retention may then \
             delete events that the consumer has not read.",
        params: &[CONSUMER.required(), REASON],
        back: "/consumers",
        is_final: true,
        run: |call| Box::pin(remove_consumer(call)),
    },
    dead_letters::REQUEUE,
    dead_letters::SKIP,
    dead_letters::DROP,
    replay::START,
    replay::CANCEL,
    resend::RESEND,
];

/// Renders the form that confirms an operator's action. If the action has the parameters `dryRun`
/// and `expected`, a dry run comes first, and the form shows how many dead letters it would affect.
pub(crate) async fn render_form(call: &Call, change: &Change) -> Result<Markup> {
    let has = |name: &str| change.params.iter().any(|param| param.name == name);
    let mut counted = None;
    if has("dryRun") && has("expected") {
        let params = call.params.with("dryRun", Some("true"));
        counted = Some((change.run)(&Call { params, ..call.clone() }).await?);
    }
    let mut relays = Vec::new();
    if has("relay") {
        // If the relays can't be listed, the user can still type a relay's name.
        let live = call.store()?.leases.relays(&call.config.group).await.unwrap_or_default();
        relays.extend(live.iter().map(RelayId::to_string));
    }
    let is_hidden = |name| change.params.iter().any(|p| p.name == name && p.label.is_empty());
    let given = call.params.with("expected", None);
    let hidden: Vec<_> = given.iter().filter(|(name, _)| is_hidden(*name)).collect();
    Ok(html! {
        form.card.change method="post" action=(change.path) {
            @if let Some(counted) = &counted {
                p.count { (render_text(&counted.message)) }
                input type="hidden" name="expected" value=(counted.count);
                ul.chips {
                    @for (name, value) in &hidden { li { (name) " " (render_code(value)) } }
                }
            }
            @for (name, value) in &hidden { input type="hidden" name=(name) value=(value); }
            @for param in change.params.iter().filter(|param| !param.label.is_empty()) {
                (render_field(call, param, &relays))
            }
            .buttons {
                @if counted.as_ref().is_none_or(|counted| counted.count > 0) {
                    button.primary.danger[change.is_final] { (change.title) }
                }
                a.button href=(change.back) { "Cancel" }
            }
        }
    })
}

fn read_scope(call: &Call) -> Result<Scope> {
    let params = &call.params;
    let sink = params.parse("sink")?;
    let partition = params.parse("partition")?;
    Ok(Scope { sink, partition, key: params.parse("key")? })
}

fn describe_controls(call: &Call, verb: &str, controls: &[Control], undo: &str) -> Outcome {
    let names: Vec<_> = controls.iter().map(Control::to_string).collect();
    let undo = (!names.is_empty()).then(|| call.params.with("reason", None).to_link(undo));
    let names = if names.is_empty() { "nothing matches".to_owned() } else { names.join("; ") };
    Outcome { message: format!("{verb}: {names}."), count: controls.len() as u64, undo }
}

fn add_obedience(outcome: &mut Outcome, obedience: &Obedience) {
    if let Some(mut sentence) = obedience.describe() {
        sentence[..1].make_ascii_uppercase();
        outcome.message += &format!(" {sentence}.");
    }
}

fn report(message: String, undo: Option<String>) -> Outcome {
    Outcome { message, count: 1, undo }
}

async fn pause(call: &Call) -> Result<Outcome> {
    let operator = call.build_operator()?;
    let scope = read_scope(call)?;
    // Offer no undo if one of these pauses is in force already, because resuming would end it too.
    let can_undo = !operator.list_controls().await?.iter().any(|old| scope.is_match(&old.control));
    let mut outcome = describe_controls(call, "Paused", &operator.pause(&scope).await?, "/resume");
    add_obedience(&mut outcome, &operator.wait_for_relays(false).await?);
    Ok(if can_undo { outcome } else { Outcome { undo: None, ..outcome } })
}

async fn resume(call: &Call) -> Result<Outcome> {
    let operator = call.build_operator()?;
    let scope = read_scope(call)?;
    operator.check_resume(&scope).await?;
    let (spared, ended) = if call.params.is_on("all") {
        (0, operator.resume_all(&scope).await?)
    } else {
        (operator.count_spared(&scope).await?, operator.resume(&scope).await?)
    };
    let mut outcome = describe_controls(call, "Resumed", &ended, "");
    if !ended.is_empty() {
        add_obedience(&mut outcome, &operator.wait_for_relays(true).await?);
    }
    if spared > 0 {
        let pauses = pluralise(spared, "pause");
        outcome.message += &format!(" Left in force: {pauses} of keys or partitions.");
    }
    // Offer no undo. Resuming every sink may have ended the pause of only one, and pausing them
    // again would stop more than was paused before.
    Ok(Outcome { undo: None, ..outcome })
}

async fn skip(call: &Call) -> Result<Outcome> {
    let sink = call.params.require("sink")?;
    let partition = call.params.require("partition")?;
    let position = call.params.require("position")?;
    let operator = call.build_operator()?;
    let skip = operator.select_skip(Some(&sink), partition, position).await?;
    let control = skip.to_control();
    if call.params.is_on("withdraw") {
        operator.withdraw_skip(&skip).await?;
        return Ok(report(format!("The skip is withdrawn: {control}."), None));
    }
    let mut message = skip.describe(&operator.skip(&skip).await?) + ".";
    message[..1].make_ascii_uppercase();
    Ok(report(message, None))
}

async fn drain(call: &Call) -> Result<Outcome> {
    let relay: RelayId = call.params.require("relay")?;
    let rest = match call.build_operator()?.drain(&relay).await? {
        0 => "No other relay is running, so events wait.",
        _ => "The other relays take its partitions.",
    };
    let undo = build_link("/relays/resume", &[("relay", relay.as_str())]);
    Ok(report(format!("Relay {relay} is draining. {rest}"), Some(undo)))
}

async fn resume_relay(call: &Call) -> Result<Outcome> {
    let relay: RelayId = call.params.require("relay")?;
    if !call.build_operator()?.resume_relay(&relay).await? {
        return refuse(StatusCode::CONFLICT, format!("relay {relay} is not drained"));
    }
    Ok(report(format!("Relay {relay} takes partitions again."), None))
}

async fn reload(call: &Call) -> Result<Outcome> {
    let number = call.build_operator()?.request_reload().await?;
    let message = format!(
        "Reload requested. The request is entry {number} in the history. Each relay adds its \
         result there."
    );
    Ok(report(message, None))
}

async fn pin(call: &Call) -> Result<Outcome> {
    let partition: PartitionId = call.params.require("partition")?;
    let relay = call.params.require("relay")?;
    call.build_operator()?.pin(&partition, &relay).await?;
    let undo = build_link("/partitions/unpin", &[("partition", partition.as_str())]);
    Ok(report(format!("Partition {partition} is moving to relay {relay}."), Some(undo)))
}

async fn unpin(call: &Call) -> Result<Outcome> {
    let partition = call.params.require("partition")?;
    if !call.build_operator()?.unpin(&partition).await? {
        return refuse(StatusCode::CONFLICT, format!("partition {partition} is not pinned"));
    }
    Ok(report(format!("Partition {partition} is no longer pinned."), None))
}

async fn remove_consumer(call: &Call) -> Result<Outcome> {
    let name: ConsumerName = call.params.require("consumer")?;
    if call.find_sink(name.as_str()).is_some() {
        let text =
            format!("{name} is a sink of this relay; remove it from the configuration file first");
        return refuse(StatusCode::CONFLICT, text);
    }
    if !call.build_operator()?.remove_consumer(&name).await? {
        return refuse(StatusCode::NOT_FOUND, format!("there is no consumer {name}"));
    }
    Ok(report(format!("Consumer {name} is removed."), None))
}
