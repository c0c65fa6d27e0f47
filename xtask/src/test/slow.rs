//! Finds the tests that stay ignored when the slow ones run.
//!
//! A slow test is marked `#[ignore = "slow"]`. nextest can run all ignored tests or none, and does
//! not read the reason, so the test programs are asked for it.

use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::workspace::{Workspace, read_output};

const REASON: &str = "slow";

/// Returns a filterset of the tests that are ignored for any other reason.
pub(super) fn find_other_ignored(workspace: &Workspace, selection: &[String]) -> Result<String> {
    let mut list = workspace.cargo();
    list.args(["nextest", "list", "--list-type=binaries-only", "--message-format=json"]);
    let list: Value = serde_json::from_str(&read_output(list.args(selection))?)?;
    let mut filter = String::from("none()");
    for (id, binary) in list["rust-binaries"].as_object().context("list the test programs")? {
        // The tests of a procedural macro start only with the compiler's libraries on the path.
        if binary["kind"] == "proc-macro" {
            continue;
        }
        let program = binary["binary-path"].as_str().context("find a test program")?;
        let report = report_ignored(program)?;
        let names = list_other_ignored(&report);
        if !names.is_empty() {
            filter += &format!(" | binary_id(={id}) & test(/^({})$/)", names.join("|"));
        }
    }
    Ok(filter)
}

/// Returns what a test program prints for its ignored tests. None of them runs.
fn report_ignored(program: &str) -> Result<String> {
    let list = read_output(Command::new(program).args(["--list", "--ignored", "--format=terse"]))?;
    let names = Vec::from_iter(list.lines().filter_map(|line| line.strip_suffix(": test")));
    if names.is_empty() {
        return Ok(String::new());
    }
    read_output(Command::new(program).args(["--color=never", "--exact"]).args(names))
}

fn list_other_ignored(report: &str) -> Vec<&str> {
    let ignored = report.lines().filter_map(|line| {
        let (name, reason) = line.strip_prefix("test ")?.split_once(" ... ignored")?;
        (reason.strip_prefix(", ") != Some(REASON)).then_some(name)
    });
    ignored.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reason_slow_makes_a_test_slow() {
        let report = "running 3 tests\ntest a::b ... ignored, slow\ntest c ... ignored\n\
            test d ... ignored, slow servers only\n\ntest result: ok. 0 passed; 3 ignored\n";
        assert_eq!(list_other_ignored(report), ["c", "d"]);
    }
}
