//! `cargo semver-checks` for each library, against the last release.
//!
//! It gets rustdoc's JSON ready-made, because it would otherwise build each crate's dependencies.

use anyhow::Result;

use super::outcome::Outcome;
use super::tally::Tally;
use super::{last_release, tools};
use crate::workspace::Workspace;
use crate::{api, process};

const VERSION: &str = "0.51.0";

/// Compiles the tool if it is missing. No registry has a build of it.
pub(super) fn install(workspace: &Workspace) -> Result<()> {
    if tools::has_cargo_command(workspace, "semver-checks") {
        return Ok(());
    }
    tools::compile_cargo_command(workspace, "cargo-semver-checks", VERSION)
}

/// Counts each library of the release as one test.
pub(super) fn check(workspace: &Workspace) -> Result<Outcome> {
    if let Some(reason) = api::explain_wrong_toolchain(workspace)? {
        return Ok(Outcome::NotRun(reason));
    }
    let newest = last_release::list(workspace, 1)?.remove(0);
    let release = last_release::prepare(workspace, &newest.commit)?;
    let libraries = api::list_libraries(&release)?;
    let baseline = api::document(&release, &libraries)?;
    let current = api::document(workspace, &libraries)?;
    let mut tally = Tally::default();
    let mut output = String::new();
    for name in libraries {
        let file = format!("{}.json", name.replace('-', "_"));
        let mut command = workspace.cargo();
        // Whatever the version numbers say, no release may break a program.
        command.args(["semver-checks", "--release-type", "minor"]);
        command.arg("--baseline-rustdoc").arg(baseline.join(&file));
        let checked =
            process::run(&name, command.arg("--current-rustdoc").arg(current.join(file)))?;
        if checked.status.success() {
            tally.passed += 1;
        } else {
            tally.failed += 1;
            output.push_str(&checked.output);
        }
    }
    Ok(if tally.failed == 0 { Outcome::Passed(tally) } else { Outcome::Failed(tally, output) })
}
