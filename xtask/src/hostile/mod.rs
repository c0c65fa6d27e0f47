//! `cargo xtask hostile`: the real binary against peers that misbehave on the wire.
//!
//! Invariant: a case whose attack never reached the relay fails.

mod case;
mod flow;
mod relay;
mod report;
mod target;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use postrider_servers::hostile::Attack;
use postrider_servers::postgres::{Options, Version};
use serde_json::json;

use self::case::Runner;
use self::report::Report;
use self::target::{Role, TARGETS, Target};
use crate::release;
use crate::workspace::Workspace;

/// The attacks of `--smoke`. The adapters' own tests run all of them.
const SMOKE: [Attack; 3] = [Attack::EndlessFrame, Attack::DeepNesting, Attack::PreLoginFlood];
const SMOKE_TIME: Duration = Duration::from_millis(500);

/// Which cases to run, and how.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// How long each attack lasts. A quiet phase of the same length, at most 5 s, comes first.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Run this binary instead of a release build with all adapters.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Only these sinks and stores, separated by commas.
    #[arg(long, value_delimiter = ',', value_parser = TARGETS.map(|target| target.name))]
    target: Vec<String>,
    /// Only these attacks, separated by commas.
    #[arg(long, value_delimiter = ',', value_parser = Attack::ALL.map(Attack::name))]
    attack: Vec<String>,
    /// Cases that run side by side. A case that then misses only a rate is repeated alone.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Judge memory, aborts and that events flow, but not their rate and latency.
    #[arg(long)]
    no_rates: bool,
    /// The short form for CI: three attacks for half a second each, with --no-rates.
    #[arg(long, conflicts_with_all = ["seconds", "attack"])]
    smoke: bool,
    /// Print one line of JSON for each case, and a summary.
    #[arg(long)]
    json: bool,
}

type Case = (&'static Target, Attack);

/// Runs the chosen cases.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    ensure!(cfg!(target_os = "linux"), "memory is read from /proc; run this on Linux");
    let cases = choose_cases(args);
    ensure!(!cases.is_empty(), "no chosen attack applies to a chosen target");
    let binary = match &args.binary {
        Some(binary) => binary.clone(),
        None => release::build(&Workspace::locate()?, &["postrider"])?.join("postrider"),
    };
    let needs_postgres = cases.iter().any(|(target, _)| target.role == Role::Replication);
    let postgres = Options::new(Version::V15).setting("wal_level = logical");
    let runner = Runner {
        binary: binary.canonicalize().with_context(|| format!("find {}", binary.display()))?,
        time: if args.smoke { SMOKE_TIME } else { Duration::from_secs(args.seconds) },
        has_rates: !args.smoke && !args.no_rates,
        postgres: needs_postgres.then(|| postgres.launch()).transpose()?,
    };
    let reports = run_cases(args, &runner, cases);
    let failed = reports.iter().filter(|report| !report.list_failures().is_empty()).count();
    let peak = reports.iter().map(|report| report.peak_mib).max().unwrap_or_default();
    let cases = reports.len();
    if args.json {
        println!(r#"{{"cases":{cases},"failed":{failed},"peak_rss_mb":{peak}}}"#);
    } else {
        println!("{cases} cases, {failed} failed, at most {peak} MiB");
    }
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the cases to run, and prints the cells that do not apply.
fn choose_cases(args: &Args) -> Vec<Case> {
    let is_chosen = |names: &[String], name| names.is_empty() || names.iter().any(|n| n == name);
    let print_gap = |target: &str, attack: &str, reason: &str| {
        if args.json {
            println!("{}", json!({ "target": target, "attack": attack, "not_applicable": reason }));
        } else {
            println!("{target:<16} {attack:<26} does not apply: {reason}");
        }
    };
    for target in ["sqlite", "jsonl"].into_iter().filter(|_| args.target.is_empty()) {
        print_gap(target, "all", "it has no peer");
    }
    let mut cases = Vec::new();
    let attacks: &[Attack] = if args.smoke { &SMOKE } else { &Attack::ALL };
    for target in TARGETS.iter().filter(|target| is_chosen(&args.target, target.name)) {
        for &attack in attacks.iter().filter(|attack| is_chosen(&args.attack, attack.name())) {
            if target.protocol.scripts(attack).is_empty() {
                print_gap(target.name, attack.name(), "the protocol has no nested values");
            } else {
                cases.push((target, attack));
            }
        }
    }
    cases
}

fn run_cases(args: &Args, runner: &Runner, cases: Vec<Case>) -> Vec<Report> {
    let queue = Mutex::new(cases.into_iter());
    let take_case = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    let needs_repeat = |report: &Report| args.jobs > 1 && report.has_missed_only_rates();
    let work = || {
        let reports = std::iter::from_fn(take_case).map(|(target, attack)| {
            let report = runner.run(target, attack);
            if !needs_repeat(&report) {
                report.print(args.json);
            }
            report
        });
        reports.collect::<Vec<_>>()
    };
    let mut reports: Vec<Report> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..args.jobs).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("no case panics")).collect()
    });
    for report in reports.iter_mut().filter(|report| needs_repeat(report)) {
        *report = Report { is_repeat: true, ..runner.run(report.target, report.attack) };
        report.print(args.json);
    }
    reports
}
