//! How soon the ranges of a relay that was killed are served by others.
//!
//! Invariant: all ranges are served when the dead relay holds none of them, and an event of each
//! key that was saved after the kill has arrived.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_core::limits::LEASE_TTL_MS;
use postrider_servers::wait::Wait;

use super::account::Account;
use super::{PATIENCE, build_setup};
use crate::figure::Figure;
use crate::relays::{Relay, Setup};
use crate::sinks::servicebus::Bus;

const RANGES: u32 = 12;
const RELAYS: usize = 3;
const LEASE_TTL: Duration = Duration::from_millis(LEASE_TTL_MS);
/// A killed relay's ranges are served again within its lease and this.
const AFTER_LEASE: Duration = Duration::from_secs(1);
/// Keys of the events that tell: with so many each of the ranges has some.
const PROBES: usize = 120;

/// Measures `rounds` take-overs.
///
/// # Errors
/// When the machine refuses, or the relays never share the ranges evenly.
pub fn measure_takeovers(binary: &Path, rounds: usize) -> Result<Vec<Figure>> {
    let folder = tempfile::tempdir().context("make a folder")?;
    let account = Account::start(RANGES, &[])?;
    let bus = Bus::start()?;
    let setup =
        Setup { lease_ttl: LEASE_TTL, ..build_setup(binary, folder.path(), &account, &bus) };
    let mut relays = Vec::new();
    for number in 0..RELAYS {
        relays.push(setup.start(number, number, None)?);
    }
    let mut times = Vec::new();
    for round in 0..rounds {
        wait_until("the relays share the ranges evenly", || is_balanced(&account, &relays))?;
        // One that has been there for a while, and never the same.
        let mut dead = relays.remove(0);
        let (took, late) = measure_round(&account, &bus, &mut dead, round)?;
        eprintln!("round {round}: {took:?}, of which the events took {late:?}");
        times.push(took);
        relays.push(setup.start(RELAYS + round, 0, None)?);
    }
    for relay in &mut relays {
        relay.stop(PATIENCE)?;
    }
    times.sort();
    let goal = LEASE_TTL + AFTER_LEASE;
    let line = |which: &str, time: Duration, goal: Option<Duration>| {
        let figure = format!("cosmos kill-9 {which}");
        Figure::at_most("takeover", figure, to_ms(time), "ms", goal.map(to_ms))
    };
    let worst = times.last().copied().unwrap_or(Duration::MAX);
    Ok(vec![line("median", times[times.len() / 2], None), line("worst", worst, Some(goal))])
}

fn to_ms(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 10_000.0).round() / 10.0
}

/// Returns whether each relay holds its third.
fn is_balanced(account: &Account, relays: &[Relay]) -> Result<bool> {
    let held = account.list_holders()?;
    let even = relays.iter().all(|relay| {
        let own = held.iter().filter(|holder| is_of(holder, relay)).count();
        own == RANGES as usize / RELAYS
    });
    Ok(even)
}

/// Relays hold leases under names that have their process ids in them.
fn is_of(holder: &str, relay: &Relay) -> bool {
    holder.contains(&format!("-{}-", relay.process_id()))
}

/// From the kill until all ranges are served, and how long of it the last events took.
fn measure_round(
    account: &Account,
    bus: &Bus,
    dead: &mut Relay,
    round: usize,
) -> Result<(Duration, Duration)> {
    let begun = Instant::now();
    dead.kill()?;
    let events = account.probe(round, PROBES)?;
    wait_until("its leases are taken over", || {
        Ok(!account.list_holders()?.iter().any(|holder| is_of(holder, dead)))
    })?;
    let taken = begun.elapsed();
    wait_until("all ranges are served", || Ok(bus.has(&events)))?;
    Ok((begun.elapsed(), begun.elapsed().saturating_sub(taken)))
}

fn wait_until(what: &str, is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    Wait::new(what, PATIENCE).until(is_done)
}
