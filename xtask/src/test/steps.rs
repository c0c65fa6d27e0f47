//! The table of all steps, in order, and what each one runs.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::process::Command;

use anyhow::Result;
use postrider_servers::{cosmos, mysql};

use self::Tier::{Full, Lint, Test};
use super::change::Files::{self, Clients, Pages, RelayCrates, RustAndSql, RustTests};
use super::needs::Need::{self, Compilers, Cosmos, Mysql, Nextest, Postgres, Python, Tools};
use super::outcome::{Outcome, build_packages, build_test_binaries, judge, run_and_tally};
use super::parts::{ALL_SERVERS, Part};
use super::skips::Skips;
use super::tally::Tally;
use super::{
    azure, blocks, book, clippy, contacts, excluded, guest, junit, last_release, manual, marks,
    network, packagers, platforms, programs, rusqlite, rustdoc, scripts, sign_in, tools,
};
use crate::workspace::{WHOLE_WORKSPACE, Workspace};
use crate::{clients, process, tidy};

/// The command that runs a step. `cargo xtask test --full` runs those of all three.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tier {
    Test,
    Lint,
    Full,
}

/// How much the steps run.
#[derive(Default)]
pub(super) struct Plan {
    /// Whether the slow tests and all schedules of the smoke test are included.
    pub is_full: bool,
    /// A filterset of nextest that narrows the tests further.
    pub filter: Option<String>,
    /// The flags that tell nextest which tests come first, and whether a failure stops it.
    pub nextest_flags: Vec<String>,
    /// How often the steps that repeat are run.
    pub times: u32,
    /// The chosen parts that can run on this machine.
    pub parts: Vec<&'static Part>,
    /// The flags of cargo that select what these parts build.
    pub packages: Vec<String>,
    /// The needs that are met.
    pub available: BTreeSet<Need>,
    /// Whether a plain `cargo test` has run its tests already.
    pub is_after_plain: bool,
    /// The tests that the steps have skipped so far.
    pub skips: RefCell<Skips>,
    /// The tests that nextest has run so far.
    pub cases: RefCell<Vec<junit::Case>>,
}

type Run = fn(&Workspace, &Plan) -> Result<Outcome>;

/// One thing to check.
pub(super) struct Step {
    pub tier: Tier,
    /// As `--only` and `--skip` take it.
    pub name: &'static str,
    /// What it does, for the reader of the output.
    pub what: &'static str,
    /// The part that it belongs to. A step without one runs for any part.
    pub part: Option<&'static str>,
    /// What is installed for it. Without one of these it is skipped.
    pub needs: &'static [Need],
    /// Whether it gets the servers that tests share, and `--times` repeats it.
    pub repeats: bool,
    /// With `--changed`, it is skipped if only such files have changed. `None` lets it always run.
    pub ignored: Option<&'static [Files]>,
    pub run: Run,
}

impl Step {
    const fn new(tier: Tier, name: &'static str, what: &'static str, run: Run) -> Self {
        Self { tier, name, what, part: None, needs: &[], repeats: false, ignored: None, run }
    }

    const fn needs(self, needs: &'static [Need]) -> Self {
        Self { needs, ..self }
    }

    const fn of(self, part: &'static str, needs: &'static [Need]) -> Self {
        Self { part: Some(part), needs, ..self }
    }

    const fn ignores(self, files: &'static [Files]) -> Self {
        Self { ignored: Some(files), ..self }
    }

    const fn with_servers(self) -> Self {
        Self { repeats: true, ..self }
    }
}

/// All steps, in order.
pub(super) const STEPS: &[Step] = &[
    Step::new(Lint, "fmt", "the code is formatted", |at, _| format(at)),
    Step::new(Lint, "clippy", "no warnings in any target with any feature", |at, _| run_clippy(at))
        .needs(&[Compilers]),
    Step::new(Lint, "tidy", "the house rules", |at, _| run_tidy(at)),
    Step::new(Lint, "book", "the pages build; spelling and links are right", |at, _| {
        check_book(at)
    })
    .needs(&[Need::Book]),
    Step::new(Lint, "emulators", "no warnings in the Cosmos DB emulator", |at, _| {
        excluded::lint(at)
    })
    .needs(&[Need::CosmosCrates]),
    Step::new(Lint, "linters", "the linter and the type checker of each client", lint_clients)
        .needs(&[Need::Clients])
        .ignores(&[Pages, RelayCrates]),
    Step::new(Lint, "scripts", "the linters of all other scripts", |at, _| scripts::lint(at))
        .needs(&[Need::Clients, Need::Shellcheck])
        .ignores(&[Pages, RustAndSql]),
    Step::new(Lint, "deny", "licences, banned crates, sources", |at, _| deny(at))
        .needs(&[Need::CosmosCrates, Need::Deny])
        .ignores(&[Pages, Clients, RustAndSql]),
    Step::new(Lint, "doc", "rustdoc has no warnings", |at, _| rustdoc::check(at))
        .needs(&[Compilers])
        .ignores(&[Clients, RustTests]),
    Step::new(Test, "network", "the tests can reach loopback only", |at, _| Ok(network::check(at)))
        .needs(&[Need::Namespace]),
    Step::new(Test, "build", "the programs and the tests", build),
    Step::new(Test, "manual", "the last release's names, pages and files work", |at, _| {
        manual::check(at)
    })
    .of("releases", &[Compilers, Tools, Python, Postgres, Need::Releases])
    .ignores(&[Clients, RustTests]),
    Step::new(Test, "programs", "the last release's Rust programs compile", |at, _| {
        programs::check(at)
    })
    .of("releases", &[Need::Releases])
    .ignores(&[Clients, RustTests]),
    Step::new(Test, "test", "unit and integration tests", run_tests)
        .needs(&[Nextest])
        .with_servers(),
    Step::new(Test, "kafka", "Apache Kafka starts", |_, _| Ok(Outcome::Passed(Tally::default())))
        .of("kafka", &[Need::Kafka])
        .with_servers(),
    Step::new(Test, "mysql", "the tests have MySQL, not only MariaDB", |_, _| check_mysql())
        .of("mysql", &[]),
    Step::new(Test, "sqlserver", "the store on the SQL Server that is named", run_sqlserver_tests)
        .of("sqlserver", &[]),
    Step::new(Test, "cosmos", "the tests of the Cosmos DB emulator", |at, _| excluded::test(at))
        .of("cosmos", &[Cosmos])
        .ignores(&[Pages, Clients]),
    Step::new(Test, "doctest", "the examples in the documentation", |at, _| run_doctests(at))
        .of("system", &[Compilers])
        .ignores(&[Clients, RustTests]),
    Step::new(Test, "blocks", "the shell commands and the SQL in the pages", |at, _| {
        blocks::run(at)
    })
    .of("system", &[Compilers, Tools, Python, Postgres])
    .with_servers()
    .ignores(&[RustTests]),
    Step::new(Test, "clients", "the kit, on the packages of six languages", test_clients)
        .of("clients", &[Compilers, Postgres, Mysql, Cosmos, Need::Clients])
        .with_servers()
        .ignores(&[RustTests]),
    Step::new(Test, "faults", "schedules of faults for each source and sink", run_faults)
        .of("faults", ALL_SERVERS)
        .with_servers(),
    Step::new(Test, "sim", "a hundred seeded scenarios", |at, _| {
        run_smoke(at, "sim", "postrider-simulation", &["--scenarios", "100"])
    })
    .of("faults", &[Compilers])
    .with_servers(),
    Step::new(Full, "aged", "PostgreSQL's tests of loss, on aged clusters", run_aged_tests)
        .of("postgres", &[Nextest, Compilers, Tools, Postgres]),
    Step::new(Full, "contacts", "the sample from Cosmos DB to Service Bus", |at, _| {
        contacts::run(at)
    })
    .of("system", &[Compilers, Tools, Python, Cosmos]),
    Step::new(Full, "azure", "the Bicep files compile and agree with the relay", |at, _| {
        azure::run(at)
    })
    .of("system", &[Compilers, Cosmos, Need::Bicep]),
    Step::new(Full, "sign-in", "each feature that signs in works alone", |at, plan| {
        sign_in::run(at, plan, nextest(at, plan))
    })
    .of("system", &[Nextest, Compilers, Tools, Cosmos]),
    Step::new(Full, "rusqlite", "the oldest and the newest rusqlite work", |at, _| {
        rusqlite::run(at)
    })
    .of("system", &[Need::Rusqlites]),
    Step::new(Full, "platforms", "the Rust code compiles for Windows and macOS", |at, _| {
        platforms::run(at)
    })
    .of("system", &[Need::Platforms]),
    Step::new(Full, "hostile", "peers that misbehave: memory, aborts, other sinks", |at, _| {
        run_hostile_smoke(at)
    })
    .of("faults", &[Compilers, Tools, Postgres]),
    Step::new(Full, "dist", "the packages are made of the tests' binary, and tried", |at, _| {
        run_dist_smoke(at)
    })
    .of("system", &[Compilers, Tools, Postgres, Need::Clients, Need::Packagers]),
    Step::new(Full, "guest", "the packages run under systemd and Docker", |at, _| guest::check(at))
        .of("system", &[Compilers, Tools, Need::Packagers, Need::LastRelease, Need::Guest]),
    Step::new(Full, "bench", "every benchmark runs (nothing is judged)", |at, _| {
        run_smoke(at, "bench", "postrider-bench", &["all", "--smoke"])
    })
    .of("faults", ALL_SERVERS),
    Step::new(Full, "upgrade", "an upgrade from the last release, and its events", run_upgrades)
        .of("releases", UPGRADE_NEEDS),
];

const UPGRADE_NEEDS: &[Need] = &[
    Nextest,
    Compilers,
    Tools,
    Postgres,
    Mysql,
    Cosmos,
    Need::Kafka,
    Need::Rabbitmq,
    Need::Redis,
    Need::Prometheus,
    Need::LastRelease,
];

const NO_PART: &str = "no part can run on this machine";

fn build(workspace: &Workspace, plan: &Plan) -> Result<Outcome> {
    if plan.parts.is_empty() {
        return Ok(Outcome::NotRun(NO_PART.to_owned()));
    }
    build_packages(workspace, &plan.packages).map(|_| Outcome::Passed(Tally::default()))
}

fn format(workspace: &Workspace) -> Result<Outcome> {
    let mut command = workspace.cargo();
    command.args(["fmt", "--all", "--check", "--", "--color", "never"]);
    match explain_missing_component(workspace, "fmt", "rustfmt") {
        Some(reason) => Ok(Outcome::NotRun(reason)),
        None => run_and_tally("fmt", &mut command),
    }
}

fn run_clippy(workspace: &Workspace) -> Result<Outcome> {
    if let Some(reason) = explain_missing_component(workspace, "clippy", "clippy") {
        return Ok(Outcome::NotRun(reason));
    }
    let name = clippy::choose_command();
    // A build takes only what the tests run. They include the code of every program.
    let targets: &[&str] =
        if name == "build" { &["--tests", "--examples"] } else { &["--all-targets"] };
    clippy::run("clippy", workspace.cargo().arg(name).args(WHOLE_WORKSPACE).args(targets))
}

fn run_tidy(workspace: &Workspace) -> Result<Outcome> {
    let findings = tidy::check(workspace)?;
    if findings.is_empty() {
        return Ok(Outcome::Passed(Tally::default()));
    }
    let lines: Vec<String> = findings.iter().map(ToString::to_string).collect();
    Ok(Outcome::Failed(Tally::default(), lines.join("\n") + "\n"))
}

fn check_book(workspace: &Workspace) -> Result<Outcome> {
    if let Some(reason) = book::explain_missing() {
        return Ok(Outcome::NotRun(reason));
    }
    Ok(match book::build(workspace) {
        Ok(_) => Outcome::Passed(Tally::default()),
        Err(error) => Outcome::Failed(Tally::default(), format!("{error:#}\n")),
    })
}

fn lint_clients(workspace: &Workspace, plan: &Plan) -> Result<Outcome> {
    let mut outcome = run_and_tally("linters", &mut clients::kit(workspace, "lint", plan.is_full))?;
    // Lints are not tests.
    if let Outcome::Passed(tally) | Outcome::Failed(tally, _) = &mut outcome {
        tally.passed = 0;
    }
    Ok(outcome)
}

fn test_clients(workspace: &Workspace, plan: &Plan) -> Result<Outcome> {
    let mut command = clients::kit(workspace, "test", plan.is_full);
    command.arg("--binary").arg(build_packages(workspace, &plan.packages)?.join("postrider"));
    let finished = process::run("clients", command.arg("--emulator").arg(cosmos::find_program()?))?;
    plan.skips.borrow_mut().add_output(&finished.output);
    Ok(judge(finished))
}

fn deny(workspace: &Workspace) -> Result<Outcome> {
    // Advisories need a database from outside: whoever releases runs them.
    let mut command = workspace.cargo();
    command.args(["deny", "--workspace", "--all-features", "check"]);
    match run_and_tally("deny", command.args(["licenses", "bans", "sources"]))? {
        Outcome::Passed(_) => run_and_tally("deny", &mut excluded::deny(workspace)),
        other => Ok(other),
    }
}

fn run_tests(workspace: &Workspace, plan: &Plan) -> Result<Outcome> {
    if plan.parts.is_empty() {
        return Ok(Outcome::NotRun(NO_PART.to_owned()));
    }
    if plan.parts.iter().all(|part| part.name == "clients") {
        // Its tests are in other languages, and have a step of their own.
        return Ok(Outcome::Passed(Tally::default()));
    }
    let mut command = nextest(workspace, plan);
    command.arg("--run-ignored=all");
    let narrower = plan.filter.as_deref().unwrap_or("all()");
    let skipped_before = plan.skips.borrow().count();
    for filter in marks::select_tests(workspace, plan)? {
        command.arg(format!("--filterset=({filter}) & ({narrower})"));
    }
    let mut outcome = junit::run(workspace, plan, &mut command)?;
    if let Outcome::Passed(tally) | Outcome::Failed(tally, _) = &mut outcome {
        tally.skipped = plan.skips.borrow().count() - skipped_before;
    }
    Ok(outcome)
}

/// Runs the tests of loss of the three PostgreSQL sources again. Each starts a server of its own,
/// whose transaction ids wrap around during the test.
fn run_aged_tests(workspace: &Workspace, plan: &Plan) -> Result<Outcome> {
    // The tests in `aged` modules age their servers themselves.
    const TESTS: &str = "default() & package(/^postrider-(store|source)-postgres/) & kind(test) \
        - test(/(^|::)aged(::|_)/)";
    let mut command = nextest(workspace, plan);
    command.args(["-E", TESTS]).env("POSTRIDER_TEST_AGED", "1");
    junit::run(workspace, plan, &mut command)
}

/// Runs the tests that need the last release's real binary.
fn run_upgrades(workspace: &Workspace, plan: &Plan) -> Result<Outcome> {
    const TESTS: &str = "package(postrider-cli) & (test(/^rolling_upgrade::/) \
        | test(/^releases::events::(brokers|changes|outboxes)::/) \
        | test(a_relay_of_another_version))";
    let binary = last_release::build_binary(workspace, &last_release::read_commit(workspace)?)?;
    let mut command = nextest(workspace, plan);
    command.args(["--run-ignored=all", "-E", TESTS]).env("POSTRIDER_OLD_BINARY", binary);
    junit::run(workspace, plan, &mut command)
}

/// The randomized tests of loss have a short form by default. These counts give the long one.
const FULL_COUNTS: [(&str, &str); 2] =
    [("POSTRIDER_WAL_CASES", "2000"), ("POSTRIDER_WAL_SCHEDULES", "20")];

fn nextest(workspace: &Workspace, plan: &Plan) -> Command {
    let mut command = workspace.cargo();
    command.args(["nextest", "run"]).args(&plan.nextest_flags).args(&plan.packages);
    if std::env::var_os("NEXTEST_TEST_THREADS").is_none() {
        // Many tests wait for a server, so four more than there are cores keep the cores busy.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        command.arg(format!("--test-threads={}", cores + 4));
    }
    if plan.is_full {
        command.envs(FULL_COUNTS.into_iter().filter(|(name, _)| std::env::var_os(name).is_none()));
    }
    command
}

fn check_mysql() -> Result<Outcome> {
    if !mysql::is_stand_in() {
        return Ok(Outcome::Passed(Tally::default()));
    }
    let reason = "there is no micromamba to install MySQL, so MariaDB stands in for it";
    Ok(Outcome::NotRun(reason.to_owned()))
}

fn run_doctests(workspace: &Workspace) -> Result<Outcome> {
    let mut command = workspace.cargo();
    command.args(["test", "--doc", "--workspace", "--all-features", "--locked"]);
    run_and_tally("doctest", command.arg("--no-fail-fast"))
}

/// No SQL Server can be installed here: whoever has one names it; its tests are run again alone.
fn run_sqlserver_tests(workspace: &Workspace, _: &Plan) -> Result<Outcome> {
    if std::env::var_os("POSTRIDER_TEST_SQLSERVER").is_none_or(|text| text.is_empty()) {
        let reason = "POSTRIDER_TEST_SQLSERVER names no server; nothing was tried on SQL Server";
        return Ok(Outcome::NotRun(reason.to_owned()));
    }
    let mut command = workspace.cargo();
    command.args(["test", "--locked", "--no-fail-fast", "--package=postrider-store-sqlserver"]);
    for package in ["postrider", "postrider-cli"] {
        command.args([format!("--package={package}"), format!("--features={package}/sqlserver")]);
    }
    command.args(["--", "--include-ignored", "sql::behaviour::", "server::suites::"]);
    run_and_tally("sqlserver", command.args(["server::guards::", "sqlserver_outbox", "sql_server"]))
}

fn run_faults(workspace: &Workspace, plan: &Plan) -> Result<Outcome> {
    let flags: &[&str] =
        if plan.is_full { &["--smoke"] } else { &["--smoke", "--short", "--jobs=3"] };
    run_smoke(workspace, "faults", "postrider-faults", flags)
}

fn run_hostile_smoke(workspace: &Workspace) -> Result<Outcome> {
    let binaries = build_test_binaries(workspace)?;
    let mut command = Command::new(binaries.join("xtask"));
    command.args(["hostile", "--smoke", "--binary"]).arg(binaries.join("postrider"));
    run_and_tally("hostile", &mut command)
}

fn run_dist_smoke(workspace: &Workspace) -> Result<Outcome> {
    if let Some(reason) = packagers::explain_missing().or_else(packagers::explain_no_sandbox) {
        return Ok(Outcome::NotRun(reason));
    }
    let binaries = build_test_binaries(workspace)?;
    let mut command = Command::new(binaries.join("xtask"));
    command.args(["dist", "--smoke", "--binary"]).arg(binaries.join("postrider"));
    run_and_tally("dist", &mut command)
}

/// Runs a program of the tests' own build.
fn run_smoke(workspace: &Workspace, name: &str, program: &str, flags: &[&str]) -> Result<Outcome> {
    let flags_of_build = [&WHOLE_WORKSPACE[..], &["--bin", program]].concat();
    let program = build_packages(workspace, &flags_of_build)?.join(program);
    run_and_tally(name, workspace.command(program).args(flags))
}

/// Says so if the toolchain lacks the optional component that has this command.
fn explain_missing_component(workspace: &Workspace, name: &str, component: &str) -> Option<String> {
    let reason = format!("the toolchain lacks it: rustup component add {component}");
    (!tools::has_cargo_command(workspace, name)).then_some(reason)
}
