//! The subjects of new commits fit on one line of `git log`.
//!
//! Invariant: merges are left out, because git writes their subjects.

use anyhow::Result;

use super::finding::Finding;
use crate::workspace::{Workspace, read_output};

const MAX_SUBJECT_CHARS: usize = 72;
/// More commits than one change brings. The early history is older than the limit.
const CHECKED_COMMITS: &str = "--max-count=200";

/// Checks the subjects of the latest commits.
pub(super) fn check(workspace: &Workspace) -> Result<Vec<Finding>> {
    let arguments = ["log", "--no-merges", CHECKED_COMMITS, "--format=%h %s"];
    Ok(find_long_subjects(&read_output(workspace.command("git").args(arguments))?))
}

fn find_long_subjects(log: &str) -> Vec<Finding> {
    let commits = log.lines().filter_map(|line| line.split_once(' '));
    let long = commits.filter(|(_, subject)| subject.chars().count() > MAX_SUBJECT_CHARS);
    let remedy = format!("shorten it to {MAX_SUBJECT_CHARS} characters: area: what changes");
    long.map(|(commit, _)| Finding::new(commit, 1, "commit subject", &remedy)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_of_73_characters_is_too_long_and_72_fit() {
        let found = find_long_subjects(&format!("a1 {}\nb2 {}\n", "é".repeat(72), "x".repeat(73)));
        assert_eq!(Vec::from_iter(found.iter().map(|finding| finding.path.as_str())), ["b2"]);
    }
}
