//! The flags of `init --remove`.
//!
//! Invariant: `--yes` only skips the confirmation. Deleting undelivered events needs `--force`.

use clap::Args;

/// The flags of `init --remove`.
#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Delete the outbox with its events, dead letters and replication slots, after confirmation
    #[arg(long)]
    pub(crate) remove: bool,
    /// Remove without asking
    #[arg(long, requires = "remove")]
    pub(crate) yes: bool,
    /// Remove the outbox even if this deletes undelivered events or dead letters
    #[arg(long, requires = "remove")]
    pub(crate) force: bool,
}
