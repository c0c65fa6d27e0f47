//! Controls: an operator's instructions to all relays.
//!
//! Invariant: no control deletes an event. An event that a control holds back stays pending or
//! becomes a dead letter.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{ConsumerName, GroupName, Key, PartitionId, Position, RelayId};

/// Begins the reason of a dead letter that a pause of its key has parked. It is a stored format.
pub(crate) const PAUSE_MARK: &str = "the key was paused ";

/// One instruction that stays in force until it is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Control {
    /// The sink finishes its calls in flight and reads nothing more. Its events stay pending.
    Pause {
        /// The sink.
        sink: ConsumerName,
        /// The partition to pause. `None` means every partition.
        partition: Option<PartitionId>,
    },
    /// The sink is paused in this process, because its record has another destination, filter or
    /// group than this process's file. No operator sets it, and it is never stored.
    Hold {
        /// The sink.
        sink: ConsumerName,
    },
    /// The key's events wait among the sink's dead letters, in order. Other keys are delivered.
    PauseKey {
        /// The sink.
        sink: ConsumerName,
        /// The key.
        key: Key,
    },
    /// One event becomes a skipped dead letter instead of being published.
    Skip {
        /// The sink.
        sink: ConsumerName,
        /// The event's partition.
        partition: PartitionId,
        /// The event's position.
        position: Position,
    },
    /// The relay hands over its partitions and acquires no new partitions.
    Drain {
        /// The group of relays.
        group: GroupName,
        /// The relay.
        relay: RelayId,
    },
    /// The partition is assigned to this relay while the relay is alive and not drained.
    Pin {
        /// The group of relays.
        group: GroupName,
        /// The partition.
        partition: PartitionId,
        /// The relay.
        relay: RelayId,
    },
    /// Each relay of the group reads its configuration again, once for each request. A new request
    /// has a new [`ActiveControl::number`].
    Reload {
        /// The group of relays.
        group: GroupName,
    },
}

impl Control {
    /// Returns whether this control pauses `sink` in `partition`.
    pub fn is_pause_of(&self, sink: &ConsumerName, partition: &PartitionId) -> bool {
        let is_whole = match self {
            Self::Pause { partition: only, .. } => only.as_ref().is_none_or(|it| it == partition),
            other => matches!(other, Self::Hold { .. }),
        };
        is_whole && self.sink() == Some(sink)
    }

    /// Returns the sink that the control applies to, if it has one.
    pub fn sink(&self) -> Option<&ConsumerName> {
        match self {
            Self::Pause { sink, .. } | Self::Hold { sink } => Some(sink),
            Self::PauseKey { sink, .. } | Self::Skip { sink, .. } => Some(sink),
            Self::Drain { .. } | Self::Pin { .. } | Self::Reload { .. } => None,
        }
    }

    pub(crate) fn sink_mut(&mut self) -> Option<&mut ConsumerName> {
        match self {
            Self::Pause { sink, .. } | Self::Hold { sink } => Some(sink),
            Self::PauseKey { sink, .. } | Self::Skip { sink, .. } => Some(sink),
            Self::Drain { .. } | Self::Pin { .. } | Self::Reload { .. } => None,
        }
    }

    /// Returns the same control with its sink, if it has one, translated.
    pub(crate) fn with_sink(&self, translate: impl FnOnce(&ConsumerName) -> ConsumerName) -> Self {
        let mut control = self.clone();
        if let Some(sink) = control.sink_mut() {
            *sink = translate(sink);
        }
        control
    }
}

impl fmt::Display for Control {
    /// Names what the control applies to, such as `sink orders, partition 3/8`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pause { sink, partition: None } | Self::Hold { sink } => write!(f, "sink {sink}"),
            Self::Pause { sink, partition: Some(partition) } => {
                write!(f, "sink {sink}, partition {partition}")
            }
            Self::PauseKey { sink, key } => write!(f, "sink {sink}, key {key:?}"),
            Self::Skip { sink, partition, position } => {
                write!(f, "sink {sink}, partition {partition}, position {position}")
            }
            Self::Drain { relay, .. } => write!(f, "relay {relay}"),
            Self::Pin { partition, relay, .. } => {
                write!(f, "partition {partition} to relay {relay}")
            }
            Self::Reload { group } => write!(f, "group {group}"),
        }
    }
}

/// A control in force, with who set it and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveControl {
    /// The instruction.
    pub control: Control,
    /// The number of the history entry that set the control.
    pub number: u64,
    /// Who set the control.
    pub actor: String,
    /// Why the control was set, cut to 200 bytes. It may be empty.
    pub reason: String,
}

impl ActiveControl {
    /// Returns `by ACTOR`, followed by the reason in brackets if there is one.
    pub fn describe_origin(&self) -> String {
        match self.reason.as_str() {
            "" => format!("by {}", self.actor),
            reason => format!("by {} ({reason})", self.actor),
        }
    }

    /// Formats the reason of a dead letter that this pause of a key parks.
    pub fn to_pause_reason(&self) -> String {
        let origin = self.describe_origin();
        format!("{PAUSE_MARK}{origin}; run postrider resume --key to deliver its events")
    }
}
