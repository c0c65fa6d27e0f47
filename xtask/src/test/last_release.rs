//! Finds the last releases, and builds them beside the tests' build to share its foreign crates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use crate::checkout::check_out;
use crate::process;
use crate::workspace::Workspace;

pub(crate) const FOLDER: &str = "releases";
/// Holds the commit and its time in seconds. A folder with this file is frozen.
pub(crate) const MARK: &str = "release.txt";
/// The step `upgrade` starts from this many releases, because users skip one.
pub(super) const UPGRADED_FROM: usize = 2;

/// A frozen release.
pub(super) struct Release {
    /// Its folder in `releases/`.
    pub name: String,
    pub commit: String,
}

/// Returns up to `count` frozen releases, the newest first. There is at least one.
pub(super) fn list(workspace: &Workspace, count: usize) -> Result<Vec<Release>> {
    let mut releases = Vec::new();
    for entry in fs::read_dir(workspace.root.join(FOLDER)).context("list the releases")? {
        let entry = entry?;
        let path = entry.path().join(MARK);
        let Ok(mark) = fs::read_to_string(&path) else { continue };
        let (commit, time) = mark.trim().split_once(' ').unwrap_or_default();
        let time: u64 = time.parse().with_context(|| format!("read the time in {path:?}"))?;
        let name = entry.file_name().display().to_string();
        releases.push((time, Release { name, commit: commit.to_owned() }));
    }
    ensure!(!releases.is_empty(), "no release is frozen; run cargo xtask freeze");
    releases.sort_by_key(|(time, _)| *time);
    Ok(releases.into_iter().rev().take(count).map(|(_, release)| release).collect())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_releases_have_the_latest_commits() {
        let root = tempfile::tempdir().expect("a folder");
        for (name, mark) in [("a", "aaa 1000\n"), ("b", "bbb 998\n"), ("c", "ccc 999\n")] {
            let folder = root.path().join(FOLDER).join(name);
            fs::create_dir_all(&folder).expect("created");
            fs::write(folder.join(MARK), mark).expect("written");
        }
        let workspace = Workspace { root: root.path().into(), environment: Vec::new() };
        let releases = list(&workspace, 2).expect("releases");
        let found = releases.iter().map(|release| [&release.name, &release.commit]);
        assert_eq!(Vec::from_iter(found), [["a", "aaa"], ["c", "ccc"]]);
    }
}
