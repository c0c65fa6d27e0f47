//! Chooses the tests that run, by the marks that stand beside them.
//!
//! A mark is the reason of an `#[ignore]`, so that plain `cargo test` skips the test and says why:
//! `"slow"`, `"needs: postgres, nats"`, or `"slow, needs: browser"`. A test that is ignored for
//! any other reason never runs. nextest does not read reasons, so the test programs are asked.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde_json::Value;

use super::needs::Need;
use super::parts::{Others, PARTS};
use super::steps::Plan;
use crate::workspace::{Workspace, read_output};

/// What a test says about itself. A test without `#[ignore]` has the default.
#[derive(Default, Debug, PartialEq)]
struct Mark {
    is_slow: bool,
    needs: BTreeSet<Need>,
}

impl Mark {
    /// Returns `None` for a reason that is no mark.
    fn parse(reason: &str) -> Result<Option<Self>> {
        if reason == "slow" {
            return Ok(Some(Self { is_slow: true, ..Self::default() }));
        }
        let rest = reason.strip_prefix("slow, ");
        let Some(names) = rest.unwrap_or(reason).strip_prefix("needs: ") else { return Ok(None) };
        let read = |name| {
            Need::from_str(name, false)
                .ok()
                .with_context(|| format!("{name:?} is not in xtask/src/test/needs.rs"))
        };
        let needs = names.split(", ").map(read).collect::<Result<_>>()?;
        Ok(Some(Self { is_slow: rest.is_some(), needs }))
    }

    fn is_run(&self, package: &str, plan: &Plan) -> bool {
        let is_owned = PARTS.iter().any(|part| part.owns(package));
        let is_chosen = plan.parts.iter().any(|part| match part.others {
            _ if is_owned => part.owns(package),
            Others::Nothing | Others::Build => false,
            Others::Binary(_, need) => self.needs.contains(&need),
            Others::Everything => true,
        });
        is_chosen && (plan.is_full || !self.is_slow) && self.needs.is_subset(&plan.available)
    }
}

/// Returns one filterset of nextest for each test program. Together they select the plan's tests.
pub(super) fn select_tests(workspace: &Workspace, plan: &Plan) -> Result<Vec<String>> {
    let mut list = workspace.cargo();
    list.args(["nextest", "list", "--list-type=binaries-only", "--message-format=json"]);
    let list: Value = serde_json::from_str(&read_output(list.args(&plan.packages))?)?;
    let mut filters = Vec::new();
    for (id, binary) in list["rust-binaries"].as_object().context("list the test programs")? {
        let package = id.split("::").next().unwrap_or_default();
        // The tests of a procedural macro start only with the compiler's libraries on the path.
        let report = match binary["binary-path"].as_str() {
            Some(program) if binary["kind"] != "proc-macro" => report_ignored(program)?,
            _ => String::new(),
        };
        let runs_unmarked = Mark::default().is_run(package, plan);
        let mut exceptions = Vec::new();
        for (name, reason) in list_reasons(&report) {
            let mark = Mark::parse(reason).with_context(|| format!("read the mark of {name}"))?;
            if mark.is_some_and(|mark| mark.is_run(package, plan)) != runs_unmarked {
                exceptions.push(name);
            }
        }
        let operator = if runs_unmarked { '-' } else { '&' };
        filters.push(format!("binary_id(={id}) {operator} test(/^({})$/)", exceptions.join("|")));
    }
    Ok(filters)
}

/// Returns what a test program prints for its ignored tests. None of them runs.
fn report_ignored(program: &str) -> Result<String> {
    let list = read_output(Command::new(program).args(["--list", "--ignored", "--format=terse"]))?;
    let names = Vec::from_iter(list.lines().filter_map(|line| line.strip_suffix(": test")));
    if names.is_empty() {
        return Ok(String::new());
    }
    let report =
        read_output(Command::new(program).args(["--color=never", "--exact"]).args(&names))?;
    // A test whose mark was missed would run, or be left out, against its wish.
    anyhow::ensure!(list_reasons(&report).count() == names.len(), "{program} printed:\n{report}");
    Ok(report)
}

fn list_reasons(report: &str) -> impl Iterator<Item = (&str, &str)> {
    report.lines().filter_map(|line| {
        let (name, reason) = line.strip_prefix("test ")?.split_once(" ... ignored")?;
        Some((name.trim_end_matches(" - should panic"), reason.trim_start_matches(", ")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_run(part: &str, is_full: bool, package: &str, reason: &str) -> bool {
        let plan = Plan {
            parts: PARTS.iter().filter(|one| one.name == part).collect(),
            available: [Need::Postgres, Need::Nats].into(),
            is_full,
            ..Plan::default()
        };
        let mark = if reason.is_empty() { Ok(Some(Mark::default())) } else { Mark::parse(reason) };
        mark.expect("a known need").is_some_and(|mark| mark.is_run(package, &plan))
    }

    #[test]
    fn a_part_runs_its_packages_and_the_binarys_tests_that_need_its_server() {
        assert!(is_run("postgres", false, "postrider-store-postgres", ""));
        assert!(is_run("postgres", false, "postrider-cli", "needs: postgres, nats"));
        assert!(!is_run("postgres", false, "postrider-cli", "needs: nats"));
        assert!(!is_run("postgres", false, "postrider-cli", ""));
        assert!(is_run("system", false, "postrider-cli", ""));
        assert!(!is_run("system", false, "postrider-store-postgres", ""));
    }

    #[test]
    fn a_test_is_skipped_if_it_is_slow_lacks_a_need_or_has_another_reason() {
        assert!(!is_run("system", false, "postrider-cli", "slow, needs: nats"));
        assert!(is_run("system", true, "postrider-cli", "slow, needs: nats"));
        assert!(is_run("system", true, "postrider-cli", "slow"));
        assert!(!is_run("system", true, "postrider-cli", "needs: nats, redis"));
        assert!(!is_run("system", true, "postrider-cli", "needs a release's binary"));
    }

    #[test]
    fn a_misspelled_need_is_an_error() {
        let error = Mark::parse("needs: postgress").expect_err("unknown");
        assert!(error.to_string().contains("postgress"));
    }

    #[test]
    fn reasons_are_read_from_the_test_programs_report() {
        let report = "running 2 tests\ntest a::b ... ignored, slow, needs: go\ntest c ... ignored\n\
            \ntest result: ok. 0 passed; 2 ignored\n";
        let expected = [("a::b", "slow, needs: go"), ("c", "")];
        assert_eq!(Vec::from_iter(list_reasons(report)), expected);
    }
}
