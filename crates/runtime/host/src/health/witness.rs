//! What a relay tells its peers about one of its faults.
//!
//! Invariant: it holds no text of an error and no answer of a receiver, which could quote a secret
//! or a payload. Its fields are a stored format.

use postrider_core::{Code, ConsumerName, Evidence, Key, PartitionId, Position, codes};
use postrider_relay::{Fault, RelayStatus, StuckEvent};
use serde::{Deserialize, Serialize};

use super::sink::SinkCondition;
use crate::bulletin::describe_failure;
use crate::config::Config;
use crate::reason::Reason;

/// The most stuck events that are posted for one fault.
const MAX_STUCK: usize = 8;

#[derive(Serialize, Deserialize)]
pub(super) struct Witness {
    /// The sink, if the fault comes from one.
    sink: Option<ConsumerName>,
    condition: SinkCondition,
    effect: String,
    cause: String,
    is_unready: bool,
    /// The sink's hosts on that relay, which may have another file than the reader.
    hosts: Vec<String>,
    /// The status of the receiver's last answer.
    status: Option<String>,
    is_aside: bool,
    stuck: Vec<PostedEvent>,
}

/// A [`StuckEvent`], in the order of its fields.
type PostedEvent = (Option<String>, Key, PartitionId, Position, Option<String>);

impl Witness {
    pub(super) fn new(fault: Fault, relay: &RelayStatus, config: &Config) -> Self {
        let sink = fault.sink.clone().filter(|_| fault.is_of_sink);
        let own = sink.as_ref().and_then(|name| config.find_sink(name));
        let failures = sink.as_ref().map(|sink| relay.list_failures(sink)).unwrap_or_default();
        let last = failures.iter().find(|one| one.error.code() == fault.cause);
        let status = last.and_then(|one| one.error.evidence()).and_then(Evidence::status);
        let post = |StuckEvent { id, key, partition, position, status }| {
            (id.map(|id| id.to_string()), key, partition, position, status)
        };
        let is_aside = sink.is_some() && *relay.aside().borrow();
        let condition = SinkCondition::of(&fault, &relay.snapshot().sinks);
        Self {
            // The other relays deliver in place of one that stands aside.
            condition: if is_aside { SinkCondition::Flowing } else { condition },
            effect: fault.code.id.to_owned(),
            cause: fault.cause.unwrap_or(fault.code).id.to_owned(),
            is_unready: fault.is_unready,
            hosts: own.map_or(Vec::new(), |it| it.chosen.adapter.list_hosts(&it.chosen.section)),
            status: fault.stuck.first().map_or(status.map(str::to_owned), |it| it.status.clone()),
            stuck: fault.stuck.into_iter().take(MAX_STUCK).map(post).collect(),
            is_aside,
            sink,
        }
    }

    /// Returns the fault as the reader of `relay`'s report shows it, and its sink's condition.
    pub(super) fn into_reason(self, relay: &str, config: &Config) -> (Reason, SinkCondition) {
        let effect = config.kinds.find_code(&self.effect).unwrap_or(codes::RELAY_READY);
        let code = config.kinds.find_code(&self.cause).unwrap_or(effect);
        let text = match &self.sink {
            Some(sink) => self.describe(sink, relay, code, effect),
            None => describe_failure(relay, Some(code)).into(),
        };
        let Self { sink, is_unready, condition, stuck, .. } = self;
        let parse = |(id, key, partition, position, status): PostedEvent| {
            let id = id.and_then(|id| id.parse().ok());
            StuckEvent { id, key, partition, position, status }
        };
        let relays = vec![relay.to_owned()];
        let reason = Reason { sink, is_unready, relays, ..Reason::new(effect, code, text) };
        let stuck = stuck.into_iter().map(parse).collect();
        (reason.with_stuck(stuck, &config.format_selection()), condition)
    }

    /// Says what fails where, beginning with the cause.
    fn describe(&self, sink: &ConsumerName, relay: &str, cause: &Code, effect: &Code) -> String {
        let Self { hosts, status, is_aside, .. } = self;
        let mut text = format!("sink {sink}");
        if !hosts.is_empty() {
            text += &format!(" at {}", hosts.join(", "));
        }
        text += &match (status, cause == effect) {
            (Some(status), true) => format!(" answers {status}"),
            (Some(status), false) => format!(" answers {status} ({})", cause.id),
            (None, true) => " fails or does not answer".to_owned(),
            (None, false) => format!(" fails with {}", cause.id),
        };
        text += &format!(" on relay {relay}");
        if effect == codes::RELAY_HALTED {
            text += ", and is halted there";
        } else if *is_aside {
            text += ", which leaves its partitions to the other relays";
        }
        text
    }
}
