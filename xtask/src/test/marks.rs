//! Chooses the tests that run, by the marks that stand beside them.
//!
//! A mark is the reason of an `#[ignore]`, so that plain `cargo test` skips the test and says why:
//! `"slow"`, `"needs: postgres, nats"`, or `"slow, needs: browser"`. In place of `slow`, `matrix`
//! marks the repetition of a test on another version of its server. A test that is ignored for any
//! other reason never runs. nextest does not read reasons, so the test programs are asked.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde_json::Value;

use super::needs::Need;
use super::parts::{Others, PARTS};
use super::skips::ONLY_IN_FULL;
use super::steps::Plan;
use crate::workspace::{Workspace, read_output};

/// What a test says about itself. A test without `#[ignore]` has the default.
#[derive(Default, Debug, PartialEq)]
struct Mark {
    is_slow: bool,
    /// Only `--full` includes such a test, and no other run counts it as skipped.
    is_in_matrix: bool,
    needs: BTreeSet<Need>,
}

impl Mark {
    /// Returns `None` for a reason that is no mark.
    fn parse(reason: &str) -> Result<Option<Self>> {
        let (first, rest) = reason.split_once(", ").unwrap_or((reason, ""));
        let mark =
            Self { is_slow: first == "slow", is_in_matrix: first == "matrix", needs: [].into() };
        let has_tier = mark != Self::default();
        if has_tier && rest.is_empty() {
            return Ok(Some(mark));
        }
        let rest = if has_tier { rest } else { reason };
        let Some(names) = rest.strip_prefix("needs: ") else { return Ok(None) };
        let read = |name| {
            Need::from_str(name, false)
                .ok()
                .with_context(|| format!("{name:?} is not in xtask/src/test/needs.rs"))
        };
        let needs = names.split(", ").map(read).collect::<Result<_>>()?;
        Ok(Some(Self { needs, ..mark }))
    }

    fn is_run(&self, package: &str, plan: &Plan) -> bool {
        self.is_included(package, plan) && self.explain_skip(plan).is_none()
    }

    fn explain_skip(&self, plan: &Plan) -> Option<String> {
        if self.is_slow && !plan.is_full {
            return Some(ONLY_IN_FULL.to_owned());
        }
        let missing = self.needs.difference(&plan.available).next()?;
        Some(format!("it needs {}", missing.name()))
    }

    /// Returns whether the plan's parts and tier have the test, so that it is run or skipped.
    fn is_included(&self, package: &str, plan: &Plan) -> bool {
        let is_owned = PARTS.iter().any(|part| part.owns(package));
        let is_chosen = plan.parts.iter().any(|part| match part.others {
            _ if is_owned => part.owns(package),
            Others::Nothing | Others::Build => false,
            Others::Binary(_, need) => self.needs.contains(&need),
            Others::Everything => true,
        });
        is_chosen && (plan.is_full || !self.is_in_matrix)
    }
}

/// Returns one filterset of nextest for each test program. Together they select the plan's tests.
/// It adds the skipped tests to the plan's count.
pub(super) fn select_tests(workspace: &Workspace, plan: &Plan) -> Result<Vec<String>> {
    let mut list = workspace.cargo();
    list.args(["nextest", "list", "--list-type=binaries-only", "--message-format=json"]);
    let list: Value = serde_json::from_str(&read_output(list.args(&plan.packages))?)?;
    let plain = if plan.is_after_plain { list_plain_tests(workspace)? } else { Value::Null };
    let mut filters = Vec::new();
    for (id, binary) in list["rust-binaries"].as_object().context("list the test programs")? {
        let package = id.split("::").next().unwrap_or_default();
        // The tests of a procedural macro start only with the compiler's libraries on the path.
        let report = match binary["binary-path"].as_str() {
            Some(program) if binary["kind"] != "proc-macro" => report_ignored(program)?,
            _ => String::new(),
        };
        let runs_unmarked = Mark::default().is_run(package, plan);
        let done = plain["rust-suites"][id]["testcases"].as_object().into_iter().flatten();
        let done = done.filter(|(_, case)| runs_unmarked && case["ignored"] == false);
        let mut exceptions = Vec::from_iter(done.map(|(name, _)| name.as_str()));
        for (name, reason) in list_reasons(&report) {
            let mark = Mark::parse(reason).with_context(|| format!("read the mark of {name}"))?;
            let skip = match &mark {
                Some(mark) if mark.is_included(package, plan) => mark.explain_skip(plan),
                None if runs_unmarked => Some(reason.to_owned()),
                Some(_) | None => None,
            };
            skip.inspect(|reason| plan.skips.borrow_mut().add(reason, 1));
            if mark.is_some_and(|mark| mark.is_run(package, plan)) != runs_unmarked {
                exceptions.push(name);
            }
        }
        let operator = if runs_unmarked { '-' } else { '&' };
        filters.push(format!("binary_id(={id}) {operator} test(/^({})$/)", exceptions.join("|")));
    }
    Ok(filters)
}

/// Returns nextest's list of what a plain `cargo test` has built, except for the binary's tests.
/// Those behave differently with all features, so they run again.
fn list_plain_tests(workspace: &Workspace) -> Result<Value> {
    let mut list = workspace.cargo();
    list.env_remove(super::clippy::WRAPPER).args(["nextest", "list", "--locked"]);
    list.args(["--message-format=json", "--filterset=not package(postrider-cli)"]);
    Ok(serde_json::from_str(&read_output(&mut list)?)?)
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
    fn a_cell_of_the_matrix_belongs_to_the_full_run_only() {
        let plan = Plan { parts: PARTS.iter().collect(), ..Plan::default() };
        for (reason, is_included) in
            [("matrix", false), ("matrix, needs: nats", false), ("slow", true)]
        {
            let mark = Mark::parse(reason).expect("known").expect("a mark");
            assert_eq!(mark.is_included("postrider-cli", &plan), is_included);
            assert!(is_run("system", true, "postrider-cli", reason));
        }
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
