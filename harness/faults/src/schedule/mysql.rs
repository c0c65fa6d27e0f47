//! What one schedule does to a relay on MySQL or MariaDB.
//!
//! Invariant: where an older copy takes the server's place, nothing else happens to the server and
//! no relay is stopped, so that what the copy undid can be distinguished from what was lost.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::postgres::{open, pick_side, pick_wire_fault, restart, terminate};
use super::{
    Fault, Schedule, ShutdownMode, Side, SinkProfile, Step, create_rng, kill, pick_fault_rates,
    pick_millis,
};

/// Schedules in a row after which every theme has come up.
pub(crate) const THEMES: u64 = 10;

pub(crate) const LONG_TRANSACTIONS: u64 = 0;
pub(crate) const SERVER_KILL: u64 = 1;
pub(crate) const PROMOTION: u64 = 2;
/// The older copy comes from `mysqldump`.
pub(crate) const DUMP: u64 = 3;
const RETENTION: u64 = 4;
const RESTART: u64 = 5;
const PROMOTION_IN_TRANSACTION: u64 = 6;
const REFUSALS: u64 = 7;

/// The plan of schedule `index` of the run with `seed`.
pub(crate) fn derive(source: &'static str, seed: u64, index: u64, sink: SinkProfile) -> Schedule {
    let mut rng = create_rng(seed, index, format!("{source} {sink}"));
    let theme = index % THEMES;
    let is_replaced = [PROMOTION, DUMP, PROMOTION_IN_TRANSACTION].contains(&theme);
    let refusing = sink.can_refuse && (theme == REFUSALS || rng.random_bool(0.25));
    let mut schedule = Schedule {
        source,
        relays: rng.random_range(1..=3),
        writers: rng.random_range(3..=4),
        retention: (theme == RETENTION || rng.random_bool(0.25)).then_some(Duration::ZERO),
        small_disk: None,
        movable_clock: false,
        moods: pick_fault_rates(&mut rng, refusing),
        steps: Vec::new(),
        ..Schedule::derive_sqlite(seed, index, sink)
    };
    let mut faults = pick_theme_faults(&schedule, &mut rng, theme);
    faults.extend((0..rng.random_range(2..=4)).map(|_| pick_fault(&schedule, &mut rng)));
    faults.retain(|fault| !is_replaced || !matches!(fault, Fault::Pause { .. }));
    for fault in faults {
        schedule.add(&mut rng, fault);
    }
    let of_server = match theme {
        _ if is_replaced => Some(Fault::Replace { lag: pick_millis(&mut rng, 50, 900) }),
        SERVER_KILL | RETENTION => Some(restart(&mut rng, ShutdownMode::Kill)),
        RESTART => Some(restart(&mut rng, ShutdownMode::Fast)),
        _ => None,
    };
    if let Some(fault) = of_server {
        // Events flow before it, and also after it.
        schedule.steps.push(Step { at: pick_millis(&mut rng, 1_000, 2_000), fault });
        schedule.writing += Duration::from_secs(3);
    }
    schedule.steps.sort_by_key(|step| step.at);
    schedule
}

fn pick_theme_faults(schedule: &Schedule, rng: &mut StdRng, theme: u64) -> Vec<Fault> {
    let slot = rng.random_range(0..schedule.relays);
    match theme {
        LONG_TRANSACTIONS => vec![open(rng, false), open(rng, false), open(rng, true)],
        SERVER_KILL | RETENTION | RESTART => vec![open(rng, false), open(rng, true)],
        PROMOTION | DUMP => Vec::new(),
        PROMOTION_IN_TRANSACTION => vec![open(rng, false), open(rng, false), kill(rng, slot)],
        REFUSALS => vec![schedule.pick_failpoint(rng, slot), Fault::RaisePartitions],
        8 => Vec::from([0..3, 3..5, 3..7].map(|kinds| pick_wire_fault(schedule, rng, kinds))),
        _ => vec![terminate(Side::All), Fault::ReadOnly { length: pick_millis(rng, 200, 900) }],
    }
}

fn pick_fault(schedule: &Schedule, rng: &mut StdRng) -> Fault {
    match rng.random_range(0..6) {
        0 => terminate(pick_side(schedule, rng)),
        1 => pick_wire_fault(schedule, rng, 0..7),
        2 => open(rng, false),
        _ => schedule.pick_fault(rng),
    }
}
