//! Another revision of this workspace, checked out under the target folder.
//!
//! Invariant: the user's own work tree, index and branches stay as they are.

use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace::{Workspace, read_output};

/// Checks a revision out, or finds it from an earlier run. `cargo clean` removes it.
pub(crate) fn check_out(workspace: &Workspace, revision: &str) -> Result<Workspace> {
    let mut find = Command::new("git");
    find.current_dir(&workspace.root).args(["rev-parse", "--verify", "--end-of-options"]);
    let commit = read_output(find.arg(format!("{revision}^{{commit}}")))
        .with_context(|| format!("find revision {revision}; name a commit, a branch or a tag"))?;
    let commit = commit.trim();
    let root = workspace.find_target()?.join("revisions").join(commit);
    if !root.exists() {
        let mut clone = Command::new("git");
        read_output(
            clone.args(["clone", "--shared", "--no-checkout"]).arg(&workspace.root).arg(&root),
        )?;
    }
    // Without `--git-dir`, a damaged clone would send git up to the user's own repository.
    let switch = ["--git-dir=.git", "checkout", "--detach", commit];
    read_output(Command::new("git").current_dir(&root).args(switch))?;
    let target = root.join("target").to_string_lossy().into_owned();
    Ok(Workspace { root, environment: vec![("CARGO_TARGET_DIR", target)] })
}
