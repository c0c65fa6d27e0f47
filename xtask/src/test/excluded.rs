//! The emulator of Azure Cosmos DB, which is a workspace of its own.
//!
//! Invariant: it has its own lock file and its own folder under the target folder, so that nothing
//! of it is in any other build.

use std::process::Command;

use anyhow::Result;
use postrider_servers::cosmos;

use super::clippy;
use super::outcome::{Outcome, run_and_tally};
use crate::process;
use crate::workspace::Workspace;

const MANIFEST: &str = "harness/emulators/cosmos/Cargo.toml";

/// A cargo command for it.
fn cargo(workspace: &Workspace, command: &str) -> Result<Command> {
    let folder = cosmos::PLACE.split('/').next().unwrap_or_default();
    let target = workspace.find_target()?.join(folder);
    let mut cargo = workspace.cargo();
    cargo.args([command, "--manifest-path", MANIFEST, "--locked", "--target-dir"]).arg(target);
    Ok(cargo)
}

/// Downloads its crates.
pub(super) fn fetch(workspace: &Workspace) -> Result<()> {
    let fetch = ["fetch", "--locked", "--manifest-path", MANIFEST];
    process::require("cargo fetch", workspace.cargo().args(fetch)).map(drop)
}

/// Builds it, if that was not done since it changed.
pub(crate) fn build(workspace: &Workspace) -> Result<()> {
    process::require("build the Cosmos DB emulator", &mut cargo(workspace, "build")?).map(drop)
}

/// Licences and sources, by the same rules.
pub(super) fn deny(workspace: &Workspace) -> Command {
    let mut command = workspace.cargo();
    // It finds the root's deny.toml by itself. The place of `--config` differs between versions.
    command.args(["deny", "--manifest-path", MANIFEST, "check", "licenses", "sources"]);
    command
}

/// Formatting and warnings.
pub(super) fn lint(workspace: &Workspace) -> Result<Outcome> {
    let mut format = workspace.cargo();
    format.args(["fmt", "--check", "--manifest-path", MANIFEST, "--", "--color", "never"]);
    let mut lints = cargo(workspace, clippy::choose_command())?;
    lints.arg("--all-targets");
    match run_and_tally("emulators", &mut format)? {
        Outcome::Passed(_) => clippy::run("emulators", &mut lints),
        other => Ok(other),
    }
}

/// Its own tests.
pub(super) fn test(workspace: &Workspace) -> Result<Outcome> {
    run_and_tally("cosmos", &mut cargo(workspace, "test")?)
}
