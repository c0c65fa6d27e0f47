//! The one release build that `faults`, `bench`, `hostile` and `sim` share.
//!
//! Invariant: figures come from the release profile, as users build it, with failpoints added.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};

use crate::workspace::Workspace;

/// Selected together, so that their dependencies get the same features and are built once.
const PACKAGES: [&str; 4] =
    ["postrider-bench", "postrider-cli", "postrider-faults", "postrider-simulation"];

/// Handed on as they are; `--help` lists them.
#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    /// Flags of the program.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub flags: Vec<String>,
}

/// Builds these programs, and returns their folder.
pub(crate) fn build(workspace: &Workspace, programs: &[&str]) -> Result<PathBuf> {
    // A folder of its own: failpoints must not find their way into a build for users.
    let target = workspace.find_target()?.join("faults");
    let mut build = workspace.cargo();
    build.args(["build", "--release", "--locked", "--target-dir"]).arg(&target);
    build.args(PACKAGES.iter().flat_map(|package| ["--package", package]));
    build.args(programs.iter().flat_map(|program| ["--bin", program]));
    // Some benchmarks run the real binary.
    build.args(programs.contains(&"postrider-bench").then_some("--bin=postrider"));
    build.args(["--features", "postrider-cli/failpoints,postrider-cli/full"]);
    let built = build.status().context("start cargo build")?;
    ensure!(built.success(), "the release build with failpoints failed");
    Ok(target.join("release"))
}

/// Builds one program and runs it.
pub(crate) fn run(program: &str, args: &Args) -> Result<ExitCode> {
    let workspace = Workspace::locate()?;
    let mut command = workspace.command(build(&workspace, &[program])?.join(program));
    let status = command.args(&args.flags).status().with_context(|| format!("start {program}"))?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
