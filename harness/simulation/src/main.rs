//! `cargo xtask sim`: many seeded scenarios, one after the other.
//!
//! Invariant: the exit code is 1 if any scenario broke a guarantee, and its seed is printed.

use clap::Parser;
use clap::builder::ArgPredicate;
use postrider_conformance::oracle::{RunInfo, Verdict};
use postrider_simulation::{Outcome, run_fleet, run_scenario};

/// Runs the real relay in seeded simulations with a fake clock and injected faults.
///
/// Examples:
///   cargo xtask sim --scenarios 1000            seeds 1 to 1000
///   cargo xtask sim --seed 4711 --scenarios 1   repeat one scenario
///   cargo xtask sim --members 10000 --relays 100   one scenario of a fleet
#[derive(Parser)]
#[command(name = "cargo xtask sim", verbatim_doc_comment)]
struct Cli {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many simulations to run, with consecutive seeds.
    #[arg(long, default_value_t = 200, default_value_if("members", ArgPredicate::IsPresent, "1"))]
    scenarios: u64,
    /// Simulate a fleet with this many members; once, unless --scenarios is given.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    members: Option<u32>,
    /// The relays of that fleet.
    #[arg(long, default_value_t = 10, requires = "members")]
    #[arg(value_parser = clap::value_parser!(u16).range(2..=1_000))]
    relays: u16,
    /// End with one line of JSON.
    #[arg(long)]
    json: bool,
}

impl Cli {
    /// Also returns the flags that repeat this kind of scenario.
    fn run(&self, seed: u64) -> (Outcome, String) {
        let Some(members) = self.members else { return (run_scenario(seed), String::new()) };
        let (outcome, losses) = run_fleet(seed, members as usize, self.relays.into());
        for loss in losses {
            println!("seed {seed}: a lost relay had {} members; {} moved", loss.share, loss.moved);
        }
        (outcome, format!(" --members {members} --relays {}", self.relays))
    }
}

fn main() -> std::process::ExitCode {
    let cli = Cli::parse();
    let mut total = Verdict::default();
    let mut broken = 0u64;
    let mut allowed = 0u64;
    for seed in cli.seed..cli.seed.saturating_add(cli.scenarios) {
        let (outcome, size) = cli.run(seed);
        total = total.merge(outcome.verdict);
        allowed += outcome.duplicates_allowed;
        if let Some(reason) = outcome.broken {
            broken += 1;
            eprintln!(
                "seed {seed}: {reason}\n  replay: cargo xtask sim --seed {seed} --scenarios 1{size}"
            );
        }
    }
    let run = RunInfo {
        source: "memory".into(),
        sink: "memory".into(),
        seed: cli.seed,
        schedules: cli.scenarios,
        duplicates_allowed: allowed,
    };
    if cli.json {
        println!("{}", total.to_json_line(&run));
    } else {
        println!(
            "{} scenarios, {} events appended, {} delivered, {} duplicates, {broken} broken",
            cli.scenarios, total.appended, total.delivered, total.duplicates
        );
    }
    if broken == 0 { std::process::ExitCode::SUCCESS } else { std::process::ExitCode::FAILURE }
}
