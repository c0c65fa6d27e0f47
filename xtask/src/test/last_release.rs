//! Finds the last release, and builds it beside the tests' build to share its foreign crates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::checkout::check_out;
use crate::process;
use crate::workspace::Workspace;

/// Holds the last release's commit.
pub(crate) const FILE: &str = "harness/releases/last.txt";

pub(crate) fn read_commit(workspace: &Workspace) -> Result<String> {
    let text = fs::read_to_string(workspace.root.join(FILE));
    Ok(text.with_context(|| format!("read {FILE}"))?.trim().to_owned())
}

/// Checks the last release out, to read its files.
pub(super) fn open(workspace: &Workspace) -> Result<Workspace> {
    check_out(workspace, &read_commit(workspace)?)
}

/// Checks a release out. Its cargo commands find the foreign crates that the tests' build has.
pub(super) fn prepare(workspace: &Workspace, revision: &str) -> Result<Workspace> {
    let mut release = check_out(workspace, revision)?;
    copy_profiles(workspace, &release)?;
    // The release's crates have the names and versions of ours. cargo keeps them apart only because
    // it hashes the path of this wrapper into their file names.
    let wrapper = release.root.join("rustc-wrapper");
    if !wrapper.exists() {
        fs::write(&wrapper, "#!/bin/sh\nexec \"$@\"\n")
            .and_then(|()| fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)))
            .with_context(|| format!("write {}", wrapper.display()))?;
    }
    release.environment.extend([
        ("CARGO_BUILD_BUILD_DIR", workspace.find_target()?.display().to_string()),
        ("CARGO_INCREMENTAL", "0".to_owned()),
        ("RUSTC_WORKSPACE_WRAPPER", wrapper.display().to_string()),
    ]);
    Ok(release)
}

/// Builds a release's binary, with all features.
pub(crate) fn build_binary(workspace: &Workspace, revision: &str) -> Result<PathBuf> {
    let release = prepare(workspace, revision)?;
    let mut build = release.cargo();
    // With an example, the foreign crates get the features that they have in the tests' build.
    build.args(["build", "--workspace", "--all-features", "--locked"]);
    build.args(["--bin", "postrider", "--example", "hello_outbox"]);
    process::require("build the release", &mut build)?;
    Ok(release.find_target()?.join("debug/postrider"))
}

/// Gives the release our profiles, which end each manifest.
fn copy_profiles(from: &Workspace, to: &Workspace) -> Result<()> {
    const FIRST: &str = "\n[profile.dev]\n";
    let [ours, theirs] = [from, to].map(|workspace| workspace.root.join("Cargo.toml"));
    let read = |path| fs::read_to_string(path).context("read Cargo.toml");
    let our_text = read(&ours)?;
    let their_text = read(&theirs)?;
    let (_, profiles) = our_text.split_once(FIRST).context("find our profiles")?;
    let (rest, _) = their_text.split_once(FIRST).context("find the release's profiles")?;
    fs::write(&theirs, [rest, FIRST, profiles].concat()).context("write the release's profiles")
}
