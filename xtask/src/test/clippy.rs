//! Runs clippy, in a pass of its own or as a part of the tests' build.
//!
//! `cargo clippy` checks every dependency once more. With clippy as the wrapper of the compiler, as
//! in `.ci/run`, the tests' own build has the warnings, and cargo repeats them from its cache.

use std::process::Command;

use anyhow::Result;

use super::outcome::Outcome;
use super::tally::Tally;
use crate::process;

pub(super) const WRAPPER: &str = "RUSTC_WORKSPACE_WRAPPER";

/// Returns the command of cargo that prints clippy's warnings.
pub(super) fn choose_command() -> &'static str {
    let is_in_build = std::env::var(WRAPPER).is_ok_and(|name| name.ends_with("clippy-driver"));
    if is_in_build { "build" } else { "clippy" }
}

/// Runs that command. Any warning fails it.
pub(super) fn run(name: &str, command: &mut Command) -> Result<Outcome> {
    let finished = process::run(name, command)?;
    Ok(if finished.status.success() && !has_warnings(&finished.output) {
        Outcome::Passed(Tally::default())
    } else {
        Outcome::Failed(Tally::default(), finished.output)
    })
}

/// Looks for the line with which cargo sums up a target's warnings.
pub(super) fn has_warnings(output: &str) -> bool {
    output.lines().any(|line| line.starts_with("warning: `") && line.contains(") generated "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_about_the_code_counts_and_one_of_cargo_does_not() {
        assert!(has_warnings("warning: `xtask` (bin \"xtask\" test) generated 1 warning"));
        assert!(!has_warnings("warning: spurious network error (3 tries remaining)"));
    }
}
