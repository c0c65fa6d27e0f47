//! The flags of `snapshot`.
//!
//! Invariant: `--dry-run` conflicts with every flag that applies only to a real snapshot request.

use clap::Args;
use postrider_core::ConsumerName;

use super::control::ReasonArgs;
use super::fleet::{HEADING, SelectionArgs};

/// The flags of `snapshot`.
#[derive(Debug, Args)]
#[command(after_help = "\
For kind = \"postgres-changes\". The relays send each existing row as an event, and keep delivering
new changes. The request is kept in the database, so a snapshot continues after a restart.

Examples:
  postrider snapshot public.orders --dry-run         how much would be read
  postrider snapshot public.orders --sink search --wait
  postrider snapshot public.orders --where \"created_at >= '2026-11-01'\"")]
pub(crate) struct SnapshotArgs {
    /// The schema and the table, such as public.orders
    pub(crate) table: String,
    /// Only the rows that meet this SQL condition
    #[arg(long = "where", value_name = "SQL")]
    pub(crate) filter: Option<String>,
    /// Only this sink (default: every sink that has run at least once)
    #[arg(long, value_name = "NAME")]
    pub(crate) sink: Option<ConsumerName>,
    /// Check the request and estimate its size, without starting a snapshot
    #[arg(long, conflicts_with_all = ["wait", "reason"])]
    pub(crate) dry_run: bool,
    /// Wait until the selected sinks have finished all their snapshots
    #[arg(long)]
    pub(crate) wait: bool,
    #[command(flatten)]
    pub(crate) why: ReasonArgs,
    /// Do not ask for confirmation
    #[arg(long, short, help_heading = HEADING)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) selection: SelectionArgs,
}
