//! `cargo xtask bench build`: what the release build, or the demo's, costs to build from nothing.
//!
//! Invariant: the build has an empty target folder of its own, and no compiler cache.

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result};
use serde_json::json;

use crate::checkout::check_out;
use crate::process;
use crate::workspace::Workspace;

/// `times` prints the shell's processor time and then, on the last line, that of its children.
const SCRIPT: &str = r#""${CARGO:-cargo}" build "$@" --locked --timings 2>&1 && times"#;
/// What the alias `cargo demo` builds.
const DEMO: &[&str] = &[
    "--package=postrider-cli",
    "--profile",
    "demo",
    "--no-default-features",
    "--features",
    "demo-sqlite",
];

/// Measures a cold `cargo build --release`: processor seconds, wall seconds and crates.
#[derive(clap::Parser)]
#[command(bin_name = "cargo xtask bench build")]
pub(super) struct Args {
    /// Build this revision instead of the work tree.
    #[arg(long, value_name = "REV")]
    rev: Option<String>,
    /// Build what `cargo demo` runs instead.
    #[arg(long)]
    demo: bool,
    /// Print the figures as one line of JSON.
    #[arg(long)]
    json: bool,
}

/// Builds once and prints the figures.
pub(super) fn run(args: &Args) -> Result<ExitCode> {
    let mut workspace = Workspace::locate()?;
    let target = workspace.find_target()?;
    if let Some(revision) = &args.rev {
        workspace = check_out(&workspace, revision)?;
    }
    process::require("download the crates", workspace.cargo().args(["fetch", "--locked"]))?;
    let folder = tempfile::tempdir_in(&target).context("make a folder for the build")?;
    let mut build = workspace.command("sh");
    build.args(["-c", SCRIPT, "sh"]).args(if args.demo { DEMO } else { &["--release"] });
    build.env("RUSTC_WRAPPER", "").env("LC_ALL", "C");
    build.env("CARGO_TARGET_DIR", folder.path()).env("CARGO_BUILD_BUILD_DIR", folder.path());
    let started = Instant::now();
    let printed = process::require("cold build", &mut build)?;
    let wall = started.elapsed().as_secs_f64();
    let cpu = parse_times(&printed).context("read the processor time that the shell printed")?;
    let crates = printed.lines().filter(|line| line.trim().starts_with("Compiling ")).count();

    let timings = target.join("cold-build.html");
    std::fs::rename(folder.path().join("cargo-timings/cargo-timing.html"), &timings)
        .context("keep cargo's timings")?;
    eprintln!("the time of each crate is in {}", timings.display());
    if args.json {
        let line = json!({
            "bench": "build", "revision": args.rev, "crates": crates,
            "processor_seconds": cpu.round(), "wall_seconds": wall.round(),
        });
        println!("{line}");
    } else {
        println!("cold build: {cpu:.0} processor seconds, {wall:.0} s of wall, {crates} crates");
    }
    Ok(ExitCode::SUCCESS)
}

/// Adds up the user and system seconds in a last line such as `14m15.2s 1m0.5s`.
fn parse_times(printed: &str) -> Option<f64> {
    let parse = |time: &str| {
        let (minutes, seconds) = time.strip_suffix('s')?.split_once('m')?;
        Some(minutes.parse::<f64>().ok()? * 60.0 + seconds.parse::<f64>().ok()?)
    };
    let (user, system) = printed.lines().last()?.split_once(' ')?;
    Some(parse(user)? + parse(system)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_the_children_is_user_plus_system() {
        assert_eq!(parse_times("0m0.01s 0m0.00s\n14m15.25s 1m0.5s\n"), Some(915.75));
        assert_eq!(parse_times("Finished release\n"), None);
    }
}
