//! `cargo xtask freeze`: makes a revision the last release, and saves stores that it has filled.
//!
//! The binary's tests do the filling, so that writing and checking cannot drift apart.

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};

use crate::checkout::check_out;
use crate::process;
use crate::test::last_release::{FILE, build_binary};
use crate::workspace::{WHOLE_WORKSPACE, Workspace, read_output};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The release's commit or tag.
    #[arg(value_name = "REV")]
    revision: String,
    /// The release's binary, built with `--features full`. Without it, the binary is built.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

/// Freezes a release. A store that has its dump keeps it, so a failed run can be repeated.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let workspace = Workspace::locate()?;
    let checkout = check_out(&workspace, &args.revision)?;
    let commit = read_output(checkout.command("git").args(["rev-parse", "HEAD"]))?;
    let name = commit.get(..7).context("read the commit")?;
    let binary = match &args.binary {
        Some(path) => path.canonicalize().with_context(|| format!("find {}", path.display()))?,
        None => build_binary(&workspace, &args.revision)?,
    };
    let mut tests = workspace.cargo();
    tests.args(["nextest", "run"]).args(WHOLE_WORKSPACE);
    tests.args(["--no-fail-fast", "--run-ignored=all", "--filterset"]);
    tests.arg("package(postrider-cli) & test(/^releases::stores::/)");
    tests.env("POSTRIDER_FREEZE_BINARY", binary).env("POSTRIDER_FREEZE_FOLDER", name);
    process::require("fill the release's stores", &mut tests)?;
    fs::write(workspace.root.join(FILE), &commit).with_context(|| format!("write {FILE}"))?;
    eprintln!("wrote harness/releases/{name} and {FILE}; run cargo xtask test, then commit them");
    Ok(ExitCode::SUCCESS)
}
