//! The flags of the commands that change what running relays do.
//!
//! Invariant: every change takes a reason for the history.

use std::time::Duration;

use clap::{Args, Subcommand};
use postrider_core::{ConsumerName, Key, PartitionId, Position, RelayId};
use postrider_host::control::Scope;
use postrider_settings::units::parse_duration;

use super::SelectionArgs;

/// The commands that change what running relays do.
#[derive(Debug, Subcommand)]
pub(crate) enum ControlCommand {
    /// Pause delivery for a sink, a partition or a key; the events wait
    #[command(after_help = "\
A pause is kept in the source's database. All relays obey it within about two seconds. It stays in
force after a restart.

Examples:
  postrider pause --sink audit --reason 'broker upgrade'
  postrider pause --partition 3/8     every sink, in this partition
  postrider pause --key order-17      its events are stored as dead letters until you resume")]
    Pause(PauseArgs),
    /// Resume paused delivery, or let a drained relay work again
    #[command(after_help = "\
It ends the pauses that postrider pause sets with the same flags. Other pauses stay in force.
An event that the receiver has refused stays parked until you requeue it.

Examples:
  postrider resume                    end the pauses of whole sinks
  postrider resume --key order-17     send the events that its pause held, in order
  postrider resume --all              end every pause
  postrider resume --relay web-1-812-3fa94c1e")]
    Resume {
        /// Let this drained relay take partitions again; pauses stay in force
        #[arg(long, conflicts_with_all = ["sink", "partition", "key"])]
        #[arg(conflicts_with_all = ["dry_run", "all_members", "labels"])]
        relay: Option<RelayId>,
        /// Also end the pauses of single partitions and keys
        #[arg(long, conflicts_with_all = ["relay", "partition", "key"])]
        all: bool,
        #[command(flatten)]
        args: PauseArgs,
    },
    /// Skip one event that blocks its key; the event is kept as a skipped dead letter
    #[command(after_help = "\
postrider status prints this command for an event that keeps failing.
It waits up to five seconds for a relay. A skip that is not done by then stays in force.
The exit code is 2 if there is no such event, or the sink has passed it already.
postrider dead-letters requeue --id N undoes a skip that is done.

Example:
  postrider skip --partition 3/8 --position 01JFX6V3B00000000000000000 --reason 'ticket 4711'")]
    Skip {
        /// The sink's name; optional if there is only one sink
        #[arg(long)]
        sink: Option<ConsumerName>,
        /// The event's partition
        #[arg(long)]
        partition: PartitionId,
        /// The event's position
        #[arg(long)]
        position: Position,
        /// End a skip that still waits for a relay
        #[arg(long)]
        withdraw: bool,
        /// The reason to record in the history and in the dead letter
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// Make one relay hand over its partitions and stay idle
    #[command(after_help = "\
Example:
  postrider drain web-1-812-3fa94c1e     postrider status lists the relays")]
    Drain {
        /// The relay's name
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
Relays apply changed sinks, entries of captured tables, admin tokens and the log level. With routes
or a fleet, they also apply [source] and [relay], by restarting the affected members. Each relay
reports the changes that need a restart of the relay. The exit code is 1 unless every relay has
applied its whole file.")]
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

/// The subcommands of `partitions`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  postrider partitions move 3/8 --to web-1-812-3fa94c1e
  postrider partitions raise 16")]
pub(crate) enum PartitionsCommand {
    /// Move a partition to a relay, and keep it there while that relay runs
    Move {
        /// The partition, such as 3/8
        partition: PartitionId,
        /// The name of the relay that takes the partition
        #[arg(long, value_name = "RELAY")]
        to: RelayId,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        why: ReasonArgs,
    },
    /// Undo a move, so that any relay can take the partition again
    Unpin {
        /// The partition, such as 3/8
        partition: PartitionId,
        #[command(flatten)]
        why: ReasonArgs,
    },
    /// Raise the number of partitions to a multiple of the current number; it can never be lowered
    Raise {
        /// The new number of partitions
        count: u32,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        why: ReasonArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct PauseArgs {
    #[command(flatten)]
    pub(crate) scope: ScopeArgs,
    #[command(flatten)]
    pub(crate) why: ReasonArgs,
    /// Show the pauses without changing them
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) selection: SelectionArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ScopeArgs {
    /// Only this sink (default: every sink)
    #[arg(long)]
    pub(crate) sink: Option<ConsumerName>,
    /// Only this partition
    #[arg(long, conflicts_with = "key")]
    partition: Option<PartitionId>,
    /// Only this key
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
    /// The reason to record in the history
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// How long to wait for the relays; a timeout does not cancel the request
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
}
