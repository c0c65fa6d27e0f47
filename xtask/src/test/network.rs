//! Runs the checks in a network namespace that has only loopback, so that no test can reach
//! another host, whatever address it or a library of it tries.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;

use super::needs::{Need, Unmet};
use super::outcome::Outcome;
use super::tally::Tally;
use crate::workspace::Workspace;

/// Set inside the namespace, to what the set-up found outside it.
const SETUP: &str = "POSTRIDER_XTASK_SETUP";
/// These name servers that the user started, which the namespace would hide.
const OWN_SERVERS: [&str; 11] = [
    "POSTRIDER_TEST_KAFKA",
    "POSTRIDER_TEST_MARIADB",
    "POSTRIDER_TEST_MARIADB_11",
    "POSTRIDER_TEST_MYSQL_8",
    "POSTRIDER_TEST_MYSQL_8_4",
    "POSTRIDER_TEST_MYSQL_9",
    "POSTRIDER_TEST_POSTGRES_15",
    "POSTRIDER_TEST_POSTGRES_18",
    "POSTRIDER_TEST_RABBITMQ",
    "POSTRIDER_TEST_SERVICEBUS",
    "POSTRIDER_TEST_SQLSERVER",
];

/// Returns how long the set-up took and what it could not install, if this process is the one
/// inside the namespace.
pub(super) fn read_setup() -> Option<(Duration, Unmet)> {
    let (took, unmet): (Duration, Vec<(String, String)>) =
        serde_json::from_str(&std::env::var(SETUP).ok()?).ok()?;
    let read =
        |(name, reason): (String, String)| Some((Need::from_str(&name, false).ok()?, reason));
    Some((took, unmet.into_iter().filter_map(read).collect()))
}

/// Replaces this process by the same command inside the namespace. Returns if there can be none.
pub(super) fn enter(workspace: &Workspace, setup_time: Duration, unmet: &Unmet) -> Result<()> {
    use std::os::unix::process::CommandExt;

    if explain_impossible(workspace).is_some() {
        return Ok(());
    }
    let mut command = isolate(workspace);
    command.arg(std::env::current_exe().context("find this program")?);
    command.args(std::env::args_os().skip(1));
    let unmet = Vec::from_iter(unmet.iter().map(|(need, reason)| (need.name(), reason)));
    command
        .env(SETUP, serde_json::to_string(&(setup_time, unmet))?)
        .env("CARGO_NET_OFFLINE", "true");
    Err(command.exec()).context("enter a network namespace")
}

/// The step that says whether the tests are confined.
pub(super) fn check(workspace: &Workspace) -> Outcome {
    match read_setup() {
        Some(_) => Outcome::Passed(Tally::default()),
        None => Outcome::NotRun(format!(
            "the tests were not confined to loopback, because {}",
            explain_impossible(workspace).unwrap_or_default()
        )),
    }
}

fn explain_impossible(workspace: &Workspace) -> Option<String> {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    if let Some(name) = OWN_SERVERS.into_iter().find(is_set) {
        return Some(format!("{name} names a server of yours"));
    }
    let probe = isolate(workspace).arg("true").output();
    (!probe.is_ok_and(|probe| probe.status.success()))
        .then(|| "`unshare --net` or `ip` does not work here".to_owned())
}

/// Returns a command that runs its further arguments in a new namespace.
fn isolate(workspace: &Workspace) -> Command {
    let mut command = workspace.command("unshare");
    let mut script = String::from("PATH=$PATH:/usr/sbin:/sbin ip link set lo up && exec");
    if !rustix::process::geteuid().is_root() {
        // A user needs the namespace's capabilities for `ip`. Tests of permissions must lack them.
        command.args(["--map-current-user", "--keep-caps"]);
        script.push_str(" setpriv --inh-caps=-all --ambient-caps=-all");
    }
    command.args(["--net", "sh", "-c", &format!("{script} \"$@\""), "sh"]);
    command
}
