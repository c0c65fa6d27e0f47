//! Remembers, in the target folder, with which files each step has last passed.
//!
//! Invariant: the files are read before the first step, so an edit during a run counts as a change.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;

use anyhow::{Context, Result};

use super::change::Change;
use super::needs::Unmet;
use crate::workspace::{Workspace, read_output};

/// Stands among the paths for all else that a result depends on.
const MACHINE: &str = "(machine)";

pub(super) struct Passes {
    folder: PathBuf,
    /// A line for each file, with its checksum and its path.
    current: String,
}

impl Passes {
    pub(super) fn open(workspace: &Workspace, unmet: &Unmet) -> Result<Self> {
        let compiler = read_output(workspace.command("rustc").arg("-vV"))?;
        let mut variables = BTreeSet::from_iter(std::env::vars_os());
        variables.retain(|(name, _)| name.to_string_lossy().starts_with("POSTRIDER_TEST_"));
        let unmet = Vec::from_iter(unmet.keys().map(|need| need.name()));
        let mut current = format_line(MACHINE, (compiler, variables, unmet));
        for path in workspace.list_paths()? {
            current += &format_line(&path, fs::read(workspace.root.join(&path)).ok());
        }
        let folder = workspace.find_target()?.join("passes");
        fs::create_dir_all(&folder).context("make the folder for the steps that passed")?;
        Ok(Self { folder, current })
    }

    /// Returns what has changed since the step last passed. If it never has, that is everything.
    pub(super) fn find_change(&self, step: &str) -> Change {
        let passed = fs::read_to_string(self.folder.join(step)).unwrap_or_default();
        let [passed, current] = [&passed, &self.current].map(|at| BTreeSet::from_iter(at.lines()));
        let lines = passed.symmetric_difference(&current);
        Change(lines.filter_map(|line| Some(line.split_once(' ')?.1.to_owned())).collect())
    }

    pub(super) fn record(&self, step: &str) -> Result<()> {
        fs::write(self.folder.join(step), &self.current).context("record that the step has passed")
    }
}

fn format_line(path: &str, content: impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    format!("{:016x} {path}\n", hasher.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_sees_what_was_added_edited_or_removed_since_its_own_pass() {
        let folder = tempfile::tempdir().expect("a folder");
        let open = |files: [(&str, u8); 3]| Passes {
            folder: folder.path().to_owned(),
            current: files.map(|(path, content)| format_line(path, content)).concat(),
        };
        open([("kept", 1), ("edited", 1), ("removed", 1)]).record("a").expect("written");
        let later = open([("kept", 1), ("edited", 2), ("added", 1)]);
        assert_eq!(Vec::from_iter(later.find_change("a").0), ["added", "edited", "removed"]);
        assert_eq!(Vec::from_iter(later.find_change("b").0), ["added", "edited", "kept"]);
    }
}
