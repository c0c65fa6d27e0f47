//! Runs a set-up for a long time, and checks that nothing is lost and nothing keeps growing.
//!
//! Invariant: only `retention` is shorter than its default. A shorter `prune_every` would hide a
//! retention that cannot keep up.

mod database;
mod load;
mod picture;
mod series;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use postrider_conformance::oracle::Verdict;
use postrider_servers::relay::read_proc_kib;
use postrider_servers::wait::Wait;

use self::database::Database;
use self::load::{Inbox, Written};
use self::series::{Samples, Unit};
use crate::figure::{Figure, print_figures};
use crate::relays::{Relay, STOP_WITHIN, build_command};
use crate::sources::{SQLITE, SourceKind};

const WRITERS: u32 = 4;
const SAMPLE_EVERY: Duration = Duration::from_secs(5);
/// The second relay restarts once in this many samples, by SIGTERM and SIGKILL in turn.
const SAMPLES_PER_RESTART: u32 = 9;
/// Tables shrink once a minute, so a shorter run could not tell growth from that rhythm.
const MIN_JUDGED_MINUTES: u32 = 10;
/// The wait for the last events, after the writers have ended.
const PATIENCE: Duration = Duration::from_secs(300);

/// The flags of a soak.
#[derive(clap::Args)]
pub struct Plan {
    /// The store: sqlite, postgres-feed, postgres-wal, mysql or mariadb
    #[arg(long, value_enum, default_value_t = SQLITE)]
    source: SourceKind,
    /// How long to write. Growth is judged from 10 minutes on
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
    /// How many events to commit in a second
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// The SVG file for the picture of all series
    #[arg(long, default_value = "target/soak.svg")]
    picture: PathBuf,
    /// Print a line of JSON per figure
    #[arg(long)]
    json: bool,
    /// The relay binary. Default: the one next to this program
    #[arg(long)]
    pub postrider: Option<PathBuf>,
}

/// What the relays of a soak share.
struct Deployment<'a> {
    binary: &'a Path,
    folder: &'a Path,
    config: PathBuf,
}

impl Deployment<'_> {
    fn init(&self) -> Result<()> {
        let done = build_command(self.binary, &self.config, "init").output().context("run init")?;
        ensure!(done.status.success(), "init failed: {}", String::from_utf8_lossy(&done.stderr));
        Ok(())
    }

    fn start(&self, number: usize) -> Result<Relay> {
        let command = build_command(self.binary, &self.config, "run");
        let relay = Relay::spawn(command, self.folder, number)?;
        relay.await_start().map(|()| relay)
    }
}

/// Runs a soak, draws its picture, and prints its figures.
///
/// # Errors
/// When a server or a relay does not start or ends by itself, or an append fails.
pub fn run(plan: &Plan, binary: &Path) -> Result<ExitCode> {
    let folder = tempfile::tempdir().context("make a folder")?;
    let database = Database::start(plan.source, folder.path())?;
    let began = Instant::now();
    let inbox = Inbox::start(began)?;
    let config = folder.path().join("postrider.toml");
    let text = format!(
        "[source]\n{}\n[[sink]]\nfrom = 'oldest'\n{}\n\
         [relay]\nretention = '20s'\n[admin]\nlisten = 'off'\n",
        database.format_settings(),
        inbox.format_settings()
    );
    std::fs::write(&config, text).context("write the configuration")?;
    let deployment = Deployment { binary, folder: folder.path(), config };
    deployment.init()?;
    let mut relays = [deployment.start(0)?, deployment.start(1)?];

    let length = Duration::from_secs(60) * plan.minutes;
    let until = Instant::now() + length;
    let interval = Duration::from_secs(WRITERS.into()) / plan.rate;
    let (samples, written) = std::thread::scope(|scope| {
        let database = &database;
        let write = |name| scope.spawn(move || load::write(database, name, began, interval, until));
        let writers = Vec::from_iter((0..WRITERS).map(write));
        let samples = watch(&deployment, &mut relays, database, &inbox, until);
        let join = |writer: std::thread::ScopedJoinHandle<'_, _>| {
            writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        (samples, writers.into_iter().map(join).collect::<Result<Vec<Written>>>())
    });
    let (samples, written) = (samples?, written?);

    let title = format!("{}, {} events a second, {} min", plan.source, plan.rate, plan.minutes);
    std::fs::write(&plan.picture, picture::draw(&title, &samples.series))
        .with_context(|| format!("write {}", plan.picture.display()))?;
    let mut figures = judge_events(&database, &inbox, written, plan)?;
    let is_judged = plan.minutes >= MIN_JUDGED_MINUTES;
    figures.extend(samples.series.iter().map(|series| series.judge(is_judged)));
    if !is_judged {
        eprintln!("growth is not judged in a soak of less than {MIN_JUDGED_MINUTES} minutes");
    }
    Ok(print_figures(&figures, plan.json))
}

/// Takes samples and restarts the second relay. The first one lives throughout, and is measured.
fn watch(
    deployment: &Deployment<'_>,
    relays: &mut [Relay; 2],
    database: &Database,
    inbox: &Inbox,
    until: Instant,
) -> Result<Samples> {
    let mut samples = Samples::default();
    let mut number = 0;
    while Instant::now() + SAMPLE_EVERY <= until {
        std::thread::sleep(SAMPLE_EVERY);
        for relay in &mut *relays {
            if let Some(status) = relay.try_wait()? {
                bail!("relay {} ended with {status}:\n{}", relay.number, relay.read_log()?);
            }
        }
        let process = relays[0].process_id();
        let memory = read_proc_kib(process, "status", "VmRSS:")? as f64 / 1_024.0;
        samples.add("relay's memory", Unit::Mebibytes, memory);
        let open = std::fs::read_dir(format!("/proc/{process}/fd")).context("list descriptors")?;
        samples.add("relay's descriptors", Unit::Descriptors, open.count() as f64);
        samples.add("latency, p99", Unit::Milliseconds, inbox.take_p99_ms());
        for (table, unit, size) in database.measure_tables()? {
            samples.add(&table, unit, size);
        }
        number += 1;
        if number % SAMPLES_PER_RESTART == 0 {
            let second = &mut relays[1];
            if second.number.is_multiple_of(2) {
                second.stop(STOP_WITHIN)?
            } else {
                second.kill()?
            }
            *second = deployment.start(second.number + 1)?;
        }
    }
    Ok(samples)
}

/// Waits for the last events, and then asks the oracle.
fn judge_events(
    database: &Database,
    inbox: &Inbox,
    written: Vec<Written>,
    plan: &Plan,
) -> Result<Vec<Figure>> {
    let poisons: u64 = written.iter().map(|one| one.poisons).sum();
    let appended = Vec::from_iter(written.into_iter().flat_map(|one| one.events));
    let wait = Wait::new("all events arrive", PATIENCE).every(Duration::from_secs(1));
    let (verdict, parked) = loop {
        let verdict = inbox.compare(&appended);
        let parked = database.count_dead_letters()?;
        if verdict.missing == 0 && parked >= poisons || wait.pause().is_err() {
            break (verdict, parked);
        }
    };
    let Verdict { appended, missing, inversions, phantom, altered, duplicates, .. } = verdict;
    let count =
        |name, value: u64, goal| Figure::at_most("soak", name, value as f64, "events", goal);
    Ok(vec![
        count("committed", appended, None),
        count("missing", missing, Some(0.0)),
        count("inversions", inversions, Some(0.0)),
        count("phantom", phantom, Some(0.0)),
        count("altered", altered, Some(0.0)),
        count("duplicates", duplicates, None),
        count("dead letters, minus poison events", parked.abs_diff(poisons), Some(0.0)),
        Figure::at_most("soak", "rate", appended as f64 / f64::from(60 * plan.minutes), "/s", None),
    ])
}
