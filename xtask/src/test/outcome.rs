//! How a step of `cargo xtask test` ends.
//!
//! Invariant: the exit status decides, and a failure keeps the output that shows it.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use super::tally::Tally;
use crate::process;
use crate::workspace::{WHOLE_WORKSPACE, Workspace};

/// How a step ended.
pub(super) enum Outcome {
    /// All was well.
    Passed(Tally),
    /// Something was not: the output that shows it.
    Failed(Tally, String),
    /// It could not be run here, and why.
    NotRun(String),
}

/// Builds the binaries together with the tests, and returns their folder.
///
/// Steps that run a binary take it from here: a build with another profile or other features would
/// take longer than all tests.
pub(super) fn build_test_binaries(workspace: &Workspace) -> Result<PathBuf> {
    build_packages(workspace, &WHOLE_WORKSPACE)
}

/// Does the same for the packages that these flags of cargo select.
pub(super) fn build_packages(
    workspace: &Workspace,
    flags: &[impl AsRef<OsStr>],
) -> Result<PathBuf> {
    let mut build = workspace.cargo();
    // This also builds each program that has integration tests. The others, such as the benchmarks,
    // are compiled only once, with their unit tests.
    build.args(["build", "--tests"]).args(flags);
    process::require("build", &mut build)?;
    Ok(workspace.find_target()?.join("debug"))
}

/// Runs a command; its exit status decides, and the tests that it counted are counted.
pub(super) fn run_and_tally(name: &str, command: &mut Command) -> Result<Outcome> {
    process::run(name, command).map(judge)
}

/// Does the same for a command that has ended.
pub(super) fn judge(finished: process::ProcessOutput) -> Outcome {
    let tally = Tally::from_output(&finished.output);
    if finished.status.success() {
        return Outcome::Passed(tally);
    }
    let output = if tally.passed + tally.failed > 0 {
        without_passed(&finished.output)
    } else {
        finished.output
    };
    Outcome::Failed(tally, output)
}

/// The output of a test run without a line for each test that passed.
fn without_passed(output: &str) -> String {
    let kept = output.lines().filter(|line| {
        let line = line.trim();
        !(line.starts_with("test ") && line.ends_with("... ok"))
    });
    kept.map(|line| format!("{line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_status_decides_and_the_output_is_kept() {
        let run = |script: &str| run_and_tally("sample", Command::new("sh").args(["-c", script]));
        let passed = run("echo 'test result: ok. 2 passed; 0 failed;'").expect("sh runs");
        assert!(matches!(passed, Outcome::Passed(Tally { passed: 2, failed: 0, skipped: 0 })));
        let failed = run("echo 'test result: ok. 2 passed; 0 failed;'; exit 1").expect("sh runs");
        assert!(matches!(failed, Outcome::Failed(Tally { passed: 2, .. }, _)));
        let silent = run("echo why >&2; exit 1").expect("sh runs");
        assert!(matches!(silent, Outcome::Failed(_, output) if output.contains("why")));
    }

    #[test]
    fn a_failed_run_shows_its_failures_only() {
        let output = "test w ... FAILED\ntest x ... ok\npanicked\n";
        assert_eq!(without_passed(output), "test w ... FAILED\npanicked\n");
    }
}
