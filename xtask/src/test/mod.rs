//! `cargo xtask test` and `cargo xtask lint`: chooses steps from `steps.rs`, runs them, reports.
//!
//! Invariant: the last line of the output counts what passed, what failed and what was not run, and
//! the exit code agrees with it; a check that was not run is never silent.

pub(crate) mod azure;
mod blocks;
pub(crate) mod book;
mod change;
mod clippy;
mod connect;
mod contacts;
pub(crate) mod excluded;
pub(crate) mod guest;
mod junit;
pub(crate) mod last_release;
mod manual;
mod mariadb_11;
mod marks;
mod needs;
mod network;
mod outcome;
pub(crate) mod packagers;
mod parts;
mod passes;
mod platforms;
mod programs;
mod rusqlite;
mod rustdoc;
mod scope;
mod scripts;
mod sdks;
pub(crate) mod servers;
mod sign_in;
mod skips;
mod sql_pages;
mod steps;
pub(crate) mod system_packages;
mod tally;
pub(crate) mod tools;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::builder::PossibleValuesParser;

use self::change::Change;
pub(crate) use self::needs::install_all;
use self::needs::{Need, Unmet};
use self::outcome::Outcome;
use self::parts::{PARTS, Part};
use self::passes::Passes;
use self::scope::Scope;
use self::skips::Skips;
use self::steps::{Plan, STEPS, Step, Tier};
use self::tally::Tally;
use crate::services::{SharedServers, Wanted};
use crate::workspace::Workspace;

/// The step that comes before all others, and installs what they need.
const SETUP: &str = "setup";

/// Steps that are named.
#[derive(clap::Args)]
pub(crate) struct Choice {
    /// Run this step only; may be given several times.
    #[arg(long, value_name = "STEP", value_parser = step_names())]
    only: Vec<String>,
    /// Leave this step out; may be given several times.
    #[arg(long, value_name = "STEP", value_parser = step_names())]
    skip: Vec<String>,
}

impl Choice {
    /// Returns the steps that `--only` names, or else the usual ones, without the skipped ones.
    fn select(&self, is_usual: impl Fn(&Step) -> bool) -> Vec<&'static Step> {
        let is_in = |names: &[String], step: &Step| names.iter().any(|name| name == step.name);
        // `--only setup` installs for the usual steps.
        let named = self.only.iter().any(|name| name != SETUP);
        let chosen = |step: &Step| if named { is_in(&self.only, step) } else { is_usual(step) };
        STEPS.iter().filter(|step| chosen(step) && !is_in(&self.skip, step)).collect()
    }
}

/// What to run.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Build, install and start only what these parts need. Without one, all run.
    #[arg(value_name = "PART", value_parser = part_names())]
    parts: Vec<String>,
    #[command(flatten)]
    choice: Choice,
    /// Run everything: also the lints, the slow tests, the packages and the benchmarks' smoke run.
    #[arg(long, group = "scope")]
    full: bool,
    /// Check the change at hand: format, lints, house rules, all unit tests, and the integration
    /// tests of every crate that depends on the change. The tests stop at their first failure.
    #[arg(long, group = "scope", conflicts_with = "only")]
    quick: bool,
    /// Run only the tests of loss and order.
    #[arg(long, group = "scope")]
    loss: bool,
    /// Run the lints too, and skip what has passed with the same inputs in this target folder. The
    /// tests of loss and order always run.
    #[arg(long, group = "scope", conflicts_with = "parts")]
    changed: bool,
    /// The revision that --quick compares the work tree with.
    #[arg(long, value_name = "REV", default_value = "HEAD", requires = "quick")]
    since: String,
    /// Run the tests so many times in a row.
    #[arg(long, value_name = "N", default_value = "1")]
    times: std::num::NonZeroU32,
    /// The output of a plain `cargo test` that has just run. Its tests are counted, not repeated.
    #[arg(long, value_name = "FILE")]
    after: Option<PathBuf>,
}

fn part_names() -> PossibleValuesParser {
    Vec::from_iter(PARTS.iter().map(|part| part.name)).into()
}

fn step_names() -> PossibleValuesParser {
    Vec::from_iter([SETUP].into_iter().chain(STEPS.iter().map(|step| step.name))).into()
}

/// A step that has ended.
struct Report {
    name: &'static str,
    outcome: Outcome,
    took: Duration,
}

/// `cargo xtask test`.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let workspace = Workspace::locate()?;
    let scope = match args {
        Args { quick: true, .. } => Scope::Quick(Change::find(&workspace, &args.since)?),
        Args { loss: true, .. } => Scope::Loss,
        Args { changed: true, .. } => Scope::Changed,
        _ => Scope::All,
    };
    let is_chosen = |name: &str| args.parts.is_empty() || args.parts.iter().any(|one| one == name);
    let steps = args.choice.select(|step| {
        let is_in_tier = match step.tier {
            Tier::Test => true,
            Tier::Lint => args.changed || (args.full && args.parts.is_empty()),
            Tier::Full => args.full,
        };
        scope.has_step(step.name).unwrap_or(is_in_tier) && step.part.is_none_or(is_chosen)
    });
    // A step that --only names brings its part along.
    let has_step = |part: &Part| steps.iter().any(|step| step.part == Some(part.name));
    let plain = args.after.as_ref().map(std::fs::read_to_string).transpose();
    let plain = plain.context("read the output of cargo test")?;
    let mut plan = Plan {
        is_after_plain: plain.is_some(),
        is_full: args.full,
        times: args.times.get(),
        parts: PARTS.iter().filter(|part| is_chosen(part.name) || has_step(part)).collect(),
        ..Plan::default()
    };
    let mut reports = Vec::from_iter(plain.as_deref().map(Report::from_plain));
    reports.extend(run_steps(workspace, &args.choice, &steps, &scope, &mut plan)?);
    if !plan.cases.borrow().is_empty() {
        print!("\nThe slowest tests:\n{}", junit::format_slowest(plan.cases.take()));
    }
    if let Some(filter) = &plan.filter {
        println!("\nThe step `test` ran only: {}", filter.replace(scope::LOSS, "loss and order"));
    }
    if args.quick {
        let names = STEPS.iter().map(|step| step.name);
        let left_out = names.filter(|name| steps.iter().all(|step| step.name != *name));
        println!("\n--quick left out the steps {}", Vec::from_iter(left_out).join(", "));
    } else if !args.full && args.choice.only.is_empty() {
        println!("\n`cargo xtask test --full` also runs the slow tests, and the other versions");
    }
    Ok(print_summary(&reports, plan.skips.take()))
}

/// `cargo xtask lint`.
pub(crate) fn lint(choice: &Choice) -> Result<ExitCode> {
    let steps = choice.select(|step| step.tier == Tier::Lint);
    let mut plan = Plan { times: 1, ..Plan::default() };
    let reports = run_steps(Workspace::locate()?, choice, &steps, &Scope::All, &mut plan)?;
    Ok(print_summary(&reports, plan.skips.take()))
}

/// Returns what the steps need. The tests need what their parts do, and the build only compilers.
fn list_needs(steps: &[&Step], plan: &Plan) -> BTreeSet<Need> {
    let runs = |name: &str| steps.iter().any(|step| step.name == name);
    let mut needs = BTreeSet::from_iter(steps.iter().flat_map(|step| step.needs).copied());
    for part in &plan.parts {
        if runs("test") {
            let of_slow_tests = if plan.is_full { part.extras_of_slow_tests } else { &[] };
            needs.extend([part.needs, part.extras, of_slow_tests].concat());
        } else if runs("build") && part.needs.contains(&Need::Compilers) {
            needs.insert(Need::Compilers);
        }
    }
    needs
}

/// Says why something with these needs cannot run, if it cannot.
fn explain_unmet(needs: &[Need], unmet: &Unmet) -> Option<String> {
    let (need, reason) = needs.iter().find_map(|need| unmet.get_key_value(need))?;
    Some(format!("it needs {}: {reason}", need.name()))
}

/// Meets the needs, unless this process is the one that has entered the namespace after that.
fn set_up(workspace: &Workspace, needs: Option<&BTreeSet<Need>>, is_full: bool) -> (Report, Unmet) {
    let passed = Outcome::Passed(Tally::default());
    if let Some((took, unmet)) = network::read_setup() {
        return (Report { name: SETUP, outcome: passed, took }, unmet);
    }
    let mut unmet = Unmet::new();
    let report = time_step(SETUP, "install what the steps need", || {
        if let Some(needs) = needs {
            unmet = needs::meet(workspace, needs, is_full)?;
        }
        Ok(passed)
    });
    (report, unmet)
}

/// Installs what the steps need. If one of them runs tests, the rest happens without a network.
fn run_steps(
    mut workspace: Workspace,
    choice: &Choice,
    steps: &[&Step],
    scope: &Scope,
    plan: &mut Plan,
) -> Result<Vec<Report>> {
    let needs = list_needs(steps, plan);
    let is_skipped = choice.skip.iter().any(|name| name == SETUP);
    let (setup, unmet) = set_up(&workspace, (!is_skipped).then_some(&needs), plan.is_full);
    if choice.only == [SETUP] || !matches!(setup.outcome, Outcome::Passed(_)) {
        return Ok(vec![setup]);
    }
    if network::read_setup().is_none() && steps.iter().any(|step| step.tier != Tier::Lint) {
        network::enter(&workspace, setup.took, &unmet)?;
    }
    let mut reports = vec![setup];
    plan.parts.retain(|part| {
        let Some(reason) = explain_unmet(part.needs, &unmet) else { return true };
        let outcome = Outcome::NotRun(reason);
        reports.push(Report { name: part.name, outcome, took: Duration::ZERO });
        false
    });
    plan.packages = parts::select_packages(&workspace, &plan.parts)?;
    plan.available = needs.into_iter().filter(|need| !unmet.contains_key(need)).collect();
    let passes = matches!(scope, Scope::Changed).then(|| Passes::open(&workspace, &unmet));
    let passes = passes.transpose()?;
    plan.filter = scope.to_filter(&workspace, passes.as_ref())?;
    plan.nextest_flags = scope.choose_flags(&workspace)?;
    // Started for the first step that needs them; they end before the summary.
    let mut servers = None;
    for step in steps {
        // A part that was skipped has its line, which stands for its step of the same name.
        if reports.iter().any(|report| report.name == step.name) {
            continue;
        }
        for _ in 0..if step.repeats { plan.times } else { 1 } {
            reports.push(time_step(step.name, step.what, || {
                if let Some(reason) = explain_unmet(step.needs, &unmet) {
                    return Ok(Outcome::NotRun(reason));
                }
                if step.repeats {
                    start(&mut servers, &mut workspace, plan)?;
                }
                match &passes {
                    Some(passes) => scope::run_if_changed(&workspace, plan, step, passes),
                    None => (step.run)(&workspace, plan),
                }
            }));
        }
    }
    Ok(reports)
}

fn time_step(name: &'static str, what: &str, run: impl FnOnce() -> Result<Outcome>) -> Report {
    eprintln!("==> {name}: {what}");
    let started = Instant::now();
    let outcome =
        run().unwrap_or_else(|error| Outcome::Failed(Tally::default(), format!("{error:#}\n")));
    let report = Report { name, outcome, took: started.elapsed() };
    match &report.outcome {
        Outcome::Passed(_) => {}
        Outcome::Failed(_, output) => eprint!("{output}"),
        Outcome::NotRun(reason) => eprintln!("NOT RUN: {reason}"),
    }
    eprintln!("    {}", report.format_line());
    report
}

/// Starts the servers that tests share, unless they run.
fn start(
    servers: &mut Option<SharedServers>,
    workspace: &mut Workspace,
    plan: &Plan,
) -> Result<()> {
    if servers.is_none() {
        let has = |need| plan.available.contains(&need);
        let started = SharedServers::start(&Wanted {
            postgres: has(Need::Postgres),
            mysql: has(Need::Mysql),
            mysql_8: has(Need::Mysql) && plan.is_full,
            rabbitmq: has(Need::Rabbitmq),
            kafka: has(Need::Kafka),
        })?;
        workspace.environment = started.environment();
        *servers = Some(started);
    }
    Ok(())
}

impl Report {
    /// Counts a plain `cargo test`. The step `test` runs or counts the tests that it has skipped.
    fn from_plain(output: &str) -> Self {
        let tally = Tally { skipped: 0, ..Tally::from_output(output) };
        let outcome = if tally.failed == 0 && tally.passed > 0 {
            Outcome::Passed(tally)
        } else {
            Outcome::Failed(tally, String::new())
        };
        // `.ci/run` adds this line.
        let seconds = output.lines().find_map(|line| line.strip_prefix("seconds: ")?.parse().ok());
        Self { name: "cargo test", outcome, took: Duration::from_secs(seconds.unwrap_or(0)) }
    }

    fn format_line(&self) -> String {
        let (word, tally) = match &self.outcome {
            Outcome::Passed(tally) => ("passed", *tally),
            Outcome::Failed(tally, _) => ("FAILED", *tally),
            Outcome::NotRun(_) => ("NOT RUN", Tally::default()),
        };
        let mut line = format!("{:<10} {word:<8} {:>7.1} s", self.name, self.took.as_secs_f64());
        if tally != Tally::default() {
            line.push_str(&format!("  {tally}"));
        }
        line
    }

    /// A failed step counts as a failure of its own unless a test has already been counted for it.
    fn tally(&self) -> Tally {
        match &self.outcome {
            Outcome::Passed(tally) => *tally,
            Outcome::Failed(tally, _) => Tally { failed: tally.failed.max(1), ..*tally },
            Outcome::NotRun(_) => Tally { skipped: 1, ..Tally::default() },
        }
    }
}

/// Prints the table and the closing line.
fn print_summary(reports: &[Report], skips: Skips) -> ExitCode {
    println!();
    for report in reports {
        println!("{}", report.format_line());
    }
    let took: Duration = reports.iter().map(|report| report.took).sum();
    println!("{:<19} {:>7.1} s", "all steps", took.as_secs_f64());
    for report in reports {
        if let Outcome::NotRun(reason) = &report.outcome {
            println!("{} was not run: {reason}", report.name);
        }
    }
    let total: Tally = reports.iter().map(Report::tally).sum();
    // The lints count no tests, and "0 passed" would read as if the tests had not run.
    if total.passed + total.failed + total.skipped > 0 {
        println!("\n{}{total}", skips.format(total.skipped));
    }
    if total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(outcome: Outcome) -> Report {
        Report { name: "sample", outcome, took: Duration::ZERO }
    }

    #[test]
    fn any_step_can_be_named_whatever_its_tier() {
        let select = |only: &[&str], skip: &[&str]| {
            let own = |names: &[&str]| names.iter().map(ToString::to_string).collect();
            let choice = Choice { only: own(only), skip: own(skip) };
            let steps = choice.select(|step| step.tier == Tier::Test);
            Vec::from_iter(steps.iter().map(|step| step.name))
        };
        assert_eq!(select(&["dist", "clippy"], &[]), ["clippy", "dist"]);
        let usual = select(&[], &["sim", "bench"]);
        assert!(usual.contains(&"test") && !usual.contains(&"sim") && !usual.contains(&"clippy"));
    }

    #[test]
    fn a_part_needs_no_other_parts_server() {
        let steps = Vec::from_iter(STEPS.iter().filter(|step| step.name == "test"));
        let parts = PARTS.iter().filter(|part| part.name == "postgres").collect();
        let needs = list_needs(&steps, &Plan { parts, ..Plan::default() });
        assert_eq!(Vec::from_iter(needs), [Need::Nextest, Need::Tools, Need::Postgres]);
    }

    #[test]
    fn every_step_names_a_part_that_exists() {
        for name in STEPS.iter().filter_map(|step| step.part) {
            assert!(PARTS.iter().any(|part| part.name == name), "{name}");
        }
    }

    #[test]
    fn a_failed_step_is_never_counted_as_nothing() {
        let silent = report(Outcome::Failed(Tally::default(), "rustc said no".into()));
        assert_eq!(silent.tally().failed, 1);
        let tests = Tally { passed: 5, failed: 2, skipped: 0 };
        let counted = report(Outcome::Failed(tests, String::new()));
        assert_eq!(counted.tally(), tests);
        assert_eq!(report(Outcome::NotRun("no network".into())).tally().skipped, 1);
    }

    #[test]
    fn the_exit_code_agrees_with_the_count() {
        let passed = || report(Outcome::Passed(Tally { passed: 1, failed: 0, skipped: 0 }));
        let failed = report(Outcome::Failed(Tally::default(), String::new()));
        let code = |reports: &[Report]| format!("{:?}", print_summary(reports, Skips::default()));
        assert_eq!(code(&[passed()]), format!("{:?}", ExitCode::SUCCESS));
        assert_eq!(code(&[passed(), failed]), format!("{:?}", ExitCode::FAILURE));
    }
}
