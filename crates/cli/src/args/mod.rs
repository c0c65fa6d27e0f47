//! The command line: every flag, defined once.
//!
//! Invariant: a value that clap accepted is well-formed. Clap refuses any other value with exit
//! code 2, before a database is opened.

pub(crate) mod control;
mod fleet;
mod help;
mod lookup;
mod new_config;
pub(crate) mod preview;
pub(crate) mod probe;
#[cfg(all(test, feature = "demo-sqlite"))]
mod reference;
pub(crate) mod remote;
mod remove;
mod script;
mod serve;
pub(crate) mod snapshot;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use postrider_core::{
    ConsumerName, DeadLetterFilter, DeadLetterId, DeadLetterState, Key, StartFrom, Topic,
};
use postrider_host::config::{parse_listen, parse_start};
use postrider_settings::units::parse_duration;

use self::control::ControlCommand;

pub(crate) use self::fleet::{SelectionArgs, VisitArgs};
pub(crate) use self::lookup::parse;
pub(crate) use self::new_config::NewConfigArgs;
pub(crate) use self::script::{Database, ScriptArgs};
pub(crate) use self::serve::ServeArgs;

const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    the command failed, completely or in part
  2    the command line or the configuration is wrong; nothing was started
  3    the database is not ready: unreachable, locked, full, damaged, not
       initialised, or at another schema version
  4    postrider run can't start, and a restart will not help: a newer schema, an
       unsupported server, or a replication slot that belongs to another program
  5    postrider run --once has left events pending; the next run goes on
  6    postrider run --once has left only dead letters, which need an operator
  7    postrider run --once has delivered the events, but left a duty undone,
       such as retention or capturing a new table
  8    postrider config plan has found something to review, such as a sink
       that is renamed or gone
  130  a second signal stopped the relay before it had drained

Environment:
  POSTRIDER_CONFIG  the configuration file, like --config
  POSTRIDER_LOG     the log level; overrides [log] level
  POSTRIDER_TOKEN   the admin listener's token, for status --url
  NO_COLOR          no colours

Without --config, settings come from postrider.toml, or else from variables such as
POSTRIDER_SOURCE__URL, or else from /etc/postrider/postrider.toml.";

static VERSION: std::sync::LazyLock<String> =
    std::sync::LazyLock::new(postrider_host::build::describe_version);

/// The heading of the global flags in `--help`, which lists them after the command's own flags.
const EVERYWHERE: &str = "Options of every command";

/// Reliable, ordered events out of your database.
#[derive(Debug, Parser)]
#[command(name = "postrider", version = VERSION.as_str())]
#[command(after_help = EXIT_CODES, max_term_width = 100)]
pub(crate) struct Cli {
    /// The flags that every command accepts.
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    /// The command.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The flags that every command accepts.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = EVERYWHERE)]
pub(crate) struct GlobalArgs {
    /// The configuration file; - for standard input, env: for variables
    #[arg(
        long,
        short,
        global = true,
        value_name = "FILE",
        env = "POSTRIDER_CONFIG",
        default_value = "postrider.toml"
    )]
    pub(crate) config: PathBuf,
    /// Use this SQLite database instead of a configuration file (not for `run` and `replay`)
    #[arg(
        long,
        global = true,
        value_name = "PATH",
        value_parser = clap::builder::NonEmptyStringValueParser::new()
    )]
    pub(crate) source: Option<String>,
    /// Work on this route of the configuration only
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) route: Option<String>,
    /// Work on this member of the fleet only
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) member: Option<String>,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// When to use colours
    #[arg(long, global = true, value_enum, ignore_case = true, default_value_t = Color::Auto)]
    pub(crate) color: Color,
    /// Do not show progress
    #[arg(long, short, global = true)]
    pub(crate) quiet: bool,
}

/// When to use colours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Color {
    /// On a terminal, unless NO_COLOR is set
    Auto,
    /// Always
    Always,
    /// Never
    Never,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a sample service, a relay and a receiver in this process, to see events arrive
    #[cfg(feature = "demo-sqlite")]
    Demo(DemoArgs),
    /// Create or upgrade the outbox and Postrider's other tables in the source database
    Init(InitArgs),
    /// Deliver events until SIGTERM or SIGINT; SIGHUP reloads the configuration
    Run(RunArgs),
    /// Serve the feed over HTTP: FeedAPI, ZeroEventHub, HTTP Feeds and server-sent events
    Serve(ServeArgs),
    /// Show each sink's progress, the partitions, and what needs attention
    Status(StatusArgs),
    /// Check the configuration, this host, the source and the sinks; exit with 1 on a problem
    Doctor(DoctorArgs),
    /// Send test events to the sinks, measure latency and throughput, and write a report
    Probe(probe::ProbeArgs),
    /// Print the message that each sink would send for an event, without sending it
    Preview(preview::PreviewArgs),
    /// Print events as they are appended; add --payload to see their payloads
    Tail(TailArgs),
    /// List, requeue, skip or drop events that a sink refused
    #[command(subcommand)]
    DeadLetters(DeadLettersCommand),
    /// The commands that change what running relays do.
    #[command(flatten)]
    Control(ControlCommand),
    /// Send a range of events to one sink again; its checkpoint does not change
    Replay(ReplayArgs),
    /// Send a table's rows to the sinks again, without stopping the delivery of its changes
    Snapshot(snapshot::SnapshotArgs),
    /// Compare the outbox with checkpoints and dead letters; fail if events are missing
    Verify(VerifyArgs),
    /// List or remove the consumers of the feed
    #[command(subcommand)]
    Consumers(ConsumersCommand),
    /// Delete old events that every consumer has processed
    Prune(PruneArgs),
    /// Write or check a configuration file, or print its JSON Schema
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Print the reason and the remedy of an error code
    #[command(after_help = "Examples:\n  postrider explain net.login")]
    Explain {
        /// A code from a log line, a dead letter, /readyz or the doctor; without one, all codes
        code: Option<String>,
    },
    /// Print completions for a shell
    Completions {
        /// The shell to print completions for
        #[arg(value_enum, ignore_case = true)]
        shell: clap_complete::Shell,
    },
}

/// The flags of `demo`.
#[cfg(feature = "demo-sqlite")]
#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Keep the data in this folder instead of a temporary one
    #[arg(long, value_name = "FOLDER")]
    pub(crate) data: Option<PathBuf>,
    /// Also deliver to a local Service Bus emulator, and print the events that arrive there. It
    /// needs a build with the cargo feature `demo`
    #[arg(long)]
    pub(crate) servicebus: bool,
    /// Use your PostgreSQL, MySQL, SQL Server or Cosmos DB. The demo creates a schema or database
    /// of its own there, and removes it at the end
    #[arg(long, value_name = "URL", conflicts_with = "data")]
    #[arg(env = "POSTRIDER_DEMO_DATABASE", hide_env_values = true)]
    pub(crate) database: Option<String>,
    /// Read PostgreSQL's write-ahead log into the Service Bus emulator, and offer to drop the slot.
    /// It needs a build with the cargo feature `demo`
    #[arg(long, requires = "database")]
    pub(crate) wal: bool,
    /// Read the feed with two readers at different cursors, and print what they read
    #[arg(long, conflicts_with_all = ["servicebus", "wal"])]
    pub(crate) readers: bool,
    /// Only remove the schema or database that a killed demo has left
    #[arg(long, value_name = "NAME", requires = "database")]
    pub(crate) remove: Option<String>,
    /// The database is the emulator of `cargo xtask demo cosmos`, which splits ranges on request
    #[arg(long, hide = true, requires_all = ["database", "servicebus"])]
    pub(crate) cosmos_emulator: bool,
    /// The address of the contacts service (default: 127.0.0.1:8080, or a free port)
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen)]
    pub(crate) listen: Option<SocketAddr>,
    /// The address of the console (default: 127.0.0.1:9180, or a free port)
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen)]
    pub(crate) admin: Option<SocketAddr>,
    /// An extra host name for the demo's web page; localhost and IP addresses always work
    #[arg(long, value_name = "NAME")]
    pub(crate) host: Vec<String>,
}

/// The flags of `init`.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Print the SQL for your migration tool or psql, without running it
    #[arg(long)]
    pub(crate) sql: bool,
    #[command(flatten)]
    pub(crate) script: ScriptArgs,
    /// For postgres-feed: install only what a writer and a relay need
    #[arg(long, conflicts_with_all = ["full", "inbox", "tables", "remove"])]
    pub(crate) outbox_only: bool,
    /// Add all other features to an installation that was made with --outbox-only
    #[arg(long, conflicts_with_all = ["inbox", "from_version", "tables", "remove"])]
    pub(crate) full: bool,
    /// For postgres-changes: show the tables, the SQL and the first snapshot's size; change nothing
    #[arg(long, conflicts_with_all = ["sql", "remove"])]
    pub(crate) tables: bool,
    /// For postgres-changes: let these tables and their new columns be sent; * matches any text
    #[arg(long, value_name = "TABLE", num_args = 1.., value_delimiter = ',')]
    #[arg(conflicts_with_all = ["sql", "tables", "remove"])]
    pub(crate) approve: Vec<String>,
    #[command(flatten)]
    pub(crate) removal: remove::RemoveArgs,
    /// For PostgreSQL: log in as this role, then grant a relay's rights to the configured login.
    /// Its password comes from PGPASSWORD or .pgpass
    #[arg(long, value_name = "ROLE", conflicts_with_all = ["sql", "tables", "remove"])]
    pub(crate) owner: Option<String>,
    /// With --owner: also let this role append; {member} stands for each route's or member's name
    #[arg(long, value_name = "ROLE", requires = "owner")]
    pub(crate) writer: Option<String>,
    /// Also create the sinks' missing Kafka topics and NATS streams; existing ones are not changed
    #[arg(long, conflicts_with_all = ["sql", "tables", "remove"])]
    pub(crate) create_destinations: bool,
    /// With --create-destinations: the events' topics, for sinks whose destination has {topic}
    #[arg(long, num_args = 1.., value_delimiter = ',', requires = "create_destinations")]
    pub(crate) topic: Vec<Topic>,
    /// Give an outbox that belongs to another route or member to this one, with its pending events
    #[arg(long, conflicts_with_all = ["sql", "tables", "remove"], help_heading = fleet::HEADING)]
    pub(crate) take_over: bool,
    /// Exit with code 0 even if some routes or members fail, as long as one is ready
    #[arg(long, help_heading = fleet::HEADING)]
    pub(crate) allow_failures: bool,
    #[command(flatten)]
    pub(crate) visit: VisitArgs,
}

/// The flags of `run`.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// The admin listener's address; overrides [admin] listen
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen)]
    pub(crate) admin: Option<SocketAddr>,
    /// Create or upgrade the schema first, as `postrider init` does
    #[arg(long)]
    pub(crate) init: bool,
    /// If the source is unavailable at startup, keep running and retry instead of exiting
    #[arg(long)]
    pub(crate) wait: bool,
    /// Deliver what is pending and exit; the exit code is 5, 6 or 7 if something is left
    #[arg(long, conflicts_with = "admin")]
    pub(crate) once: bool,
    /// With --once: keep trying for this time and no longer, for example 4m
    #[arg(long, requires = "once", value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) timeout: Option<Duration>,
}

/// The flags of `status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Show the leases of this group of relays; useful without a configuration file
    #[arg(long, value_name = "GROUP")]
    pub(crate) group: Option<String>,
    /// Exit with code 1 if anything needs attention
    #[arg(long)]
    pub(crate) check: bool,
    #[command(flatten)]
    pub(crate) remote: remote::RemoteArgs,
    /// List every route or member, not only the ten worst
    #[arg(long, help_heading = fleet::HEADING)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) visit: VisitArgs,
}

/// The flags of `doctor`.
#[derive(Debug, Args)]
#[command(after_help = "\
The doctor publishes nothing, and changes nothing without --fix. It is safe while relays are
running. Run it as the relay's user, with the relay's environment.")]
pub(crate) struct DoctorArgs {
    /// Check only this sink; skip the source and the other sinks
    #[arg(long, value_name = "NAME")]
    pub(crate) sink: Option<ConsumerName>,
    /// Report PostgreSQL transactions that are open for longer than this. A transaction that has
    /// appended events is always reported after 5 minutes
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    pub(crate) transaction_age: Duration,
    /// Ask for confirmation, apply the safe remedies, and check again
    #[arg(long)]
    pub(crate) fix: bool,
    /// Do not ask for confirmation
    #[arg(long, short, requires = "fix")]
    pub(crate) yes: bool,
    /// List every route or member, not only the ten worst
    #[arg(long, help_heading = fleet::HEADING)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) visit: VisitArgs,
}

/// The flags of `tail`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  postrider tail --from oldest --no-follow           all events in the outbox
  postrider tail --key order-17 --payload            one key's events from now on
  postrider tail --from 2026-11-27T22:00:00Z --json  JSON lines for programs")]
pub(crate) struct TailArgs {
    /// Where to start: oldest, now, a time (UTC by default), an age such as 2h, or a position
    #[arg(long, value_name = "START", default_value = "now", value_parser = parse_start)]
    pub(crate) from: StartFrom,
    /// Only events with this key
    #[arg(long)]
    pub(crate) key: Option<Key>,
    /// Only events for this topic
    #[arg(long)]
    pub(crate) topic: Option<Topic>,
    /// Exit after this many events
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    /// Exit after the newest event instead of waiting for more
    #[arg(long)]
    pub(crate) no_follow: bool,
    /// Show headers and payload too
    #[arg(long)]
    pub(crate) payload: bool,
}

/// The subcommands of `dead-letters`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  postrider dead-letters list --state parked     list events that need an operator
  postrider dead-letters show 17 --payload       show one, with its payload
  postrider dead-letters requeue --state parked  send parked events again, in order
  postrider dead-letters skip --id 17 --yes      skip one, which unblocks its key
  postrider dead-letters requeue --state parked --label region=eu --dry-run")]
pub(crate) enum DeadLettersCommand {
    /// List dead letters, oldest first
    List(ListArgs),
    /// Show one dead letter and its reason; add --payload to see the payload
    Show {
        /// The dead letter's number
        id: u64,
        /// Show headers, payload and the receiver's answers too
        #[arg(long)]
        payload: bool,
    },
    /// Send parked dead letters again with their ids; skipped ones need --id or --state skipped
    Requeue(SettleArgs),
    /// Skip parked dead letters: they are kept, and later events of their keys are delivered
    Skip(SettleArgs),
    /// Delete dead letters permanently
    Drop(SettleArgs),
}

/// The flags of `dead-letters list`.
#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// The filter.
    #[command(flatten)]
    pub(crate) filter: FilterArgs,
    /// List at most this many of each database
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(crate) limit: usize,
    #[command(flatten)]
    pub(crate) selection: SelectionArgs,
}

/// The flags of `dead-letters requeue`, `skip` and `drop`.
#[derive(Debug, Args)]
pub(crate) struct SettleArgs {
    /// The filter.
    #[command(flatten)]
    pub(crate) filter: FilterArgs,
    /// Select the dead letters of all sinks and keys; required if there is no filter
    #[arg(long)]
    pub(crate) all: bool,
    /// The reason to record in the history
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
    /// Count the dead letters without changing them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) selection: SelectionArgs,
}

/// The flags that select dead letters. A dead letter must match every flag that is given.
#[derive(Debug, Args)]
pub(crate) struct FilterArgs {
    /// Only the dead letter with this number; may be repeated
    #[arg(long = "id", value_name = "N")]
    pub(crate) ids: Vec<u64>,
    /// Only dead letters of this sink
    #[arg(long)]
    pub(crate) sink: Option<ConsumerName>,
    /// Only dead letters with this key
    #[arg(long)]
    pub(crate) key: Option<Key>,
    /// Only dead letters in this state
    #[arg(long, value_enum, ignore_case = true)]
    pub(crate) state: Option<State>,
}

impl FilterArgs {
    /// Returns the filter for the store.
    pub(crate) fn filter(&self) -> DeadLetterFilter {
        DeadLetterFilter {
            ids: self.ids.iter().map(|id| DeadLetterId::new(*id)).collect(),
            consumer: self.sink.clone(),
            key: self.key.clone(),
            state: self.state.map(|state| match state {
                State::Parked => DeadLetterState::Parked,
                State::Waiting => DeadLetterState::Waiting,
                State::Requeued => DeadLetterState::Requeued,
                State::Skipped => DeadLetterState::Skipped,
            }),
        }
    }
}

/// The state of a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum State {
    /// The sink refused it; later events of its key wait until an operator acts
    Parked,
    /// It waits behind an earlier dead letter of the same key
    Waiting,
    /// The relay will send it again
    Requeued,
    /// It will not be sent, but is kept for inspection
    Skipped,
}

/// The flags of `replay`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  postrider replay --from 2026-11-01T00:00:00Z --dry-run    count what would be sent
  postrider replay --from oldest --sink audit --key order-17")]
pub(crate) struct ReplayArgs {
    /// Where to start: oldest, a time (UTC by default), an age such as 2h, or after a position
    #[arg(long, value_name = "START", value_parser = parse_start)]
    pub(crate) from: StartFrom,
    /// Where to end: now, a time, an age or a position
    #[arg(long, value_name = "END", default_value = "now", value_parser = parse_start)]
    pub(crate) to: StartFrom,
    /// The sink's name; optional if there is only one sink
    #[arg(long)]
    pub(crate) sink: Option<ConsumerName>,
    /// Only events with this key
    #[arg(long)]
    pub(crate) key: Option<Key>,
    /// Count the events without publishing them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Give events new ids, so that receivers do not discard them as duplicates
    #[arg(long)]
    pub(crate) new_ids: bool,
    /// Do not ask for confirmation
    #[arg(long, short, help_heading = fleet::HEADING)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) selection: SelectionArgs,
}

/// The flags of `verify`.
#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// Where to start: oldest, a time (UTC by default), or an age such as 2h
    #[arg(long, value_name = "TIME", default_value = "oldest", value_parser = parse_start)]
    pub(crate) from: StartFrom,
    /// Where to end: now, a time (exclusive) or an age
    #[arg(long, value_name = "TIME", default_value = "now", value_parser = parse_start)]
    pub(crate) to: StartFrom,
    #[command(flatten)]
    pub(crate) selection: SelectionArgs,
}

/// The subcommands of `consumers`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConsumersCommand {
    /// List the consumers and their checkpoints
    List(SelectionArgs),
    /// Remove a consumer, with its checkpoints and dead letters
    Remove(RemoveConsumerArgs),
    /// Give a sink a new name, under which it keeps its checkpoints, dead letters and pauses
    #[command(after_help = "\
Run it before the relays get the new name. They keep delivering, with either name in their file.

Example:
  postrider consumers rename webhook billing")]
    Rename(RenameConsumerArgs),
    /// Stop reporting that a consumer's events may have expired on Cosmos DB
    ClearLoss(ClearLossArgs),
}

/// The flags of `consumers clear-loss`.
#[derive(Debug, Args)]
pub(crate) struct ClearLossArgs {
    /// The consumer's name
    pub(crate) name: ConsumerName,
}

/// The flags of `consumers rename`.
#[derive(Debug, Args)]
pub(crate) struct RenameConsumerArgs {
    /// The present name; a sink without a name is named for its kind
    pub(crate) old: ConsumerName,
    /// The new name
    pub(crate) new: ConsumerName,
    /// Check the names without renaming
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) selection: SelectionArgs,
}

/// The flags of `consumers remove`.
#[derive(Debug, Args)]
pub(crate) struct RemoveConsumerArgs {
    /// The consumer's name
    pub(crate) name: ConsumerName,
    /// Look for the consumer without removing it
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) selection: SelectionArgs,
}

/// The flags of `config apply`.
#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    /// Do not ask before a sink with a new name starts anew
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Why, for the history
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
    #[command(flatten)]
    pub(crate) selection: SelectionArgs,
}

/// The flags of `prune`.
#[derive(Debug, Args)]
pub(crate) struct PruneArgs {
    /// Keep events younger than this (default: [relay] retention)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) keep: Option<Duration>,
    /// Count the events without deleting them
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// The subcommands of `config`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Example:
  postrider config new env:DATABASE_URL https://example.com/events

Without a file: POSTRIDER_SOURCE__KIND, POSTRIDER_SOURCE__URL, POSTRIDER_SINK__KIND and so on.

Every other key has a safe default: postrider config schema lists them.")]
pub(crate) enum ConfigCommand {
    /// Write a short postrider.toml from a database's URL and a destination's
    New(NewConfigArgs),
    /// Check a configuration file without connecting to any server
    Check {
        /// The configuration file (default: the value of --config)
        file: Option<PathBuf>,
        /// Do not read the values that env:NAME, file:PATH and ${NAME} refer to
        #[arg(long)]
        skip_references: bool,
    },
    /// Say what the file will do, by comparing it with the database; changes nothing
    #[command(after_help = "\
The exit code is 8 if a sink would get events again, is renamed or gone, has an unsafe
destination, or if a relay with this file would be refused.

Example:
  postrider config plan --config new.toml")]
    Plan(SelectionArgs),
    /// Let relays with this file replace running relays that have other sinks
    #[command(after_help = "\
Run it before a roll-out that changes a sink's destination, filter or group, or removes a sink.
Relays with the old file then stop delivering a changed sink, and its events wait for the new ones.

Example:
  postrider config apply --config new.toml")]
    Apply(ApplyArgs),
    /// Print the JSON Schema of the configuration file
    Schema,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_of_the_command_line_is_sound() {
        Cli::command().debug_assert();
    }
}
