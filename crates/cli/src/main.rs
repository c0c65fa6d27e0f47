//! The binary `postrider`: parses the command line, runs the command, and reports its error.
//!
//! Invariant: `exit.rs` chooses every error's exit code. Only a command that exists to print,
//! such as `tail`, succeeds by losing the reader of its standard output.

mod args;
mod commands;
mod exit;
mod failpoints;
mod output;
mod platform;
mod report;
mod signals;
mod systemd;

use std::path::Path;
use std::process::ExitCode;

use postrider_host::config::{LogFormat, Requirement, read_text};
use postrider_kinds::KINDS;
use postrider_settings::find_choice;
use postrider_telemetry::logging;

use crate::output::Output;

/// jemalloc serves only Rust's allocations. If it also replaced C's `malloc`, it would deadlock
/// with preloaded libraries such as faketime.
#[cfg(all(feature = "jemalloc", target_arch = "x86_64", target_os = "linux", target_env = "gnu"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    postrider_host::build::set_commit(env!("BUILT_FROM_COMMIT"));
    let cli = args::parse();
    let code = match run(cli) {
        Ok(code) => code,
        Err(error) if output::is_reader_gone(&error) => ExitCode::SUCCESS,
        Err(error) => {
            report::report_error(&error);
            exit::to_exit_number(&error).into()
        }
    };
    logging::flush();
    code
}

fn run(cli: args::Cli) -> anyhow::Result<ExitCode> {
    postrider_host::config::prepare_process(KINDS, &cli.global.config)?;
    // A new configuration holds no secret, and the user of a service or a container must read it.
    if !matches!(cli.command, args::Command::Config(args::ConfigCommand::New(_))) {
        platform::restrict_new_files();
    }
    if matches!(cli.command, args::Command::Run(_) | args::Command::Serve(_)) {
        logging::never_block();
        if let Some(format) = find_log_format(&cli.global.config) {
            logging::set_error_format(&format);
        }
    }
    // Some builds link two crypto providers, and rustls then needs an explicit choice. An error
    // means that a provider is installed already.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let output = Output::new(&cli.global);
    commands::run(cli, output)
}

/// Reads only the log's format, so that it also applies to the report of the file's mistakes.
fn find_log_format(file: &Path) -> Option<LogFormat> {
    // A pipe can be read only once. `read_text` keeps what it has read from standard input.
    if file.exists() && !file.is_file() {
        return None;
    }
    let document: toml::Table = read_text(file, Requirement::Source).ok()?.parse().ok()?;
    let format = document.get("log")?.get("format")?.as_str()?;
    find_choice(format, ["json"]).map(|_| LogFormat::Json)
}
