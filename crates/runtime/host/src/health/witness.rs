//! What a relay tells its peers about a failing sink, beyond the fault's codes.
//!
//! Invariant: it holds no text of an error and no answer of a receiver, which could quote a secret
//! or a payload. Its fields are a stored format.

use postrider_core::{Code, ConsumerName, Evidence, Key, codes};
use postrider_relay::{Fault, RelayStatus, StuckEvent};
use serde::{Deserialize, Serialize};

use crate::config::Config;

/// The most stuck events that are posted for one fault. Each takes a row or two.
const MAX_STUCK: usize = 8;

#[derive(Serialize, Deserialize)]
pub(super) struct Witness {
    sink: ConsumerName,
    effect: String,
    cause: String,
    /// The sink's hosts on that relay, which may have another file than the reader.
    hosts: Vec<String>,
    /// The status of the receiver's last answer.
    status: Option<String>,
    pub(super) is_aside: bool,
    stuck: Vec<PostedEvent>,
}

#[derive(Serialize, Deserialize)]
struct PostedEvent {
    id: Option<String>,
    key: Key,
    partition: String,
    position: String,
    status: Option<String>,
}

impl Witness {
    /// Returns `None` unless the fault comes from a sink.
    pub(super) fn new(fault: &Fault, relay: &RelayStatus, config: &Config) -> Option<Self> {
        if !fault.is_of_sink {
            return None;
        }
        let sink = fault.sink.clone()?;
        let chosen = &config.sinks.iter().find(|one| one.options.name == sink)?.chosen;
        let failures = relay.list_failures(&sink);
        let last = failures.iter().find(|one| one.error.code() == fault.cause);
        let status = last.and_then(|one| one.error.evidence()).and_then(Evidence::status);
        let stuck = fault.stuck.iter().take(MAX_STUCK).map(|event| PostedEvent {
            id: event.id.map(|id| id.to_string()),
            key: event.key.clone(),
            partition: event.partition.to_string(),
            position: event.position.to_string(),
            status: event.status.clone(),
        });
        Some(Self {
            effect: fault.code.id.to_owned(),
            cause: fault.cause.unwrap_or(fault.code).id.to_owned(),
            hosts: chosen.adapter.list_hosts(&chosen.section),
            status: fault.stuck.first().map_or(status.map(str::to_owned), |it| it.status.clone()),
            is_aside: *relay.aside().borrow(),
            stuck: stuck.collect(),
            sink,
        })
    }

    pub(super) fn is_of(&self, sink: Option<&ConsumerName>, effect: &str, cause: &str) -> bool {
        sink == Some(&self.sink) && self.effect == effect && self.cause == cause
    }

    pub(super) fn list_stuck(&self) -> Vec<StuckEvent> {
        let parse = |event: &PostedEvent| {
            Some(StuckEvent {
                id: event.id.as_ref().and_then(|id| id.parse().ok()),
                key: event.key.clone(),
                partition: event.partition.parse().ok()?,
                position: event.position.parse().ok()?,
                status: event.status.clone(),
            })
        };
        self.stuck.iter().filter_map(parse).collect()
    }

    /// Says what fails where, beginning with the cause.
    pub(super) fn describe(&self, relay: &str, cause: &Code, effect: &Code) -> String {
        let Self { sink, hosts, status, is_aside, .. } = self;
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
