//! What happens to a fleet, and when.
//!
//! Invariant: every schedule kills a relay and a server, takes the control database away, and
//! changes the members. Every fault has a later step that ends it, except the mistakes in the list,
//! which last until a relay has reported them.

use std::ops::Range;
use std::time::Duration;

use postrider_servers::postgres::Version;
use rand::RngExt;
use rand::rngs::StdRng;

use super::list::Mistake;
use crate::schedule::{Side, WireFault, create_rng};

const MEMBERS: usize = 40;
/// The fewest members among which each fault and each mistake finds a subject of its own.
const FEW_MEMBERS: usize = 2 * 7 + NEWCOMERS;
pub(super) const RELAYS: usize = 3;
/// The members are spread over the servers before this one, which has the control database.
pub(super) const CONTROL: usize = 2;
/// So many of the last members are not listed at the start.
pub(super) const NEWCOMERS: usize = 4;
/// The default. Many members that start at once make a small machine too slow for less.
pub(super) const LEASE_TTL: Duration = Duration::from_secs(5);
/// Long enough for a member to sleep and wake several times.
pub(super) const WRITING_MS: u64 = 18_000;
/// Two kinds of list, two versions, few connections in every third schedule, and a small fleet.
pub(crate) const THEMES: u64 = 13;
/// The theme with few members, which is cheap enough for every change.
pub(crate) const SMALL_THEME: u64 = 12;

const SHORT_MS: Range<u64> = 200..3_000;
const PAST_LEASE_MS: Range<u64> = 5_500..8_000;

/// A fault or its end. A number names a relay, a server or a member.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    KillRelay(usize),
    StopRelay(usize),
    StartRelay(usize),
    PauseRelay(usize),
    ContinueRelay(usize),
    KillServer(usize),
    StartServer(usize),
    CutOffControl(Side, WireFault),
    ReconnectControl(Side, WireFault),
    RemoveMember(usize),
    AddMember(usize),
    EditWrongly(Mistake),
    CorrectList,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub members: usize,
    pub version: Version,
    /// Whether a query lists the members, instead of a folder.
    pub has_query: bool,
    /// Whether members must take turns at the connections.
    pub has_few_connections: bool,
    pub faults: usize,
    /// In order, each with its time since the writers began.
    pub steps: Vec<(Duration, Step)>,
}

impl Plan {
    pub(super) fn derive(seed: u64, index: u64) -> Self {
        let mut rng = create_rng(seed, index, "fleet");
        let members = if index % THEMES == SMALL_THEME { FEW_MEMBERS } else { MEMBERS };
        let faults = pick_faults(&mut rng, members);
        let mut steps = Vec::new();
        for (begin, end, length) in &faults {
            let length = rng.random_range(length.clone());
            let at = rng.random_range(0..WRITING_MS - length);
            steps.extend([(at, *begin), (at + length, *end)]);
        }
        for member in members - NEWCOMERS..members {
            steps.push((rng.random_range(0..WRITING_MS), Step::AddMember(member)));
        }
        let mistakes = pick_mistakes(&mut rng, members, &mut steps);
        steps.sort_by_key(|(at, _)| *at);
        Self {
            members,
            version: if index % 4 < 2 { Version::V15 } else { Version::V18 },
            has_query: index % 2 == 1,
            has_few_connections: index % 3 == 2,
            faults: faults.len() + mistakes,
            steps: steps.into_iter().map(|(at, step)| (Duration::from_millis(at), step)).collect(),
        }
    }
}

/// Returns each fault with its end and its possible lengths. No two have the same subject.
fn pick_faults(rng: &mut StdRng, members: usize) -> Vec<(Step, Step, Range<u64>)> {
    let server = rng.random_range(0..CONTROL);
    let mut faults = vec![
        (Step::KillRelay(0), Step::StartRelay(0), SHORT_MS.start..PAST_LEASE_MS.end),
        (Step::KillServer(server), Step::StartServer(server), SHORT_MS),
    ];
    faults.push(match rng.random_range(0..3) {
        0 => (Step::KillRelay(1), Step::StartRelay(1), SHORT_MS),
        1 => (Step::StopRelay(1), Step::StartRelay(1), SHORT_MS),
        _ => (Step::PauseRelay(1), Step::ContinueRelay(1), PAST_LEASE_MS),
    });
    faults.push(if rng.random_bool(0.5) {
        (Step::KillServer(CONTROL), Step::StartServer(CONTROL), PAST_LEASE_MS)
    } else {
        // A relay that is cut off alone keeps its members, while the others take them too.
        let side = if rng.random_bool(0.7) { Side::Relay(2) } else { Side::Relays };
        let how = if rng.random_bool(0.5) { WireFault::Freeze } else { WireFault::BlackHole };
        (Step::CutOffControl(side, how), Step::ReconnectControl(side, how), PAST_LEASE_MS)
    });
    for member in (rng.random_range(0..3)..members - NEWCOMERS).step_by(7) {
        faults.push((Step::RemoveMember(member), Step::AddMember(member), 1_000..4_000));
    }
    faults
}

/// Adds the steps of the mistakes, for members that no other fault removes. Returns their number.
fn pick_mistakes(rng: &mut StdRng, members: usize, steps: &mut Vec<(u64, Step)>) -> usize {
    // The members stand in rows of seven, and `pick_faults` takes from the first three columns.
    let half = (members - NEWCOMERS) / 7 / 2;
    let all = 2 * half;
    let [from, to, first, second, null] =
        [(3, 0..half), (4, 0..all), (5, 0..all), (6, 0..all), (3, half..all)]
            .map(|(offset, rows)| offset + 7 * rng.random_range::<usize, _>(rows));
    let copied_at = rng.random_range(0..WRITING_MS / 2);
    // While the original is away, only the outbox itself knows that the copy is not its owner.
    let away_at = copied_at + rng.random_range(0..3_000);
    steps.extend([
        (copied_at, Step::EditWrongly(Mistake::Copied { from, to })),
        (away_at, Step::RemoveMember(from)),
        (away_at + rng.random_range(2_000..6_000), Step::AddMember(from)),
    ]);
    for mistake in [Mistake::Swapped(first, second), Mistake::Null(null)] {
        steps.push((rng.random_range(0..WRITING_MS), Step::EditWrongly(mistake)));
    }
    steps.iter().filter(|(_, step)| matches!(step, Step::EditWrongly(_))).count()
}
