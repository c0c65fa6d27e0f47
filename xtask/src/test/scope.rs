//! How much of its steps a run covers: `--quick`, `--loss` and `--changed`.
//!
//! Invariant: whatever is left out is named in the output.

use anyhow::{Context, Result};

use super::change::Change;
use super::outcome::Outcome;
use super::passes::Passes;
use super::steps::{Plan, Step};
use crate::workspace::Workspace;

/// Selects the tests of loss and order, which nextest's profile `loss` names.
pub(super) const LOSS: &str = "default()";
const LOSS_STEPS: [&str; 5] = ["network", "build", "test", "faults", "sim"];
const QUICK_STEPS: [&str; 5] = ["fmt", "clippy", "tidy", "build", "test"];

pub(super) enum Scope {
    All,
    /// What this change can affect.
    Quick(Change),
    /// The tests of loss and order.
    Loss,
    /// Those, and what has not passed with the same inputs before.
    Changed,
}

impl Scope {
    /// Returns whether the run has this step, or `None` if the step's tier decides that.
    pub(super) fn has_step(&self, name: &str) -> Option<bool> {
        match self {
            Self::Quick(change) if name == "clients" => Some(change.has_client()),
            Self::Quick(_) => Some(QUICK_STEPS.contains(&name)),
            Self::Loss => Some(LOSS_STEPS.contains(&name)),
            Self::All | Self::Changed => None,
        }
    }

    /// Returns nextest's filter for the step `test`, or `None` for all tests.
    pub(super) fn to_filter(
        &self,
        workspace: &Workspace,
        passes: Option<&Passes>,
    ) -> Result<Option<String>> {
        match (self, passes) {
            (Self::Quick(change), _) => change.to_filter(workspace),
            (Self::Loss, _) => Ok(Some(LOSS.to_owned())),
            (Self::Changed, Some(passes)) => {
                let affected = passes.find_change("test").to_filter(workspace)?;
                Ok(affected.map(|affected| format!("{LOSS} | {affected}")))
            }
            (Self::All | Self::Changed, _) => Ok(None),
        }
    }

    /// Returns nextest's flags for when to stop. `--quick` stops at the first failure, which it
    /// looks for in the changed crates' own tests first.
    pub(super) fn choose_flags(&self, workspace: &Workspace) -> Result<Vec<String>> {
        let Self::Quick(change) = self else { return Ok(vec!["--no-fail-fast".to_owned()]) };
        let filter = change.select_own(&workspace.list_packages()?);
        let settings =
            format!("[[profile.default.overrides]]\nfilter = '{filter}'\npriority = 100\n");
        let file = workspace.find_target()?.join("nextest-quick.toml");
        std::fs::write(&file, settings).context("write the order of the tests")?;
        Ok(vec!["--fail-fast".to_owned(), format!("--tool-config-file=xtask:{}", file.display())])
    }
}

/// Runs a step, unless it has passed with the same inputs and may be skipped for that.
pub(super) fn run_if_changed(
    workspace: &Workspace,
    plan: &Plan,
    step: &Step,
    passes: &Passes,
) -> Result<Outcome> {
    if step.ignored.is_some_and(|ignored| !passes.find_change(step.name).affects(ignored)) {
        return Ok(Outcome::NotRun("its inputs have not changed since it passed".to_owned()));
    }
    let outcome = (step.run)(workspace, plan)?;
    if matches!(outcome, Outcome::Passed(_)) {
        passes.record(step.name)?;
    }
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use super::super::steps::STEPS;
    use super::*;

    #[test]
    fn no_step_of_loss_and_order_may_be_skipped() {
        for name in LOSS_STEPS {
            let step = STEPS.iter().find(|step| step.name == name).expect(name);
            assert!(step.ignored.is_none(), "{name}");
        }
    }
}
