//! `cargo xtask test --quick`: the checks for the change at hand.
//!
//! Invariant: everything that is left out is named in the report.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use crate::workspace::{Workspace, read_output};

/// The steps that a quick run takes.
pub(super) const STEPS: [&str; 5] = ["fmt", "clippy", "tidy", "build", "test"];

/// The packages with a changed file.
pub(super) struct Change(BTreeSet<String>);

impl Change {
    /// Compares the work tree, new files included, with a revision.
    pub(super) fn find(workspace: &Workspace, since: &str) -> Result<Self> {
        let git = |arguments: &[&str]| read_output(workspace.command("git").args(arguments));
        let paths = git(&["diff", "--name-only", "--no-renames", "--end-of-options", since, "--"])?
            + &git(&["ls-files", "--others", "--exclude-standard"])?;
        Ok(Self::from_paths(&paths, workspace.list_packages()?))
    }

    fn from_paths(paths: &str, mut packages: BTreeMap<String, String>) -> Self {
        packages.retain(|folder, _| paths.lines().any(|at| at.starts_with(&format!("{folder}/"))));
        Self(packages.into_values().collect())
    }

    /// Returns nextest's filter for all unit tests and every test of the changed packages.
    pub(super) fn to_filter(&self) -> String {
        let packages: String = self.0.iter().map(|name| format!(" | package(={name})")).collect();
        format!("not kind(test){packages}")
    }

    /// Says which tests the filter leaves out.
    pub(super) fn describe_omissions(&self) -> String {
        if self.0.is_empty() {
            return "all integration tests, because no crate has changed (see --since)".to_owned();
        }
        let names = Vec::from_iter(self.0.iter().map(String::as_str)).join(", ");
        format!("the integration tests of all crates except {names}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_package_of_a_changed_file_runs_its_integration_tests() {
        let packages = ["a", "a-b"].map(|name| (format!("crates/{name}"), name.to_owned()));
        let change = Change::from_paths("README.md\ncrates/a-b/src/lib.rs\n", packages.into());
        assert_eq!(change.to_filter(), "not kind(test) | package(=a-b)");
        assert!(change.describe_omissions().ends_with("except a-b"));
    }
}
