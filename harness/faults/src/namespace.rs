//! A private mount namespace for a run.
//!
//! Invariant: no mount outlives the run.

use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result};
use rustix::mount::{MountFlags, mount};

/// Set in the process that has a mount namespace of its own.
const IN_NAMESPACE: &str = "POSTRIDER_FAULTS_IN_NAMESPACE";

/// Runs this program again in its own mount namespace, unless it already has one.
///
/// # Errors
/// If `unshare` can't be run, or the shared memory can't be mounted.
pub fn enter() -> Result<()> {
    if std::env::var_os(IN_NAMESPACE).is_none() {
        return Err(exec_in_namespace());
    }
    mount_private_shared_memory()
}

/// Shared memory of our own: a process that sees a moved clock leaves a piece of it behind when it
/// is killed. Large enough for servers whose data is in memory; only what is written takes room.
fn mount_private_shared_memory() -> Result<()> {
    mount("tmpfs", "/dev/shm", "tmpfs", MountFlags::empty(), c"size=8g")
        .context("mount shared memory of our own")
}

/// Small disks are mounted in a mount namespace, so that none outlives the run. Returns only when
/// that is impossible.
fn exec_in_namespace() -> anyhow::Error {
    let own = match std::env::current_exe() {
        Ok(own) => own,
        Err(error) => return error.into(),
    };
    let mut unshare = Command::new("unshare");
    unshare.arg("--mount");
    if !rustix::process::geteuid().is_root() {
        unshare.arg("--map-root-user");
    }
    unshare.arg("--").arg(own).args(std::env::args_os().skip(1)).env(IN_NAMESPACE, "1");
    let error = unshare.exec();
    anyhow::Error::new(error).context("enter a mount namespace (unshare, of util-linux)")
}
