//! Runs nextest, and reads each test's result and time from its JUnit file.

use std::process::Command;

use anyhow::{Context, Result};

use super::outcome::Outcome;
use super::steps::Plan;
use super::tally::Tally;
use crate::process;
use crate::workspace::Workspace;

/// Where `.config/nextest.toml` puts the file. It does not move with cargo's target folder.
const FILE: &str = "target/nextest/loss/junit.xml";
const SLOWEST: usize = 20;

/// A test that has run.
pub(super) struct Case {
    name: String,
    seconds: f64,
    has_failed: bool,
}

/// Runs a command of nextest, whose exit status decides. It adds the tests to the plan's list.
pub(super) fn run(workspace: &Workspace, plan: &Plan, command: &mut Command) -> Result<Outcome> {
    let file = workspace.root.join(FILE);
    if file.exists() {
        std::fs::remove_file(&file).context("remove the last run's JUnit file")?;
    }
    // The profile narrows nothing by itself here. It only lets a filter name its tests.
    let finished =
        process::run("nextest", command.args(["--profile=loss", "--ignore-default-filter"]))?;
    // A failed build leaves no file.
    let Ok(text) = std::fs::read_to_string(&file) else {
        let output = format!("{}nextest did not write {FILE}\n", finished.output);
        return Ok(Outcome::Failed(Tally::default(), output));
    };
    let cases = parse(&text).with_context(|| format!("read {FILE}"))?;
    let tally = count(&cases);
    plan.cases.borrow_mut().extend(cases);
    Ok(if finished.status.success() {
        Outcome::Passed(tally)
    } else {
        Outcome::Failed(tally, finished.output)
    })
}

fn parse(text: &str) -> Result<Vec<Case>> {
    let has_child = |node: roxmltree::Node<'_, '_>, name: &str| {
        node.children().any(|child| child.has_tag_name(name))
    };
    let mut cases = Vec::new();
    for node in roxmltree::Document::parse(text)?.descendants() {
        let read = |name| node.attribute(name).with_context(|| format!("find a test's {name}"));
        let is_test =
            node.has_tag_name("testcase") && !read("classname")?.starts_with("@setup-script");
        if is_test && !has_child(node, "skipped") {
            cases.push(Case {
                name: format!("{} {}", read("classname")?, read("name")?),
                seconds: read("time")?.parse()?,
                has_failed: has_child(node, "failure") || has_child(node, "error"),
            });
        }
    }
    Ok(cases)
}

fn count(cases: &[Case]) -> Tally {
    let failed = cases.iter().filter(|case| case.has_failed).count() as u64;
    Tally { passed: cases.len() as u64 - failed, failed, skipped: 0 }
}

/// Returns a line for each of the slowest tests, the slowest first.
pub(super) fn format_slowest(mut cases: Vec<Case>) -> String {
    cases.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    let format = |case: &Case| format!("{:>7.1} s  {}\n", case.seconds, case.name);
    cases.iter().take(SLOWEST).map(format).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tests_that_ran_are_counted_and_the_slowest_comes_first() {
        let cases = parse(
            r#"<testsuites><testsuite>
            <testcase classname="@setup-script:environment" name="environment" time="9"/>
            <testcase classname="a" name="passes" time="0.5"/>
            <testcase classname="a" name="is_ignored"><skipped/></testcase>
            <testcase classname="a" name="fails" time="12"><failure/></testcase>
            <testcase classname="b" name="cannot_start" time="2"><error/></testcase>
            </testsuite></testsuites>"#,
        );
        let cases = cases.expect("valid");
        assert_eq!(count(&cases), Tally { passed: 1, failed: 2, skipped: 0 });
        let expected = "   12.0 s  a fails\n    2.0 s  b cannot_start\n    0.5 s  a passes\n";
        assert_eq!(format_slowest(cases), expected);
    }
}
