//! The step `platforms`: the Rust code compiles for Windows and macOS without a warning.
//!
//! It is only a check, so it links nothing and runs nothing. The C libraries are not built, because
//! they need each system's SDK.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::outcome::Outcome;
use super::tally::Tally;
use super::{clippy, tools};
use crate::process;
use crate::workspace::Workspace;

/// The newest Rust for which conda-forge has the standard libraries of both targets. It is older
/// than our `rust-version`, which the check therefore ignores.
const RUST: &str = "1.96.0";
const TARGETS: [&str; 2] = ["x86_64-pc-windows-msvc", "aarch64-apple-darwin"];

/// What `cargo test` compiles, and then the libraries and the binary with more features. Kafka is
/// left out, because its build script runs the C library's own `configure`.
const SELECTIONS: [&[&str]; 2] = [
    &["--all-targets"],
    &[
        "--package=postrider",
        "--package=postrider-app",
        "--package=postrider-cli",
        "--features=cosmos,entra,mysql,sqlserver,feed-client,serve,console,doctor",
    ],
];

/// Stands in for the C compiler and the archiver. It creates each output as an empty file.
const NO_COMPILER: &str = r#"#!/bin/sh
for word; do
    case $word in
    -Fo*) : >"${word#-Fo}" ;;
    -out:*) : >"${word#-out:}" ;;
    *.o | *.a) : >>"$word" ;;
    esac
done
"#;

fn find_sysroot() -> PathBuf {
    postrider_servers::cache_folder("platforms").join(RUST)
}

/// Installs a compiler for the targets, and downloads the crates that only they use.
pub(super) fn install(workspace: &Workspace) -> Result<()> {
    let sysroot = find_sysroot();
    let is_installed = || TARGETS.iter().all(|one| sysroot.join("lib/rustlib").join(one).is_dir());
    if !is_installed() {
        let mut packages = vec![format!("rust={RUST}")];
        packages.extend(TARGETS.map(|target| format!("rust-std-{target}={RUST}")));
        tools::install_conda_packages(&sysroot, &packages);
    }
    ensure!(is_installed(), "cannot install Rust {RUST} from conda-forge; that needs micromamba");
    let compiler = sysroot.join("no-compiler");
    fs::write(&compiler, NO_COMPILER)
        .and_then(|()| fs::set_permissions(&compiler, PermissionsExt::from_mode(0o755)))
        .context("write the stand-in for the C compiler")?;
    process::require("cargo fetch", workspace.cargo().args(["fetch", "--locked"])).map(drop)
}

/// Checks each selection for both targets.
pub(super) fn run(workspace: &Workspace) -> Result<Outcome> {
    let sysroot = find_sysroot();
    // A folder of its own keeps the empty C libraries out of real builds.
    let folder = workspace.find_target()?.join("platforms");
    for selection in SELECTIONS {
        let mut check = workspace.cargo();
        check.args(["check", "--frozen", "--keep-going", "--target-dir"]).arg(&folder);
        check.arg("--ignore-rust-version");
        check.args(TARGETS.map(|target| format!("--target={target}"))).args(selection);
        check.env("RUSTC", sysroot.join("bin/rustc")).env_remove(clippy::WRAPPER);
        check.envs(["TARGET_CC", "TARGET_AR"].map(|name| (name, sysroot.join("no-compiler"))));
        let output = process::require("platforms", &mut check)?;
        if clippy::has_warnings(&output) {
            return Ok(Outcome::Failed(Tally::default(), output));
        }
    }
    Ok(Outcome::Passed(Tally::default()))
}
