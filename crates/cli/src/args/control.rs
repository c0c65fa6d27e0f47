//! The flags of the commands that change what running relays do.
//!
//! What lives here: what can be typed, and its help. What does not: what it means (`control.rs`).
//! Invariant: every change takes a reason for the history.

use std::time::Duration;

use clap::{Args, Subcommand};
use postrider_core::{ConsumerName, Key, PartitionId, Position, RelayId};
use postrider_settings::units::parse_duration;

use crate::control::Scope;

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum ControlCommand {
    /// Stop delivering to a sink, in a partition or for a key; the events wait
    #[command(after_help = "\
A pause is kept in the source's database. All relays obey it within about two seconds, also after a
restart.

Examples:
  postrider pause --sink audit --reason 'broker upgrade'
  postrider pause --partition 3/8     every sink, in this partition
  postrider pause --key order-17      its events wait among the dead letters")]
    Pause {
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        why: ReasonArgs,
    },
    /// End pauses, or let a drained relay work again
    #[command(after_help = "\
Examples:
  postrider resume                    end every pause
  postrider resume --key order-17     send its waiting events, in order
  postrider resume --relay web-1-812-3fa94c1e")]
    Resume {
        #[command(flatten)]
        scope: ScopeArgs,
        /// A drained relay, instead of pauses
        #[arg(long, conflicts_with_all = ["sink", "partition", "key"])]
        relay: Option<RelayId>,
        #[command(flatten)]
        why: ReasonArgs,
    },
    /// Give up one event that blocks its key; it stays visible as a skipped dead letter
    #[command(after_help = "\
The relay's log names the partition and the position of an event that keeps failing.
postrider dead-letters requeue undoes a skip.

Example:
  postrider skip --partition 3/8 --position 01JFX6V3B00000000000000000 --reason 'ticket 4711'")]
    Skip {
        /// The sink; may be left out when there is only one
        #[arg(long)]
        sink: Option<ConsumerName>,
        /// The event's partition
        #[arg(long)]
        partition: PartitionId,
        /// The event's position
        #[arg(long)]
        position: Position,
        /// Why, for the history and the dead letter
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// Make one relay hand over its partitions and stay idle
    #[command(after_help = "\
Example:
  postrider drain web-1-812-3fa94c1e     postrider status lists the relays")]
    Drain {
        /// Its name
        relay: RelayId,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        why: ReasonArgs,
    },
    /// Move a partition to a relay, or raise the number of partitions
    #[command(subcommand)]
    Partitions(PartitionsCommand),
    /// Make every relay read its own configuration file again, as SIGHUP does
    #[command(after_help = "\
Relays apply changed sinks, admin tokens and the log level. They name changes that need a restart.
The exit code is 1 unless every relay has applied its whole file.")]
    Reload {
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        why: ReasonArgs,
    },
    /// Show who did what and when, newest first
    History {
        /// Show at most this many entries
        #[arg(long, value_name = "N", default_value_t = 50)]
        limit: usize,
    },
}

/// `partitions`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  postrider partitions move 3/8 --to web-1-812-3fa94c1e
  postrider partitions raise 16")]
pub(crate) enum PartitionsCommand {
    /// Move one to a relay, and keep it there while that relay runs
    Move {
        /// The partition
        partition: PartitionId,
        /// The relay
        #[arg(long, value_name = "RELAY")]
        to: RelayId,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        why: ReasonArgs,
    },
    /// Let the relays share a moved partition again
    Unpin {
        /// The partition
        partition: PartitionId,
        #[command(flatten)]
        why: ReasonArgs,
    },
    /// Raise their number to a multiple of the present one; it can never be lowered
    Raise {
        /// The new number
        count: u32,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        why: ReasonArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ScopeArgs {
    /// This sink; without it, every sink
    #[arg(long)]
    sink: Option<ConsumerName>,
    /// This partition only
    #[arg(long, conflicts_with = "key")]
    partition: Option<PartitionId>,
    /// This key only
    #[arg(long)]
    key: Option<Key>,
}

impl From<ScopeArgs> for Scope {
    fn from(ScopeArgs { sink, partition, key }: ScopeArgs) -> Self {
        Self { sink, partition, key }
    }
}

#[derive(Debug, Args)]
pub(crate) struct ReasonArgs {
    /// Why, for the history
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Wait this long for the relays; they still obey after that
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
}
