//! Dispatches the parsed command line to the module of its command.
//!
//! Invariant: a command opens nothing before its flags and the configuration are checked.

mod action;
mod advice;
mod apply;
mod completions;
mod config;
mod confirm;
mod consumers;
mod control;
mod control_list;
mod dead_letters;
#[cfg(feature = "demo-sqlite")]
mod demo;
mod doctor;
mod explain;
mod fleet;
mod init;
mod log_status;
mod members;
mod migrate;
mod new_config;
mod outcome;
mod pause;
mod plan;
mod prepare;
mod preview;
mod probe;
mod prune;
mod remove;
mod replay;
mod run;
mod script;
mod serve;
mod snapshot;
mod status;
mod status_url;
mod table_plan;
mod tail;
mod verify;

use std::process::ExitCode;

use anyhow::Result;

use crate::args::{Cli, Command};
use crate::output::Output;

/// Runs the command that was typed.
///
/// # Errors
/// When the command fails. `exit.rs` chooses the exit code.
pub(crate) fn run(cli: Cli, output: Output) -> Result<ExitCode> {
    let global = cli.global;
    // The commands that choose their own exit code return it. The others succeed or fail.
    match cli.command {
        #[cfg(feature = "demo-sqlite")]
        Command::Demo(args) => demo::run(&args, output.ending_with_reader())?,
        Command::Init(args) if args.removal.remove => remove::run(&global, &args, output)?,
        Command::Init(args) if args.tables => table_plan::run(&global, output)?,
        Command::Init(args) if args.sql => {
            script::print_sql(&script::format_script(&global, &args)?, output)?;
        }
        Command::Init(args) => return init::run(&global, &args, output),
        Command::Run(args) => return run::run(&global, &args),
        Command::Serve(args) => return serve::run(&global, &args),
        Command::Status(args) if args.remote.url.is_some() => {
            return status_url::run(&global, &args, output);
        }
        Command::Status(args) => return status::run(&global, &args, output),
        Command::Doctor(args) => return doctor::run(&global, &args, output),
        Command::Probe(args) => return probe::run(&global, &args, output),
        Command::Preview(args) => preview::run(&global, &args, output)?,
        Command::Tail(args) => tail::run(&global, &args, output.ending_with_reader())?,
        Command::DeadLetters(command) => return dead_letters::run(&global, command, output),
        Command::Control(command) => return control::run(&global, command, output),
        Command::Replay(args) => return replay::run(&global, &args, output),
        Command::Snapshot(args) => return snapshot::run(&global, &args, output),
        Command::Verify(args) => return verify::run(&global, &args, output),
        Command::Consumers(command) => return consumers::run(&global, command, output),
        Command::Prune(args) => prune::run(&global, &args, output)?,
        Command::Config(command) => return config::run(&global, command, output),
        Command::Explain { code } => explain::run(code.as_deref(), output)?,
        Command::Completions { shell } => completions::run(shell, output)?,
    }
    Ok(ExitCode::SUCCESS)
}
