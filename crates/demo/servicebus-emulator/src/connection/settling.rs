//! Applies receivers' dispositions to the messages that they have locked.
//!
//! Invariant: a receiver that waits for an answer gets its own outcome back, or a rejection that
//! says why settling failed, such as a lost lock.

use fe2o3_amqp_types::definitions::Role;
use fe2o3_amqp_types::messaging::{DeliveryState, Modified, Rejected};
use fe2o3_amqp_types::performatives::Disposition;
use serde_amqp::primitives::Symbol;

use super::ConnectionContext;
use super::session::Session;
use crate::broker::message::as_text;
use crate::broker::queue::{Changes, Settlement};
use crate::refusal::{Refusal, condition, condition_name};
use crate::request::to_simple_value;

pub(crate) const REASON: &str = "DeadLetterReason";
pub(crate) const DESCRIPTION: &str = "DeadLetterErrorDescription";

impl Session {
    pub(super) fn handle_disposition(
        &mut self,
        disposition: &Disposition,
        context: &mut ConnectionContext,
    ) -> Result<(), Refusal> {
        // Ignore a sender's disposition: the emulator has already settled its transfers.
        if disposition.role == Role::Sender {
            return Ok(());
        }
        let first = disposition.first;
        let last = disposition.last.unwrap_or(disposition.first);
        if last < first {
            return Ok(());
        }
        let named: Vec<u32> = self.unsettled.range(first..=last).map(|(id, _)| *id).collect();
        for id in named {
            self.settle(id, disposition, context)?;
        }
        Ok(())
    }

    fn settle(
        &mut self,
        id: u32,
        disposition: &Disposition,
        context: &mut ConnectionContext,
    ) -> Result<(), Refusal> {
        let settlement = disposition.state.as_ref().and_then(to_settlement);
        // A disposition without an outcome changes nothing in the broker. If it is settled, the
        // delivery is forgotten below, and the message's lock expires later.
        if settlement.is_none() && !disposition.settled {
            return Ok(());
        }
        let Some(unsettled) = self.unsettled.remove(&id) else { return Ok(()) };
        let mut state = disposition.state.clone().map(to_confirmed_state);
        if let Some(settlement) = settlement {
            let broker = &context.shared.broker;
            let wakes = !matches!(settlement, Settlement::Complete);
            let settled = broker.with(&unsettled.key, |queue, now_ms| {
                queue.settle(unsettled.token, settlement, now_ms)
            });
            if let Err(refusal) = settled {
                state = Some(refusal.to_rejected());
            } else if wakes {
                broker.wake();
            }
        }
        if disposition.settled {
            return Ok(());
        }
        let answer = Disposition {
            role: Role::Sender,
            first: id,
            last: Some(id),
            settled: true,
            state,
            batchable: false,
        };
        context.out.push_frame(self.channel, &answer, &[])
    }
}

/// Returns a receiver's outcome as the emulator echoes it back. A `rejected` outcome loses its
/// error, because the client would take an error to mean that settling failed.
fn to_confirmed_state(state: DeliveryState) -> DeliveryState {
    match state {
        DeliveryState::Rejected(_) => DeliveryState::Rejected(Rejected { error: None }),
        other => other,
    }
}

/// Converts an AMQP outcome to a settlement. Returns `None` for `Received`, which is not an
/// outcome.
fn to_settlement(state: &DeliveryState) -> Option<Settlement> {
    Some(match state {
        DeliveryState::Accepted(_) => Settlement::Complete,
        DeliveryState::Released(_) => Settlement::Release,
        DeliveryState::Rejected(rejected) => to_dead_letter(rejected),
        DeliveryState::Modified(modified) => {
            let changes = collect_changes(modified);
            if modified.undeliverable_here == Some(true) {
                Settlement::Defer(changes)
            } else {
                Settlement::Abandon(changes)
            }
        }
        DeliveryState::Received(_) => return None,
    })
}

fn to_dead_letter(rejected: &Rejected) -> Settlement {
    let Some(error) = &rejected.error else {
        return Settlement::DeadLetter { reason: None, description: None, changes: Vec::new() };
    };
    let mut changes = Vec::new();
    let mut reason = None;
    let mut description = None;
    for (name, value) in error.info.iter().flat_map(|info| info.iter()) {
        match name.as_str() {
            REASON => reason = as_text(value).map(str::to_owned),
            DESCRIPTION => description = as_text(value).map(str::to_owned),
            name => changes.extend(to_simple_value(value).map(|value| (name.to_owned(), value))),
        }
    }
    let name = condition_name(&error.condition);
    if reason.is_none() && name != condition::DEAD_LETTER {
        reason = Some(name);
        description = description.or_else(|| error.description.clone());
    }
    Settlement::DeadLetter { reason, description, changes }
}

fn collect_changes(modified: &Modified) -> Changes {
    let annotations = modified.message_annotations.iter().flat_map(|map| map.iter());
    let named = annotations
        .filter_map(|(Symbol(name), value)| Some((name.clone(), to_simple_value(value)?)));
    named.collect()
}
