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
        if checked.status.success() || has_only_hidden_items(&checked.output) {
            tally.passed += 1;
        } else {
            tally.failed += 1;
            output.push_str(&checked.output);
        }
    }
    Ok(if tally.failed == 0 { Outcome::Passed(tally) } else { Outcome::Failed(tally, output) })
}

/// Returns whether all failures are about items that rustdoc no longer shows. The tool takes that
/// for a removal, but our promise covers hidden items, and the step `api` checks that they stay.
fn has_only_hidden_items(output: &str) -> bool {
    let lints = output.lines().filter_map(|line| line.strip_prefix("--- failure "));
    let mut lints = lints.filter_map(|rest| rest.split(':').next()).peekable();
    lints.peek().is_some() && lints.all(|lint| lint.ends_with("_now_doc_hidden"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hiding_of_items_is_excused() {
        let hidden = "--- failure struct_now_doc_hidden: pub struct is now #[doc(hidden)] ---\n";
        let missing = "--- failure struct_missing: pub struct removed or renamed ---\n";
        assert!(has_only_hidden_items(hidden));
        assert!(!has_only_hidden_items(&format!("{hidden}{missing}")));
        assert!(!has_only_hidden_items("error: cannot read the baseline"));
    }
}
