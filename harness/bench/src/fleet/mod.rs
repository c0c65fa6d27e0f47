//! The figures of `cargo xtask bench fleet`: the real binary on hundreds of PostgreSQL databases.
//!
//! Invariant: without flags, the relays have default settings.

mod active;
mod idle;
mod receiver;
mod relay;
mod server;
mod site;
mod usage;
mod wake;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use self::receiver::Receiver;
use self::server::FleetServer;
use self::site::Site;
use crate::figure::{Goal, Report, Samples};
use crate::fixtures::build_runtime;
use crate::postgres::Postgres;

const FIRST_START: &str = "first start";

/// What can be set. The defaults are those of a full run.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Version of the server.
    #[arg(long, default_value = "15")]
    postgres: Postgres,
    /// How many databases; each takes about 9 MB of /dev/shm, or of TMPDIR if set [default: 500].
    #[arg(long, value_parser = clap::value_parser!(u32).range(10..))]
    members: Option<u32>,
    /// How many of them get 20 events a second [default: a twentieth].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    active: Option<u32>,
    /// How many get a process each, for comparison [default: a tenth].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    processes: Option<u32>,
    /// How many seconds each side of a pair lasts [default: 6].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: Option<u64>,
    /// One more line for the relays' source, such as "tick_interval = '100ms'".
    #[arg(long)]
    source_setting: Vec<String>,
    /// The relay binary [default: the one next to this program].
    #[arg(long)]
    postrider: Option<PathBuf>,
}

pub(crate) fn run(report: &mut Report, args: &Args, runs: usize) -> Result<()> {
    let names = [FIRST_START, idle::FLEET, idle::PROCESSES, wake::NAME, active::NAME];
    let troubles = active::TROUBLES.map(|(name, ..)| name);
    if !names.iter().chain(&troubles).any(|name| report.is_selected(name)) {
        return Ok(());
    }
    let size = report.size();
    let members = args.members.unwrap_or(size.pick(10, 100, 500));
    let active = args.active.unwrap_or(members.div_ceil(20));
    let processes = args.processes.unwrap_or(members / 10);
    ensure!(active.max(processes) < members, "keep --active and --processes below --members");
    let window = Duration::from_secs(args.seconds.unwrap_or(size.pick(1, 3, 6)));
    let beside = std::env::current_exe()?.with_file_name("postrider");
    let binary = args.postrider.clone().unwrap_or(beside);
    ensure!(binary.is_file(), "there is no relay at {}: build it first", binary.display());
    build_runtime()?.block_on(async {
        eprintln!("creating {members} databases …");
        let server = FleetServer::launch(args.postgres.into(), members).await?;
        let receiver = Receiver::start()?;
        let source_settings = args.source_setting.join("\n");
        let site = Site { server, receiver, binary, source_settings, members, size };
        start_first(report, &site).await?;
        if report.begin_if_selected(idle::FLEET) {
            idle::measure_fleets(report, &site).await?;
        }
        if report.begin_if_selected(idle::PROCESSES) {
            idle::measure_processes(report, &site, processes).await?;
        }
        if report.begin_if_selected(wake::NAME) {
            wake::measure(report, &site).await?;
        }
        active::measure(report, &site, active::Load { members: active, window, runs }).await
    })
}

/// Lets every member write its first checkpoints, which all other figures need.
async fn start_first(report: &mut Report, site: &Site) -> Result<()> {
    let is_selected = report.begin_if_selected(FIRST_START);
    let begun = Instant::now();
    let mut relay = site.start_fleet(site.members).await?;
    relay.wait_until_asleep(site.members).await?;
    if is_selected {
        let seconds = Samples(vec![begun.elapsed().as_secs_f64()]);
        report.add_absolute("first start: until all sleep", &seconds, "s", None);
        let peak = Samples(vec![relay.read_mib("status", "VmHWM:")?]);
        let goal = Goal::AtMost(idle::MAX_MIB);
        report.add_absolute("first start: peak memory", &peak, "MiB", Some(goal));
    }
    relay.stop()
}
