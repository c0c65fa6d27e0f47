//! Installs programs that are missing: from the system, PyPI, conda-forge or crates.io.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::system_packages;
use crate::process;
use crate::workspace::{Workspace, tools_folder};

/// The names of a program, and the Debian package that has it.
type Program = (&'static [&'static str], &'static str);

/// What builds the C libraries.
const COMPILERS: &[Program] =
    &[(&["g++", "c++"], "g++"), (&["make", "gmake"], "make"), (&["pkg-config"], "pkg-config")];

/// What tests call.
pub(super) const PROGRAMS: &[Program] =
    &[(&["curl"], "curl"), (&["jq"], "jq"), (&["openssl"], "openssl"), (&["ps"], "procps")];

pub(super) const BROWSER: &[Program] = &[
    (&["chromium", "chromium-browser", "google-chrome"], "chromium"),
    (&["chromedriver"], "chromium-driver"),
];

/// Installs what the build needs beside Rust.
pub(super) fn install_compilers() -> Result<()> {
    install_programs(COMPILERS)?;
    system_packages::install((!has_openssl_headers()).then_some("libssl-dev").as_slice())
}

/// Installs the system's packages of those programs that are missing.
pub(super) fn install_programs(programs: &[Program]) -> Result<()> {
    let is_missing = |names: &[&str]| !names.iter().any(|name| find_on_path(name).is_some());
    let missing = programs.iter().filter(|(names, _)| is_missing(names));
    system_packages::install(&Vec::from_iter(missing.map(|(_, package)| package)))
}

/// Whether what Kafka's client library is built against is there.
fn has_openssl_headers() -> bool {
    let probe = Command::new("pkg-config").args(["--exists", "openssl"]).status();
    probe.is_ok_and(|probe| probe.success())
}

/// Installs Python with its module for virtual environments.
pub(crate) fn install_python() -> Result<()> {
    let python = Command::new("python3").args(["-c", "import venv, ensurepip"]).output();
    let is_missing = !python.is_ok_and(|python| python.status.success());
    system_packages::install(is_missing.then_some("python3-venv").as_slice())
}

/// Makes a virtual environment with exactly these packages, unless its receipt lists them.
pub(super) fn install_python_packages(folder: &Path, packages: &str) -> Result<()> {
    let receipt = folder.join("installed.txt");
    if std::fs::read_to_string(&receipt).is_ok_and(|installed| installed == packages) {
        return Ok(());
    }
    install_python()?;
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

/// Whether `cargo NAME` can be run.
pub(super) fn has_cargo_command(workspace: &Workspace, name: &str) -> bool {
    let version = workspace.cargo().args([name, "--version"]).output();
    version.is_ok_and(|version| version.status.success())
}

pub(crate) fn install_nextest(workspace: &Workspace) -> Result<()> {
    install_cargo_command(workspace, "nextest", "0.9.132")
}

/// Installs `cargo NAME` if it is missing, in a version that compiles with our `rust-version`.
///
/// Takes conda-forge's build where there is one, because compiling takes minutes.
pub(crate) fn install_cargo_command(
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
    // A command may ask to optimise its dependencies even in a debug build, which is slow.
    install.args(["--config", r#"profile.dev.package."*".opt-level=0"#]);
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
