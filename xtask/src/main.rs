//! `cargo xtask …`: the command line for all automation in this workspace.
//!
//! Invariant: every listed command works on a fresh clone.

mod bench;
mod checkout;
mod clients;
mod contacts;
mod demo;
mod dist;
mod faults;
mod freeze;
mod fuzz;
mod hostile;
mod mutants;
mod process;
mod release;
mod services;
mod test;
mod tidy;
mod workspace;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Automation of this workspace.
#[derive(Parser)]
#[command(name = "cargo xtask", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Install missing system packages without asking. The variable CI does the same.
    #[arg(long, global = true)]
    yes: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Runs the tests that need servers, or one part of them. With --full, checks everything.
    Test(test::Args),
    /// Checks the format, clippy's lints, the house rules, licences and docs.
    Lint(test::Choice),
    /// Runs the real relay under injected faults and judges what arrived.
    Faults(faults::Args),
    /// Feeds random bytes to the decoders of a server's bytes (needs a nightly compiler).
    Fuzz(fuzz::Args),
    /// Runs the real relay against peers that misbehave on the wire.
    Hostile(hostile::Args),
    /// Changes the relay in small ways, and lists the changes that no test notices.
    Mutants(mutants::Args),
    /// Runs `postrider demo` on Cosmos DB, on PostgreSQL's log or on SQL Server, until Ctrl-C.
    Demo(demo::Args),
    /// Runs the Contacts sample on Cosmos DB, a relay and a Service Bus here, until Ctrl-C.
    Contacts(contacts::Args),
    /// Runs the real relay in seeded scenarios with a fake clock.
    Sim(release::Args),
    /// Measures figures and judges them by their goals.
    Bench(release::Args),
    /// Makes what users install: archive, Debian package, image, wheel, npm, chart, clients.
    Dist(dist::Args),
    /// Runs the packages under systemd, Docker or a kubelet, in an emulated machine.
    Guest(test::guest::Args),
    /// Makes a revision the last release, and saves stores that it has filled in harness/releases.
    Freeze(freeze::Args),
    /// Builds the pages in docs/ as an mdBook, and checks their spelling and links.
    Book,
    /// Installs the servers that tests need, or runs a command beside them.
    #[command(subcommand)]
    Services(services::Command),
    /// Checks the house rules alone (a few seconds), or measures the size of the code.
    Tidy(tidy::Args),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.yes {
        test::system_packages::consent();
    }
    let done = match cli.command {
        Command::Test(args) => test::run(&args),
        Command::Lint(choice) => test::lint(&choice),
        Command::Faults(args) => faults::run(&args),
        Command::Fuzz(args) => fuzz::run(&args),
        Command::Hostile(args) => hostile::run(&args),
        Command::Mutants(args) => mutants::run(&args),
        Command::Demo(args) => demo::run(&args),
        Command::Contacts(args) => contacts::run(&args),
        Command::Sim(args) => release::run("postrider-simulation", &args),
        Command::Bench(args) => bench::run(&args),
        Command::Dist(args) => dist::run(&args),
        Command::Guest(args) => test::guest::run(&args),
        Command::Freeze(args) => freeze::run(&args),
        Command::Book => test::book::run(),
        Command::Services(command) => services::run(&command),
        Command::Tidy(args) => tidy::run(&args),
    };
    done.unwrap_or_else(|error| {
        eprintln!("cargo xtask: {error:#}");
        ExitCode::FAILURE
    })
}
