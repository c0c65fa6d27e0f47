//! Installs Debian packages, which is the only change outside the cache and target folders.
//!
//! Invariant: nothing is installed without consent, and no service is started or left enabled.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail, ensure};

use super::tools::find_on_path;
use crate::process;

/// Waits so many seconds for another installation to end.
const LOCK_TIMEOUT: &str = "DPkg::Lock::Timeout=300";
/// Keeps the packages' scripts from starting services: the second for systemd, the third for init.
const ENVIRONMENT: [&str; 3] =
    ["DEBIAN_FRONTEND=noninteractive", "SYSTEMD_OFFLINE=1", "RUNLEVEL=1"];

static HAS_CONSENT: AtomicBool = AtomicBool::new(false);

/// Lets all later installations go ahead without a question.
pub(crate) fn consent() {
    HAS_CONSENT.store(true, Ordering::Relaxed);
}

/// Returns whether the variable `CI` is set, so that nobody could answer a question.
pub(super) fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str()))
}

/// Installs these packages, if the user agrees.
pub(crate) fn install(packages: &[impl AsRef<str>]) -> Result<()> {
    let packages = Vec::from_iter(packages.iter().map(AsRef::as_ref));
    if packages.is_empty() {
        return Ok(());
    }
    let names = packages.join(" ");
    if find_on_path("apt-get").is_none() {
        bail!("install what Debian calls {names} with your package manager");
    }
    ensure!(
        HAS_CONSENT.load(Ordering::Relaxed) || is_ci() || ask(&names)?,
        "the system packages {names} are missing; install them, or allow it with --yes"
    );
    eprintln!("    installing the system packages {names}");
    run_as_root(&["apt-get", "-o", LOCK_TIMEOUT, "update"])?;
    let before = list_enabled_services(Path::new("/etc"));
    let install = ["apt-get", "-o", LOCK_TIMEOUT, "install", "--yes", "--no-install-recommends"];
    let installed = run_as_root(&[&install, &packages[..]].concat());
    // An installation that fails may have enabled some, too.
    for link in list_enabled_services(Path::new("/etc")).difference(&before) {
        disable(link)?;
    }
    installed
}

fn ask(names: &str) -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    eprint!(
        "Install the system packages {names} with apt-get, as root? \
         No service will be started or enabled. [y/N] "
    );
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("read the answer")?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Returns the links by which systemd or init starts services at boot, and the aliases of units.
/// systemd reports a unit as enabled for as long as it has an alias.
fn list_enabled_services(etc: &Path) -> BTreeSet<PathBuf> {
    let list = |folder: PathBuf| {
        std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    let targets = ["systemd/system", "systemd/user"].into_iter().flat_map(|at| list(etc.join(at)));
    let (units, others): (Vec<_>, Vec<_>) =
        targets.partition(|folder| folder.extension().is_some_and(|end| end == "wants"));
    // A link to /dev/null masks a unit, and must stay.
    let is_alias = |link: &PathBuf| link.read_link().is_ok_and(|to| to != Path::new("/dev/null"));
    let aliases = others.into_iter().filter(is_alias);
    let levels = ["rc2.d", "rc3.d", "rc4.d", "rc5.d", "rcS.d"].map(|level| etc.join(level));
    let scripts = levels.into_iter().flat_map(list).filter(|link| name_script(link).is_some());
    units.into_iter().flat_map(list).chain(aliases).chain(scripts).collect()
}

/// Returns the name of the init script that a link such as `S01redis-server` starts.
fn name_script(link: &Path) -> Option<&str> {
    let (order, name) = link.file_name()?.to_str()?.strip_prefix('S')?.split_at_checked(2)?;
    order.bytes().all(|digit| digit.is_ascii_digit()).then_some(name)
}

/// Does what `update-rc.d NAME disable` or `systemctl disable` would. Upgrades keep that choice.
fn disable(link: &Path) -> Result<()> {
    let path = link.to_string_lossy();
    match link.file_name().and_then(|name| name.to_str()?.strip_prefix('S')) {
        Some(rest) if name_script(link).is_some() => {
            let stopping = link.with_file_name(format!("K{rest}"));
            run_as_root(&["mv", &path, &stopping.to_string_lossy()])
        }
        _ => run_as_root(&["rm", &path]),
    }
}

fn run_as_root(words: &[&str]) -> Result<()> {
    let mut command = Command::new("env");
    if !rustix::process::geteuid().is_root() {
        // The password is asked for here, because the command itself gets no terminal.
        let mut login = Command::new("sudo");
        login.args((!std::io::stdin().is_terminal()).then_some("--non-interactive")).arg("true");
        let is_allowed = login.status().is_ok_and(|status| status.success());
        ensure!(is_allowed, "sudo is not available; run as root: {}", words.join(" "));
        command = Command::new("sudo");
        command.args(["--non-interactive", "env"]);
    }
    process::require(words[0], command.args(ENVIRONMENT).args(words)).map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn an_alias_is_listed_and_a_mask_is_not() {
        let etc = tempfile::tempdir().expect("a folder");
        let units = etc.path().join("systemd/system");
        std::fs::create_dir_all(&units).expect("a folder");
        let alias = units.join("redis.service");
        symlink("/lib/systemd/system/redis-server.service", &alias).expect("a link");
        symlink("/dev/null", units.join("masked.service")).expect("a link");
        assert_eq!(list_enabled_services(etc.path()), BTreeSet::from([alias]));
    }

    #[test]
    fn only_links_that_start_a_service_at_boot_are_listed() {
        let etc = tempfile::tempdir().expect("a folder");
        let enabled = ["rc2.d/S01redis-server", "systemd/system/sockets.target.wants/epmd.socket"];
        let others = ["rc2.d/K01nats", "rc2.d/README", "rc0.d/K01redis", "systemd/system/a.d/b"];
        for path in enabled.iter().chain(&others).map(|path| etc.path().join(path)) {
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
            std::fs::write(path, "").expect("written");
        }
        let expected = BTreeSet::from(enabled.map(|path| etc.path().join(path)));
        assert_eq!(list_enabled_services(etc.path()), expected);
    }
}
