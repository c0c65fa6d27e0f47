//! `cargo xtask bench …`: figures of this revision, alone or against another one.
//!
//! Invariant: a flag that xtask does not know reaches the benchmark program unchanged.

mod against;
mod build;
mod ratio;

use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory, Parser};

use crate::{clients, release};

/// Runs a benchmark.
pub(crate) fn run(args: &release::Args) -> Result<ExitCode> {
    if args.flags.first().is_some_and(|name| name == "build") {
        return build::run(&build::Args::parse_from(&args.flags));
    }
    if args.flags.first().is_some_and(|name| name == "clients") {
        return clients::bench(&clients::BenchArgs::parse_from(&args.flags));
    }
    if !args.flags.iter().any(|flag| flag.split('=').next() == Some("--against")) {
        return release::run(against::PROGRAM, args);
    }
    let (own, others) = split_flags(&args.flags);
    against::run(&against::Args::parse_from(own), &others)
}

/// Separates the flags of a comparison from those of the benchmark.
fn split_flags(flags: &[String]) -> (Vec<&str>, Vec<&str>) {
    let mut command = against::Args::command();
    command.build();
    let mut own = Vec::new();
    let mut others = Vec::new();
    let mut flags = flags.iter().map(String::as_str);
    while let Some(flag) = flags.next() {
        let name = flag.strip_prefix("--").and_then(|rest| rest.split('=').next());
        let Some(known) = command.get_arguments().find(|known| known.get_long() == name) else {
            others.push(flag);
            continue;
        };
        own.push(flag);
        if known.get_action().takes_values() && !flag.contains('=') {
            own.extend(flags.next());
        }
    }
    (own, others)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_of_a_comparison_may_stand_anywhere() {
        let line = "--json relay --against v1 --figure engine --runs=3 --smoke";
        let flags: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let (own, others) = split_flags(&flags);
        assert_eq!(own, ["--json", "--against", "v1", "--runs=3"]);
        assert_eq!(others, ["relay", "--figure", "engine", "--smoke"]);
    }
}
