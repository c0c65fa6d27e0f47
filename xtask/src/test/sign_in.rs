//! The step `sign-in`: each feature of the library that signs in works without any other.
//!
//! Invariant: each build selects one package and none of its tests, so cargo adds no features of
//! the workspace. It shares the target folder, and with it every crate whose features are the same.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};

use super::junit;
use super::outcome::Outcome;
use super::steps::Plan;
use crate::process;
use crate::workspace::Workspace;

const PROGRAM: &str = "postrider-sign-in";

/// Builds the program once for each feature, and lets `nextest` try those builds.
pub(super) fn run(workspace: &Workspace, plan: &Plan, mut nextest: Command) -> Result<Outcome> {
    let target = workspace.find_target()?;
    let folder = target.join("sign-in");
    fs::create_dir_all(&folder).context("create the programs' folder")?;
    let manifest = fs::read_to_string(workspace.root.join("crates/postrider/Cargo.toml"));
    for feature in list_features(&manifest.context("read the library's manifest")?) {
        let mut build = workspace.cargo();
        build.args(["build", "--locked", "--package", PROGRAM, "--features", feature]);
        process::require(feature, &mut build)?;
        fs::copy(target.join("debug").join(PROGRAM), folder.join(feature))
            .with_context(|| format!("keep the program for {feature}"))?;
    }
    nextest.args(["--run-ignored=all", "-E", &format!("package({PROGRAM})")]);
    junit::run(workspace, plan, nextest.env("POSTRIDER_SIGN_IN_PROGRAMS", folder))
}

/// They come from the library, so that a new one fails the step until the program has it.
fn list_features(manifest: &str) -> impl Iterator<Item = &str> {
    let names = manifest.lines().filter_map(|line| Some(line.split_once(" = [")?.0));
    names.filter(|name| name.starts_with("auth-") || name.ends_with("-entra"))
}
