//! Calls the kit in `clients/kit`, which knows the packages of the six languages.

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::Parser;
use postrider_servers::postgres::Version;

use crate::test::{servers, system_packages, tools};
use crate::workspace::{Workspace, read_output};
use crate::{process, release};

/// Compares an append through each package with the same SQL by hand.
#[derive(Parser)]
#[command(bin_name = "cargo xtask bench clients")]
pub(crate) struct BenchArgs {
    /// Folders of clients/; by default all.
    languages: Vec<String>,
    /// Create the outbox with this binary instead of building one. It is not measured.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

/// Returns one of the kit's commands. With `is_full` it covers all drivers and the pages.
pub(crate) fn kit(workspace: &Workspace, name: &str, is_full: bool) -> Command {
    let mut command = run_module(workspace, "clients.kit");
    command.arg(name).args(is_full.then_some("--full"));
    command
}

/// Returns the command that runs a Python module of the kit.
pub(crate) fn run_module(workspace: &Workspace, module: &str) -> Command {
    let mut command = workspace.command("python3");
    command.args(["-m", module]);
    if let Ok(programs) = Version::V15.find_programs() {
        command.env(Version::V15.programs_variable(), programs);
    }
    command
}

/// Installs the compilers, linters and drivers that each `kit.toml` pins.
pub(crate) fn install(workspace: &Workspace, is_full: bool) -> Result<()> {
    tools::install_python()?;
    let missing = read_output(&mut kit(workspace, "debian", is_full))?;
    system_packages::install(&Vec::from_iter(missing.split_whitespace()))?;
    process::require("install for clients/", &mut kit(workspace, "install", is_full)).map(drop)
}

/// `cargo xtask bench clients`.
pub(crate) fn bench(args: &BenchArgs) -> Result<ExitCode> {
    let workspace = Workspace::locate()?;
    servers::install_systems_postgres()?;
    install(&workspace, false)?;
    let binary = match &args.binary {
        Some(binary) => std::path::absolute(binary)?,
        None => release::build(&workspace, &["postrider"])?.join("postrider"),
    };
    let mut command = kit(&workspace, "bench", false);
    command.args(&args.languages).arg("--binary").arg(binary);
    let status = command.status().context("start python3")?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
