//! The changelog's upgrade steps, which are the only exceptions to the last release's manual.

use std::fs;

use anyhow::{Context, Result};

use super::names::Name;
use crate::workspace::Workspace;

const HEADING: &str = "\n### Upgrade steps\n";

/// The items under that heading, in the changelog's newest release.
pub(in crate::test) struct UpgradeSteps(Vec<String>);

impl UpgradeSteps {
    pub(in crate::test) fn read(workspace: &Workspace) -> Result<Self> {
        let text = fs::read_to_string(workspace.root.join("CHANGELOG.md"));
        Ok(Self::parse(&text.context("read CHANGELOG.md")?))
    }

    fn parse(changelog: &str) -> Self {
        let newest = changelog.split("\n## ").nth(1).unwrap_or_default();
        let steps = newest.split_once(HEADING).unwrap_or_default().1;
        let steps = steps.split("\n### ").next().unwrap_or_default();
        Self(steps.split("\n- ").map(str::to_owned).collect())
    }

    /// Returns whether a step has the name in bold, or something that contains the name. The step
    /// must also quote what contains the bold name, such as a setting's table.
    pub(super) fn explain(&self, name: &Name) -> bool {
        self.0.iter().any(|step| {
            let is_quoted =
                |outer: &String| outer.is_empty() || step.contains(&format!("`{outer}`"));
            name.path.iter().enumerate().any(|(at, part)| {
                step.contains(&format!("**`{part}`**")) && name.path[..at].iter().all(is_quoted)
            })
        })
    }

    /// Returns whether a step says that this page or file of the last release no longer works.
    pub(in crate::test) fn break_file(&self, path: &str) -> bool {
        self.0.iter().any(|step| step.contains(&format!("<!-- breaks {path} -->")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHANGELOG: &str = "# Changelog\n\n## 2\n\n### Upgrade steps\n\n\
        - On `nats`, **`user`** is gone. Set `login`. <!-- breaks docs/a.md -->\n\
        - The sink **`redis`** is gone.\n\n### Fixes\n\n- On `nats`, **`stream`** works.\n\n\
        ## 1\n\n### Upgrade steps\n\n- The sink **`kafka`** is gone.\n";

    #[test]
    fn only_a_bold_name_in_a_step_of_the_newest_release_may_go() {
        let steps = UpgradeSteps::parse(CHANGELOG);
        let is_explained = |path: [&str; 2]| {
            steps.explain(&Name { kind: "setting", path: path.map(str::to_owned).into() })
        };
        assert!(is_explained(["nats", "user"]) && is_explained(["redis", "url"]));
        for path in [["nats", "login"], ["sqs", "user"], ["nats", "stream"], ["kafka", "url"]] {
            assert!(!is_explained(path), "{path:?}");
        }
        assert!(steps.break_file("docs/a.md") && !steps.break_file("docs/b.md"));
    }
}
