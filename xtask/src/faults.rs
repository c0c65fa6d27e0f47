//! `cargo xtask faults …`: the real relay under injected faults.
//!
//! Invariant: what runs is what users run: the release profile, with failpoints added.

use std::ffi::OsString;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};

use crate::release;
use crate::workspace::Workspace;

/// Handed on as they are; `--help` lists them.
#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Flags of the fault runner.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<OsString>,
}

/// Builds and runs.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let built = release::build(&Workspace::locate()?, &["postrider", "postrider-faults"])?;
    let runner = built.join("postrider-faults");
    let status = Command::new(runner).args(&args.flags).status();
    let status = status.context("start the fault runner")?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
