//! What the steps need beside a Rust toolchain, and how it is installed.
//!
//! What lives here: the browser, its driver, curl, what C libraries are built with and the servers
//! (Debian packages), the Python packages, and cargo's commands. What does not: starting anything,
//! and where servers are looked for, which `harness/servers/` knows.
//! Invariant: what is there is used as it is; what is missing is installed or named, with the
//! command that installs it.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use postrider_servers::{
    aws, kafka, mysql, nats, pgbouncer, postgres::Version, python, rabbitmq, redis,
};

use super::{connect, sdks};
use crate::process;
use crate::workspace::{Workspace, tools_folder};

/// The names of a program, and the Debian package that has it.
type Program = (&'static [&'static str], &'static str);

/// What builds the C libraries.
const COMPILERS: &[Program] =
    &[(&["g++", "c++"], "g++"), (&["make", "gmake"], "make"), (&["pkg-config"], "pkg-config")];

/// What tests call.
const PROGRAMS: &[Program] = &[
    (&["curl"], "curl"),
    (&["faketime"], "faketime"),
    (&["ip", "/usr/sbin/ip"], "iproute2"),
    (&["jq"], "jq"),
    (&["node"], "nodejs"),
    (&["npm"], "npm"),
    (&["openssl"], "openssl"),
    (&["ps"], "procps"),
];

/// What only the slow tests call.
const PROGRAMS_OF_SLOW_TESTS: &[Program] = &[
    (&["chromium", "chromium-browser", "google-chrome"], "chromium"),
    (&["chromedriver"], "chromium-driver"),
    (&["go"], "golang-go"),
    (&["prometheus"], "prometheus"),
];

/// The Python clients of the feed over HTTP.
const FEED_READERS: &str = include_str!("../../../crates/cli/tests/readers/requirements.txt");

/// Exists where Debian's PostgreSQL 15 has PostGIS.
const POSTGIS: &str = "/usr/share/postgresql/15/extension/postgis.control";

/// Seconds to wait for another package installation to end.
const APT_LOCK_SECONDS: &str = "DPkg::Lock::Timeout=300";

/// Installs what the build needs beside Rust.
pub(super) fn install_compilers() -> Result<()> {
    let mut missing = list_missing(COMPILERS);
    if !has_openssl_headers() {
        missing.push("libssl-dev");
    }
    install_debian_packages(&missing)
}

fn list_missing(programs: &[Program]) -> Vec<&'static str> {
    let is_missing = |names: &[&str]| !names.iter().any(|name| find_on_path(name).is_some());
    programs.iter().filter(|(names, _)| is_missing(names)).map(|(_, package)| *package).collect()
}

/// Installs the servers and clients that are missing, and returns what was done.
pub(crate) fn install_servers() -> Result<String> {
    let mut done = install_packages()?;
    if python::find_program().is_err() {
        install_python_packages(&python::folder(), python::REQUIREMENTS, &python::receipt())?;
        done.push("harness/servers/requirements.txt");
    }
    let readers = postrider_servers::cache_folder(sdks::FEED_READERS_FOLDER).join("python");
    let receipt = readers.join("installed.txt");
    if std::fs::read_to_string(&receipt).unwrap_or_default() != FEED_READERS {
        install_python_packages(&readers, FEED_READERS, &receipt)?;
        done.push("zeroeventhub");
    }
    done.extend(sdks::install()?);
    done.extend(install_mysql()?.then_some("mysql-server"));
    if !kafka::is_stand_in() && !kafka::is_installed() {
        kafka::install().context("install Apache Kafka, which needs Java 17 or later")?;
        done.push("harness/servers/kafka-pom.xml");
    }
    if !kafka::is_stand_in() && !aws::is_elasticmq_installed() {
        aws::install_elasticmq().context("install ElasticMQ")?;
        done.push("harness/servers/elasticmq-pom.xml");
    }
    Ok(if done.is_empty() {
        "everything is there".to_owned()
    } else {
        format!("installed {}", done.join(" "))
    })
}

/// Installs each missing version of MySQL, which Debian lacks. Returns whether there was one.
fn install_mysql() -> Result<bool> {
    let is_wanted = |version: &mysql::Version| !version.is_installed() && !mysql::is_stand_in();
    let missing = Vec::from_iter(mysql::Version::ALL.into_iter().filter(is_wanted));
    for version in &missing {
        let Some((release, folder)) = version.conda_release() else { continue };
        let packages = ["server", "client"].map(|part| format!("mysql-{part}={release}"));
        install_conda_packages(&folder, &packages);
        ensure!(version.is_installed(), "MySQL {release} could not be installed with micromamba");
    }
    Ok(!missing.is_empty())
}

/// Installs what the slow tests need beside the servers.
pub(super) fn install_for_slow_tests() -> Result<()> {
    let needs_debezium = !kafka::is_stand_in() && !connect::is_installed();
    let mut missing = list_missing(PROGRAMS_OF_SLOW_TESTS);
    missing.extend((needs_debezium && find_on_path("mvn").is_none()).then_some("maven"));
    install_debian_packages(&missing)?;
    if !aws::is_moto_installed() {
        let (folder, receipt) = aws::locate_moto();
        install_python_packages(&folder, aws::MOTO_REQUIREMENTS, &receipt)?;
    }
    if needs_debezium {
        connect::install().context("install Debezium, which needs Java 17 or later")?;
    }
    Ok(())
}

/// Installs the Debian packages that are missing, and returns their names.
fn install_packages() -> Result<Vec<&'static str>> {
    let mut missing = list_missing(PROGRAMS);
    if Version::V15.find_programs().is_err() {
        missing.push("postgresql-15");
    }
    if find_on_path("apt-get").is_some() && !Path::new(POSTGIS).exists() {
        missing.push("postgresql-15-postgis-3");
        missing.push("postgresql-15-postgis-3-scripts");
    }
    if !mysql::Version::MariaDb.is_installed() {
        // Unlike `mariadb-server`, these start no service.
        missing.extend(["mariadb-server-core", "mariadb-client"]);
    }
    if pgbouncer::find_program().is_err() {
        missing.push("pgbouncer");
    }
    if nats::Version::Old.find_program().is_err() {
        missing.push("nats-server");
    }
    if rabbitmq::find_program().is_err() {
        missing.push("rabbitmq-server");
    }
    if redis::find_program().is_err() {
        missing.push("redis-server");
    }
    // Where Java can't be installed, a stand-in takes Kafka's place.
    if kafka::is_stand_in() && find_on_path("apt-get").is_some() {
        missing.push("default-jre-headless");
    }
    let gets_java = !kafka::is_stand_in() || find_on_path("apt-get").is_some();
    let has_jars = kafka::is_installed() && aws::is_elasticmq_installed();
    if gets_java && !has_jars && find_on_path("mvn").is_none() {
        missing.push("maven");
    }
    if python::find_program().is_err() && !has_virtual_environments() {
        missing.push("python3-venv");
    }
    install_debian_packages(&missing)?;
    Ok(missing)
}

/// Installs PostgreSQL 15 if it is missing.
pub(crate) fn install_postgres() -> Result<()> {
    install_debian_packages(
        Version::V15.find_programs().is_err().then_some("postgresql-15").as_slice(),
    )
}

/// Installs these packages with apt-get.
pub(crate) fn install_debian_packages(missing: &[&str]) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }
    let by_hand = format!("install by hand: sudo apt-get install {}", missing.join(" "));
    if find_on_path("apt-get").is_none() {
        bail!("no apt-get here; {by_hand}");
    }
    run_apt(&["update"], &by_hand)?;
    let mut arguments = vec!["install", "--yes", "--no-install-recommends"];
    arguments.extend(missing);
    run_apt(&arguments, &by_hand)
}

/// Whether what Kafka's client library is built against is there.
fn has_openssl_headers() -> bool {
    let probe = Command::new("pkg-config").args(["--exists", "openssl"]).status();
    probe.is_ok_and(|probe| probe.success())
}

pub(crate) fn has_virtual_environments() -> bool {
    let python = Command::new("python3").args(["-c", "import venv, ensurepip"]).output();
    python.is_ok_and(|python| python.status.success())
}

/// Makes a virtual environment with exactly these packages, then writes their list to `receipt`.
pub(super) fn install_python_packages(folder: &Path, packages: &str, receipt: &Path) -> Result<()> {
    let mut make = Command::new("python3");
    process::require("python3 -m venv", make.args(["-m", "venv", "--clear"]).arg(folder))?;
    let list = folder.join("requirements.txt");
    std::fs::write(&list, packages).context("write the list of Python packages")?;
    let mut pip = Command::new(folder.join("bin/pip"));
    pip.args(["install", "--disable-pip-version-check", "--no-deps", "--only-binary", ":all:"]);
    process::require("pip install", pip.arg("--requirement").arg(&list))?;
    std::fs::rename(list, receipt).context("record the installed Python packages")
}

/// Installs packages of conda-forge, if micromamba is there. A failure is only printed.
pub(super) fn install_conda_packages(folder: &Path, packages: &[impl AsRef<OsStr>]) {
    if find_on_path("micromamba").is_none() {
        return;
    }
    let mut fetch = Command::new("micromamba");
    fetch.args(["create", "--yes", "--override-channels", "--channel", "conda-forge"]);
    fetch.arg("--prefix").arg(folder).args(packages);
    if let Err(error) = process::require("micromamba create", &mut fetch) {
        eprintln!("{error:#}");
    }
}

fn run_apt(arguments: &[&str], by_hand: &str) -> Result<()> {
    let mut command = if is_root() {
        Command::new("apt-get")
    } else {
        let mut sudo = Command::new("sudo");
        // Never ask: without a terminal nobody could answer.
        sudo.args(["--non-interactive", "DEBIAN_FRONTEND=noninteractive", "apt-get"]);
        sudo
    };
    command.env("DEBIAN_FRONTEND", "noninteractive").args(["-o", APT_LOCK_SECONDS]);
    let finished = process::run("apt-get", command.args(arguments));
    match finished {
        Ok(finished) if finished.status.success() => Ok(()),
        Ok(finished) => bail!("{}\napt-get {} failed; {by_hand}", finished.output, arguments[0]),
        Err(error) => Err(error.context(by_hand.to_owned())),
    }
}

fn is_root() -> bool {
    let id = Command::new("id").arg("-u").output();
    id.is_ok_and(|id| id.stdout.trim_ascii() == b"0")
}

/// Whether `cargo NAME` can be run.
pub(super) fn has_cargo_command(workspace: &Workspace, name: &str) -> bool {
    let version = workspace.cargo().args([name, "--version"]).output();
    version.is_ok_and(|version| version.status.success())
}

/// Installs `cargo NAME` if it is missing, in a version that compiles with our `rust-version`.
///
/// Takes conda-forge's build where there is one, because compiling takes minutes.
pub(super) fn install_cargo_command(
    workspace: &Workspace,
    name: &str,
    version: &str,
) -> Result<()> {
    let package = format!("cargo-{name}");
    if !has_cargo_command(workspace, name) {
        let folder = tools_folder().join(&package);
        install_conda_packages(&folder, &[format!("{package}={version}")]);
        let programs = tools_folder().join("bin");
        std::fs::create_dir_all(&programs).context("make a folder for cargo's commands")?;
        if folder.join("bin").join(&package).is_file() {
            let link = programs.join(&package);
            std::os::unix::fs::symlink(folder.join("bin").join(&package), link)
                .with_context(|| format!("link {package}"))?;
        }
    }
    if !has_cargo_command(workspace, name) {
        compile_cargo_command(workspace, &package, version)?;
    }
    Ok(())
}

/// Compiles a command of cargo, without optimisation.
pub(super) fn compile_cargo_command(
    workspace: &Workspace,
    package: &str,
    version: &str,
) -> Result<()> {
    let mut install = workspace.cargo();
    // Its build is not this workspace's: cargo picks a temporary folder and removes it.
    install.env_remove("CARGO_TARGET_DIR").env("CARGO_PROFILE_DEV_DEBUG", "false");
    install.args(["install", "--locked", "--debug", package, "--version", version]);
    process::require(&format!("cargo install {package}"), install.arg("--root").arg(tools_folder()))
        .map(drop)
}

/// Where a program is, if it is on the search path.
pub(super) fn find_on_path(name: impl AsRef<Path>) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|folder| folder.join(&name)).find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_found_on_the_path_and_a_missing_one_is_not() {
        assert!(find_on_path("sh").is_some());
        assert!(find_on_path("no-such-program-anywhere").is_none());
    }
}
