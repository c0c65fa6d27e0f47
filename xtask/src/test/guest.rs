//! `cargo xtask guest` and the step `guest`: prepare and start the tests of `packaging/guest`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail};
use postrider_servers::cache_folder;

use super::outcome::{Outcome, build_test_binaries, run_and_tally};
use super::{last_release, packagers, tools};
use crate::workspace::Workspace;
use crate::{dist, process};

const MAKE_DISK: &str = "packaging/guest/make-disk.sh";

/// What to run in the guest.
#[derive(clap::Args, Default)]
pub(crate) struct Args {
    /// By default, systemd and docker.
    #[arg(value_parser = ["systemd", "docker", "kubelet"])]
    suites: Vec<String>,
    /// Pack this binary instead of building the tests' one.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Upgrade from this binary of the last release instead of building it.
    #[arg(long, value_name = "PATH")]
    old_binary: Option<PathBuf>,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let workspace = Workspace::locate()?;
    if let Some(reason) = explain_impossible() {
        bail!(reason);
    }
    packagers::install()?;
    if args.suites.iter().any(|suite| suite == "kubelet") {
        packagers::install_kubernetes();
    }
    install(&workspace)?;
    let scratch = tempfile::tempdir().context("make a temporary folder")?;
    let status = prepare(&workspace, args, scratch.path())?.status().context("run the tests")?;
    Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the step.
pub(super) fn check(workspace: &Workspace) -> Result<Outcome> {
    if let Some(reason) = explain_impossible().or_else(packagers::explain_missing) {
        return Ok(Outcome::NotRun(reason));
    }
    let scratch = tempfile::tempdir().context("make a temporary folder")?;
    run_and_tally("guest", &mut prepare(workspace, &Args::default(), scratch.path())?)
}

/// Installs QEMU, and makes the guest's disk unless the same script has made it before.
pub(super) fn install(workspace: &Workspace) -> Result<()> {
    if explain_impossible().is_some() {
        return Ok(());
    }
    tools::install_programs(&[
        (&["mke2fs"], "e2fsprogs"),
        (&["mmdebstrap"], "mmdebstrap"),
        (&["qemu-system-x86_64"], "qemu-system-x86"),
        (&["skopeo"], "skopeo"),
        (&["ssh"], "openssh-client"),
    ])?;
    let folder = cache_folder("guest");
    let receipt = folder.join("installed.txt");
    let script = fs::read(workspace.root.join(MAKE_DISK)).context("read make-disk.sh")?;
    if fs::read(&receipt).is_ok_and(|installed| installed == script) {
        return Ok(());
    }
    process::require("make the guest's disk", workspace.command("sh").arg(MAKE_DISK).arg(folder))?;
    fs::write(receipt, script).context("record the guest's disk")
}

fn explain_impossible() -> Option<String> {
    let probe = Command::new("unshare").args(["--mount", "--net", "true"]).output();
    let is_possible = cfg!(target_arch = "x86_64")
        && probe.is_ok_and(|probe| probe.status.success())
        && fs::read_to_string("/etc/debian_version").is_ok_and(|text| text.starts_with("12."))
        && tools::find_on_path("micromamba").is_some();
    let reason = "the guest needs Debian 12 on x86-64, micromamba, and root for namespaces";
    (!is_possible).then(|| reason.to_owned())
}

/// Makes the packages in `scratch`, and returns the command that tests them.
fn prepare(workspace: &Workspace, args: &Args, scratch: &Path) -> Result<Command> {
    let binary = match &args.binary {
        Some(binary) => binary.clone(),
        None => build_test_binaries(workspace)?.join("postrider"),
    };
    let packages = scratch.join("dist");
    dist::make_for_guest(workspace, &binary, packages.clone())?;
    // QEMU can reach only loopback there, and every process ends with the tests.
    let mut command = workspace.command("unshare");
    command.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
    command.args(["python3", "-B", "packaging/guest/main.py"]).args(&args.suites);
    command.arg("--disk").arg(cache_folder("guest")).arg("--packages").arg(packages);
    command.env("PATH", packagers::search_path()?);
    if args.suites.is_empty() || args.suites.iter().any(|suite| suite == "systemd") {
        let commit = last_release::read_commit(workspace)?;
        let old_binary = match &args.old_binary {
            Some(binary) => std::path::absolute(binary)?,
            None => last_release::build_binary(workspace, &commit)?,
        };
        command.args(["--old-commit", &commit, "--old-binary"]).arg(old_binary);
    }
    Ok(command)
}
