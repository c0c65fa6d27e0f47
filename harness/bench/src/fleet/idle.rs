//! What idle databases cost in a fleet and with a process each, and whether that is predictable.
//!
//! Invariant: a fleet is watched for one whole slow poll, so each member's look is counted.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::relay::RelayProcess;
use super::site::{SINGLE_ROLE, Site, name_role};
use super::usage::Usage;
use crate::figure::{Goal, Report, Samples};

pub(super) const FLEET: &str = "idle fleet and sizing";
pub(super) const PROCESSES: &str = "idle processes";
pub(super) const MAX_MIB: f64 = 150.0;

/// The sizing model may be off by so many per cent.
const MODEL_GOAL: Goal = Goal::AtMost(20.0);
/// Each cost, its unit, and the limit for the whole fleet. The model predicts the first three.
const COSTS: [(&str, &str, Option<f64>); 6] = [
    ("memory", "MiB", Some(MAX_MIB)),
    ("statements", "a second", Some(25.0)),
    ("mean connections", "", None),
    ("peak connections", "", Some(20.0)),
    ("logins", "a second", None),
    ("processor time", "ms a second", None),
];

/// In the order of [`COSTS`].
type Costs = [f64; 6];

/// Runs a fiftieth, a fifth and all of the members as three fleets. Idle fleets write nothing to
/// their members, so they can share the databases and the time.
pub(super) async fn measure_fleets(report: &mut Report, site: &Site) -> Result<()> {
    let sizes = [site.members.div_ceil(50), site.members / 5, site.members];
    let mut fleets = Vec::new();
    for members in sizes {
        let begun = Instant::now();
        let mut relay = site.start_fleet(members).await?;
        relay.wait_until_asleep(members).await?;
        let seconds = Samples(vec![begun.elapsed().as_secs_f64()]);
        report.add_absolute(&format!("idle fleet of {members}: start"), &seconds, "s", None);
        fleets.push((name_role(members), vec![relay]));
    }
    let costs = record_costs(site, &fleets, site.poll_every(), "Rss:").await?;
    for (members, costs) in sizes.into_iter().zip(&costs) {
        for ((name, unit, limit), cost) in COSTS.into_iter().zip(costs) {
            let goal = limit.filter(|_| members == site.members).map(Goal::AtMost);
            let name = format!("idle fleet of {members}: {name}");
            report.add_absolute(&name, &Samples(vec![*cost]), unit, goal);
        }
    }
    for (at, (name, unit, _)) in COSTS.into_iter().enumerate().take(3) {
        let [small, medium, large] = sizes.map(f64::from);
        let slope = (costs[1][at] - costs[0][at]) / (medium - small);
        let base = costs[0][at] - slope * small;
        let predicted = base + slope * large;
        eprintln!("{name}: {base:.2} + {slope:.5} x {large} members = {predicted:.2} {unit}");
        let error = Samples(vec![100.0 * (predicted / costs[2][at] - 1.0).abs()]);
        report.add_absolute(&format!("sizing: error of {name}"), &error, "%", Some(MODEL_GOAL));
    }
    fleets.into_iter().flat_map(|(_, relays)| relays).try_for_each(RelayProcess::stop)
}

pub(super) async fn measure_processes(report: &mut Report, site: &Site, count: u32) -> Result<()> {
    let mut relays = Vec::new();
    for member in 0..count {
        relays.push(site.start_single(member).await?);
    }
    // A relay polls less often after a quiet time.
    let window = Duration::from_secs(site.size.pick(2, 12, 15));
    tokio::time::sleep(window).await;
    let groups = [(SINGLE_ROLE.to_owned(), relays)];
    // `Pss` counts the pages that the processes share only once.
    let costs = record_costs(site, &groups, window, "Pss:").await?;
    for ((name, unit, _), cost) in COSTS.into_iter().zip(costs[0]) {
        let name = format!("{PROCESSES}, {count}: {name}");
        report.add_absolute(&name, &Samples(vec![cost]), unit, None);
    }
    groups.into_iter().flat_map(|(_, relays)| relays).try_for_each(RelayProcess::stop)
}

/// Returns what the relays of each role cost together during the next `window`.
async fn record_costs(
    site: &Site,
    groups: &[(String, Vec<RelayProcess>)],
    window: Duration,
    memory_field: &str,
) -> Result<Vec<Costs>> {
    let read_cpu = || -> Result<Vec<Duration>> {
        groups.iter().map(|(_, relays)| relays.iter().map(RelayProcess::read_cpu).sum()).collect()
    };
    site.server.log_statements("all").await?;
    let before = read_cpu()?;
    let start = site.server.read_time().await?;
    tokio::time::sleep(window).await;
    let times = start..site.server.read_time().await?;
    let after = read_cpu()?;
    site.server.log_statements("none").await?;
    let log = site.server.read_log()?;
    let mut costs = Vec::new();
    for (at, (role, relays)) in groups.iter().enumerate() {
        let usage = Usage::count(&log, role, &times);
        let is_seen = usage.statements_per_second > 0.0 && usage.peak_connections > 0.0;
        ensure!(is_seen, "the server's log shows nothing of {role}");
        let memory = relays.iter().map(|relay| relay.read_mib("smaps_rollup", memory_field));
        costs.push([
            memory.sum::<Result<f64>>()?,
            usage.statements_per_second,
            usage.mean_connections,
            usage.peak_connections,
            usage.logins_per_second,
            1e3 * (after[at] - before[at]).div_duration_f64(window),
        ]);
    }
    Ok(costs)
}
