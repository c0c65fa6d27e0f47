//! The fault runner's command line; `cargo xtask faults` builds everything and calls it.
//!
//! Invariant: exit code 0 means that every promise was kept in every schedule.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use postrider_faults::driver::to_exit_code;
use postrider_faults::figure::print_figures;
use postrider_faults::run_plan::{self, RunPlan};
use postrider_faults::schedule::create_rng;
use postrider_faults::sinks::{self, SinkKind, feed, jsonl, kafka, webhook};
use postrider_faults::sources::{self, MYSQL, POSTGRES_FEED, POSTGRES_WAL, SQLITE, SourceKind};
use postrider_faults::writer::sqlite::WriterTask;
use postrider_faults::{field, namespace, ordinary, outage, rolling, soak, writer};

/// Schedules of brokers in the smoke test: one in which each is killed, one in which it refuses
/// events, one of a relay that dies.
const SMOKE_OF_BROKERS: [u64; 3] = [1, 9, 10];
/// Sources and sinks with `--control` in the smoke test.
const SMOKE_OF_CONTROL: [(SourceKind, SinkKind); 2] =
    [(SQLITE, jsonl::KIND), (POSTGRES_WAL, webhook::KIND)];
/// Sources with `--routing` in the smoke test.
const SMOKE_OF_ROUTING: [SourceKind; 4] = [SQLITE, POSTGRES_FEED, POSTGRES_WAL, MYSQL];
/// Schedules per source and sink in the smoke test, evenly spread: with each sink other themes.
const SMOKE_SCHEDULES: u64 = 4;
/// Schedules of ordinary work in the smoke test, and in the short one.
const SMOKE_OF_ORDINARY: usize = 12;
const SHORT_SMOKE_OF_ORDINARY: usize = 4;

/// A short outage, in the smoke test.
const SMOKE_OUTAGE: Duration = Duration::from_secs(2);
const SMOKE_BACKLOG: u64 = 2_000;

const EXAMPLES: &str = "Examples:
  cargo xtask faults --smoke
  cargo xtask faults --source postgres-feed --sink webhook --schedules 300 --seed 7 --json
  cargo xtask faults --source sqlite --seed 7 --schedules 1000 --from 400    go on where it stopped
  cargo xtask faults --source postgres-feed --sink jsonl --seed 7 --only 15  play one again
  cargo xtask faults --source postgres-wal --sink webhook --schedules 100 --events 10000
  cargo xtask faults --source sqlite --sink servicebus --schedules 100       against the emulator
  cargo xtask faults --source postgres-wal --sink nats --schedules 100       against a real server,
                                                             also rabbitmq, kafka and redis
  cargo xtask faults --source cosmos --sink servicebus --schedules 100       between two emulators
  cargo xtask faults --source postgres-changes --sink nats --schedules 90    a replica of 12 tables
  cargo xtask faults --source postgres-changes --sink nats --schedules 10 --large
  cargo xtask faults --source postgres-feed --schedules 60 --control         with an operator
  cargo xtask faults --source sqlite --sink http-feed --schedules 60         the feed over HTTP
  cargo xtask faults --source mariadb --sink webhook --schedules 60          also mysql
  cargo xtask faults --source postgres-wal --routing --schedules 10          filters, rate, delays
  cargo xtask faults --sink nats --busy-keys --schedules 60                  also kafka
  cargo xtask faults field --source postgres-wal --cause password --schedules 10
  cargo xtask faults field --source postgres-changes --copies --schedules 40 dumps, clones, moves
  cargo xtask faults --source fleet --schedules 60 --jobs 3                  40 members, 3 relays
  cargo xtask faults ordinary --schedules 100                                no faults, no halts
  cargo xtask faults soak --source mysql --minutes 30                        nothing may grow
  cargo xtask faults takeover
  cargo xtask faults takeover --source cosmos
  cargo xtask faults outage --sink nats --seconds 60 --events 100000";

/// Runs the real relay under injected faults and checks what was delivered.
#[derive(Parser)]
#[command(name = "cargo xtask faults", args_conflicts_with_subcommands = true)]
#[command(after_help = EXAMPLES)]
struct Cli {
    #[command(flatten)]
    schedules: ScheduleArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Args)]
struct ScheduleArgs {
    /// Where the events come from
    #[arg(long, value_enum, default_value_t = SQLITE)]
    source: SourceKind,
    /// The sink. Default: webhook, then jsonl; servicebus for cosmos; nats for postgres-changes
    #[arg(long, value_enum)]
    sink: Option<SinkKind>,
    /// How many schedules to run. Default: one for each fault theme
    #[arg(long)]
    schedules: Option<u64>,
    /// The run's seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of the first schedule, to continue an interrupted run
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run only this schedule, for example to replay a failure
    #[arg(long, conflicts_with_all = ["from", "schedules"])]
    only: Option<u64>,
    /// Run a few schedules for each source and sink, short outages, and operators' mistakes
    #[arg(long, conflicts_with_all = ["only", "from", "schedules", "sink", "source"])]
    smoke: bool,
    /// With --smoke, run only one schedule for each source and each sink
    #[arg(long, requires = "smoke")]
    short: bool,
    /// The minimum number of events per schedule, appended by 16 writers; only for postgres-wal
    #[arg(long, conflicts_with = "smoke")]
    events: Option<u64>,
    /// Also run pause, resume, reload, drain and move commands throughout; not for cosmos
    #[arg(long, conflicts_with = "smoke")]
    control: bool,
    /// Run three relays and four webhooks, with filters, a rate, and events for later
    #[arg(long, conflicts_with_all = ["smoke", "control", "events", "large"])]
    routing: bool,
    /// Write 1,000,000 changes and a 1 GB transaction, one schedule at a time. Needs about 5 GB of
    /// memory; only for postgres-changes
    #[arg(long, conflicts_with = "smoke")]
    large: bool,
    /// Run Kafka as three nodes with min.insync.replicas=2; only with --sink kafka
    #[arg(long, conflicts_with = "smoke")]
    cluster: bool,
    /// Write to a few keys, refuse events in mid-chain, and kill the broker. Fails unless
    /// a key's events were in flight together; only from sqlite to nats or kafka
    #[arg(long, conflicts_with_all = ["smoke", "routing", "control"])]
    busy_keys: bool,
    /// How many schedules to run at once
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// End with one line of JSON on standard output
    #[arg(long)]
    json: bool,
    /// The relay binary, built with the feature failpoints. Default: the one next to this program
    #[arg(long)]
    postrider: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Command {
    /// Simulates operator mistakes, such as revoked permissions, and copies of a database. Measures
    /// how long /readyz is wrong and how soon events flow again. Ends with one line of JSON
    Field(field::Plan),
    /// Runs ordinary work without faults, in many configurations. Any halt, warning or changed
    /// event id is a failure. Ends with one line of JSON
    Ordinary(ordinary::Plan),
    /// Runs steady writers and two relays for a long time. Fails if an event is lost, or if memory,
    /// descriptors, a table or the latency keep rising
    Soak(soak::Plan),
    /// Measures how fast another relay takes over all partitions, after kill -9 and after SIGTERM
    Takeover {
        /// The source: sqlite, or cosmos with twelve ranges (kill -9 only)
        #[arg(long, value_enum, default_value_t = SQLITE)]
        source: SourceKind,
        /// How many times to measure each case
        #[arg(long, default_value_t = 9)]
        rounds: usize,
        /// Print a line of JSON per figure
        #[arg(long)]
        json: bool,
        /// The relay binary. Default: the one next to this program
        #[arg(long)]
        postrider: Option<PathBuf>,
    },
    /// Measures how soon delivery resumes after an outage, for 1 to 100 keys in 1 to 24 partitions
    Resume {
        /// The sink. Default: each network sink in turn
        #[arg(long, value_enum)]
        sink: Option<SinkKind>,
        /// How long the outage lasts, in seconds
        #[arg(long, default_value_t = 100)]
        seconds: u64,
        /// Print a line of JSON per figure
        #[arg(long)]
        json: bool,
        /// The relay binary. Default: the one next to this program
        #[arg(long)]
        postrider: Option<PathBuf>,
    },
    /// Restarts three relays in turn under load: lease moves, duplicates and latency
    Rolling {
        /// How many restarts
        #[arg(long, default_value_t = 30)]
        rounds: usize,
        /// Print a line of JSON per figure
        #[arg(long)]
        json: bool,
        /// The relay binary. Default: the one next to this program
        #[arg(long)]
        postrider: Option<PathBuf>,
    },
    /// Stops a broker while a backlog grows. Measures attempts, log lines, memory, and how soon the
    /// backlog is delivered afterwards
    Outage {
        /// The broker. Default: each broker in turn
        #[arg(long, value_enum)]
        sink: Option<SinkKind>,
        /// How long the outage lasts, in seconds
        #[arg(long, default_value_t = 60)]
        seconds: u64,
        /// How many events to append during the outage
        #[arg(long, default_value_t = 100_000)]
        events: u64,
        /// Print a line of JSON per figure
        #[arg(long)]
        json: bool,
        /// The relay binary. Default: the one next to this program
        #[arg(long)]
        postrider: Option<PathBuf>,
    },
    /// Writes events, as an application does
    #[command(hide = true)]
    Writer {
        database: PathBuf,
        #[arg(long)]
        busy_keys: bool,
        #[arg(long)]
        length_ms: u64,
        #[arg(long)]
        largest: usize,
        #[arg(long)]
        name: String,
        #[arg(long)]
        seed: u64,
        #[arg(long)]
        index: u64,
    },
    /// Writes events to a server, as an application does
    #[command(hide = true)]
    PostgresWriter {
        url: String,
        #[arg(long)]
        length_ms: u64,
        #[arg(long)]
        largest: usize,
        #[arg(long)]
        name: String,
        #[arg(long)]
        seed: u64,
        #[arg(long)]
        index: u64,
        #[arg(long)]
        retries: bool,
        #[arg(long)]
        events: Option<u64>,
    },
    /// Writes events to MySQL, as an application does
    #[command(hide = true)]
    MysqlWriter(writer::mysql::WriterTask),
    /// Holds a transaction open that has written events
    #[command(hide = true)]
    PostgresHolder {
        url: String,
        #[arg(long)]
        length_ms: u64,
        #[arg(long)]
        seed: u64,
        #[arg(long)]
        index: u64,
        #[arg(long)]
        prepared: bool,
    },
    /// Holds the database's write lock
    #[command(hide = true)]
    HoldLock {
        database: PathBuf,
        #[arg(long)]
        length_ms: u64,
    },
}

fn main() -> ExitCode {
    run(Cli::parse()).unwrap_or_else(|error| {
        eprintln!("faults: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(cli: Cli) -> Result<ExitCode> {
    match cli.command {
        Some(Command::Field(plan)) => {
            namespace::enter()?;
            field::run(&plan, &find_binary(plan.postrider.clone())?)
        }
        Some(Command::Ordinary(plan)) => {
            ordinary::run(&plan, &find_binary(plan.postrider.clone())?)
        }
        Some(Command::Soak(plan)) => soak::run(&plan, &find_binary(plan.postrider.clone())?),
        Some(Command::Writer { database, busy_keys, length_ms, largest, name, seed, index }) => {
            let length = Duration::from_millis(length_ms);
            let task = WriterTask { database: &database, name: &name, length, largest, busy_keys };
            writer::sqlite::run(task, create_rng(seed, index, &name))?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::PostgresWriter {
            url,
            length_ms,
            largest,
            name,
            seed,
            index,
            retries,
            events,
        }) => {
            let length = Duration::from_millis(length_ms);
            let task = writer::postgres::WriterTask {
                url: &url,
                name: &name,
                length,
                retries,
                events,
                largest,
            };
            writer::postgres::run(task, create_rng(seed, index, &name))?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::MysqlWriter(task)) => task.run().map(|()| ExitCode::SUCCESS),
        Some(Command::PostgresHolder { url, length_ms, seed, index, prepared }) => {
            let length = Duration::from_millis(length_ms);
            let rng = create_rng(seed, index, "holder");
            writer::postgres::hold_open(&url, length, prepared, rng)?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::HoldLock { database, length_ms }) => {
            writer::sqlite::hold_lock(&database, Duration::from_millis(length_ms))?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::Takeover { source, rounds, json, postrider }) => {
            ensure!(rounds > 0, "--rounds is 0; measure at least once");
            source.measure_takeovers(&find_binary(postrider)?, rounds, json)
        }
        Some(Command::Resume { sink, seconds, json, postrider }) => {
            let length = Duration::from_secs(seconds);
            Ok(print_figures(&outage::resume::run(sink, length, &find_binary(postrider)?)?, json))
        }
        Some(Command::Rolling { rounds, json, postrider }) => {
            ensure!(rounds > 0, "--rounds is 0; measure at least once");
            Ok(print_figures(&rolling::run(&find_binary(postrider)?, rounds)?, json))
        }
        Some(Command::Outage { sink, seconds, events, json, postrider }) => {
            ensure!(seconds > 0 && events > 0, "--seconds and --events: give at least 1");
            let sinks = sink.map_or(list_brokers().collect(), |sink| vec![sink]);
            let length = Duration::from_secs(seconds);
            measure_outages(&sinks, length, events, true, json, &find_binary(postrider)?)
        }
        None => run_schedules(&cli.schedules),
    }
}

/// Measures an outage of each broker, one after the other.
fn measure_outages(
    sinks: &[SinkKind],
    length: Duration,
    events: u64,
    judges_times: bool,
    json: bool,
    binary: &Path,
) -> Result<ExitCode> {
    let mut met = true;
    for sink in sinks {
        let figures =
            outage::run(outage::Plan { sink: *sink, length, events, judges_times }, binary);
        for figure in figures.with_context(|| format!("an outage of {sink}"))? {
            met &= print_figures(&[figure], json) == ExitCode::SUCCESS;
        }
    }
    Ok(to_exit_code(met))
}

fn find_binary(given: Option<PathBuf>) -> Result<PathBuf> {
    let beside = || -> Result<PathBuf> {
        Ok(std::env::current_exe().context("find the own binary")?.with_file_name("postrider"))
    };
    let path = given.map_or_else(beside, Ok)?;
    ensure!(path.is_file(), "there is no relay at {}: build it first", path.display());
    std::path::absolute(path).context("find the relay's binary")
}

fn check_flags(args: &ScheduleArgs) -> Result<()> {
    ensure!(args.jobs > 0, "--jobs is 0; run at least one schedule at a time");
    let has_extras = args.control || args.events.is_some();
    let is_feed = args.sink == Some(feed::KIND);
    ensure!(!is_feed || !has_extras, "--control and --events are not for --sink http-feed");
    let profile = args.source.profile();
    let counted = args.events.is_none() || profile.can_count_events;
    ensure!(counted, "--events is for --source postgres-wal, not {}", args.source);
    ensure!(!args.control || profile.can_be_controlled, "--control is not for {}", args.source);
    ensure!(!args.cluster || args.sink == Some(kafka::KIND), "--cluster is for --sink kafka");
    let has_chains = args.sink.is_some_and(|sink| [sinks::nats::KIND, kafka::KIND].contains(&sink));
    let can_be_busy = has_chains && args.source == SQLITE;
    ensure!(!args.busy_keys || can_be_busy, "--busy-keys is for sqlite, with --sink nats or kafka");
    if profile.has_replica {
        let is_own = args.sink.is_none_or(|sink| profile.sinks.contains(&sink));
        ensure!(is_own, "from {}, use --sink {}", args.source, profile.sinks[0]);
    } else {
        ensure!(!args.large, "--large is for --source postgres-changes, not {}", args.source);
    }
    let is_webhook = args.sink.is_none_or(|sink| sink == webhook::KIND);
    ensure!(!args.routing || is_webhook, "--routing is for --sink webhook");
    Ok(())
}

fn run_schedules(args: &ScheduleArgs) -> Result<ExitCode> {
    check_flags(args)?;
    let kafka_nodes = if args.cluster { 3 } else { 1 };
    let binary = find_binary(args.postrider.clone())?;
    namespace::enter()?;
    let usual = list_runs(args).into_iter().map(|run| (run, args.control));
    let is_whole_smoke = args.smoke && !args.short;
    let controlled = SMOKE_OF_CONTROL.into_iter().filter(|_| is_whole_smoke);
    let controlled = controlled.map(|(source, sink)| ((source, sink, vec![0, 4]), true));
    let ScheduleArgs { seed, events, large, json, routing, .. } = *args;
    let jobs = if large { 1 } else { args.jobs };
    let to_plan = |((source, sink, indices), control)| RunPlan {
        source,
        sink,
        seed,
        indices,
        events,
        control,
        routing,
        judges_times: !args.smoke,
        large,
        kafka_nodes,
        busy_keys: args.busy_keys,
        jobs,
        json,
    };
    let (fleets, plans): (Vec<_>, Vec<_>) = usual
        .chain(controlled)
        .map(to_plan)
        .partition(|plan| args.smoke && plan.source == sources::FLEET);
    // A short run has one schedule, so the runs themselves take turns at the jobs.
    let at_once = if args.short { jobs } else { 1 };
    let mut code = run_plan::run_all(&plans, at_once, &binary);
    // A fleet's relays would lose their leases beside other schedules, so each runs alone.
    let fleets = Vec::from_iter(fleets.into_iter().map(|plan| RunPlan { jobs: 1, ..plan }));
    if run_plan::run_all(&fleets, 1, &binary) != ExitCode::SUCCESS {
        code = ExitCode::FAILURE;
    }
    if args.smoke {
        let schedules = if args.short { SHORT_SMOKE_OF_ORDINARY } else { SMOKE_OF_ORDINARY };
        let plan = ordinary::Plan { schedules, seed, from: 0, jobs, postrider: None };
        if ordinary::run(&plan, &binary)? != ExitCode::SUCCESS {
            code = ExitCode::FAILURE;
        }
    }
    if is_whole_smoke {
        let met = measure_outages(
            &Vec::from_iter(list_brokers()),
            SMOKE_OUTAGE,
            SMOKE_BACKLOG,
            false,
            false,
            &binary,
        )?;
        let routed = SMOKE_OF_ROUTING.map(|source| RunPlan {
            routing: true,
            ..to_plan(((source, webhook::KIND, vec![0]), false))
        });
        let all = [met, run_plan::run_all(&routed, jobs, &binary), field::run_smoke(&binary)?];
        code = all.into_iter().find(|one| *one != ExitCode::SUCCESS).unwrap_or(code);
    }
    Ok(code)
}

/// Each source with each sink to run, and the numbers of the schedules.
fn list_runs(args: &ScheduleArgs) -> Vec<(SourceKind, SinkKind, Vec<u64>)> {
    if args.smoke {
        if args.short {
            return list_short_runs();
        }
        // An election takes too long for the short run.
        let failovers = sinks::redis_group::KINDS.map(|sink| (SQLITE, sink, vec![2]));
        return list_smoke_runs().into_iter().chain(failovers).collect();
    }
    let indices = match args.only {
        Some(only) => vec![only],
        None => {
            let count = args.schedules.unwrap_or(args.source.profile().themes);
            (args.from..args.from.saturating_add(count)).collect()
        }
    };
    let sink = args.sink.or(args.routing.then_some(webhook::KIND));
    let sinks = sink.map_or(args.source.profile().sinks.to_vec(), |sink| vec![sink]);
    sinks.into_iter().map(|sink| (args.source, sink, indices.clone())).collect()
}

fn list_brokers() -> impl Iterator<Item = SinkKind> {
    sinks::ALL.iter().copied().filter(|sink| sink.is_broker() && *sink != kafka::WITH_REGISTRY)
}

/// A few of every source and every sink.
fn list_smoke_runs() -> Vec<(SourceKind, SinkKind, Vec<u64>)> {
    let all = || sources::ALL.iter().map(|source| (*source, source.profile()));
    let spread =
        all().filter(|(_, profile)| profile.smoke.is_none()).flat_map(|(source, profile)| {
            let stride = profile.themes / SMOKE_SCHEDULES;
            profile.sinks.iter().zip(0..).map(move |(sink, at): (_, u64)| {
                (source, *sink, (0..SMOKE_SCHEDULES).map(|n| n * stride + at).collect())
            })
        });
    // A sink in trouble is the same trouble from every source.
    let brokers = list_brokers().map(|sink| (SQLITE, sink, SMOKE_OF_BROKERS.to_vec()));
    let chosen = all()
        .rev()
        .filter_map(|(source, profile)| Some((source, profile.sinks[0], profile.smoke?.to_vec())));
    let feeds = all().map(|(source, profile)| (source, feed::KIND, profile.smoke_of_feed.to_vec()));
    spread.chain(brokers).chain(chosen).chain(feeds.filter(|run| !run.2.is_empty())).collect()
}

/// One schedule of each smoke run that brings a new source or a new sink.
fn list_short_runs() -> Vec<(SourceKind, SinkKind, Vec<u64>)> {
    let mut runs: Vec<(SourceKind, SinkKind, Vec<u64>)> = Vec::new();
    for (source, sink, indices) in list_smoke_runs() {
        if runs.iter().all(|run| run.0 != source) || runs.iter().all(|run| run.1 != sink) {
            runs.push((source, sink, indices.into_iter().take(1).collect()));
        }
    }
    runs
}
