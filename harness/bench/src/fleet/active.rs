//! The latency of busy members: among sleeping ones, and beside one bad member.
//!
//! Invariant: both sides of a pair have the same writers, and every event of theirs must arrive.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::future::try_join_all;

use super::receiver::{Appended, Failure};
use super::relay::RelayProcess;
use super::site::Site;
use crate::figure::{Goal, Report};
use crate::fixtures::PAYLOAD_BYTES;
use crate::postgres::paced::Latencies;
use crate::postgres::server::Session;

pub(super) const NAME: &str = "active";
/// Each figure, its condition, and that of its baseline.
pub(super) const TROUBLES: [(&str, Condition, Condition); 5] = [
    ("bad member: database hangs", Condition::Locked, Condition::Healthy),
    ("bad member: database refuses", Condition::Closed, Condition::Healthy),
    ("bad member: sink hangs", Condition::SinkHangs, Condition::Healthy),
    ("bad member: sink refuses", Condition::SinkRefuses, Condition::Healthy),
    ("bad member: 16 MiB events", Condition::Large, Condition::LargeElsewhere),
];

const GOAL: Goal = Goal::AtMost(1.2);
const ORDINARY: Pace = Pace { every: Duration::from_millis(50), bytes: PAYLOAD_BYTES };
const LARGE: Pace = Pace { every: Duration::from_secs(2), bytes: 16 << 20 };

/// The state of one more member, whose own latency does not count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    Healthy,
    /// The table of leases is locked, so the relay's writes hang and fill its connections.
    Locked,
    /// The database ends the relay's sessions, and takes no new ones.
    Closed,
    SinkHangs,
    SinkRefuses,
    Large,
    /// The large events go to a database outside the fleet: writing them is not the relay's cost.
    LargeElsewhere,
}

/// How much is measured.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub members: u32,
    pub window: Duration,
    pub runs: usize,
}

#[derive(Clone, Copy)]
struct Pace {
    every: Duration,
    bytes: usize,
}

struct Writers<'a> {
    site: &'a Site,
    load: Load,
    good: Vec<Session>,
    /// Of the member after the good ones.
    bad: Session,
    /// Holds locks in the bad member's database.
    locker: Session,
    outsider: Session,
}

pub(super) async fn measure(report: &mut Report, site: &Site, load: Load) -> Result<()> {
    let writers = Writers {
        site,
        load,
        good: try_join_all((0..load.members).map(|member| site.server.connect(member))).await?,
        bad: site.server.connect(load.members).await?,
        locker: site.server.connect(load.members).await?,
        outsider: site.server.connect(site.members).await?,
    };
    if report.begin_if_selected(NAME) {
        compare_sizes(report, &writers).await?;
    }
    compare_conditions(report, &writers).await
}

/// Compares the whole fleet with one that has only the busy members.
async fn compare_sizes(report: &mut Report, writers: &Writers<'_>) -> Result<()> {
    let Load { members, window, runs } = writers.load;
    let mut sides = [Vec::new(), Vec::new()];
    // The order is A B B A A B, and a relay serves both of its turns in a row.
    let turns = Vec::from_iter((0..2 * runs).map(|turn| turn.div_ceil(2) % 2));
    for turns in turns.chunk_by(|one, next| one == next) {
        let relay = writers.start_relay([writers.site.members, members][turns[0]]).await?;
        for side in turns {
            let before = relay.read_cpu()?;
            let waits = writers.write_to_good(window).await.with_context(|| relay.read_log())?;
            let cpu = 1e3 * (relay.read_cpu()? - before).div_duration_f64(window);
            let memory = relay.read_mib("status", "VmHWM:")?;
            sides[*side].push([waits.percentile(99), waits.percentile(50), cpu, memory]);
        }
        relay.stop()?;
    }
    let figures = [
        ("p99", "ms", Some(GOAL)),
        ("p50", "ms", None),
        ("processor time", "ms a second", None),
        ("peak memory", "MiB", None),
    ];
    for (at, (name, unit, goal)) in figures.into_iter().enumerate() {
        let pairs = sides[0].iter().zip(&sides[1]).map(|(among, alone)| (among[at], alone[at]));
        let name = format!("{NAME}, {members} of {}: {name}", writers.site.members);
        report.add_pairs(&name, &Vec::from_iter(pairs), unit, goal);
    }
    Ok(())
}

/// Each round measures every condition once. Every other round goes backwards.
async fn compare_conditions(report: &mut Report, writers: &Writers<'_>) -> Result<()> {
    let chosen = Vec::from_iter(TROUBLES.iter().filter(|one| report.begin_if_selected(one.0)));
    if chosen.is_empty() {
        return Ok(());
    }
    let conditions = chosen.iter().flat_map(|(_, trouble, baseline)| [*trouble, *baseline]);
    let mut p99 = BTreeMap::from_iter(conditions.map(|condition| (condition, Vec::new())));
    let mut order = Vec::from_iter(p99.keys().copied());
    let relay = writers.start_relay(writers.site.members).await?;
    for _ in 0..writers.load.runs {
        for condition in &order {
            let waits = writers.write_beside(*condition).await.with_context(|| relay.read_log())?;
            p99.entry(*condition).or_default().push(waits.percentile(99));
        }
        order.reverse();
    }
    for (name, trouble, baseline) in chosen {
        let pairs = p99[trouble].iter().copied().zip(p99[baseline].iter().copied());
        report.add_ratio(&format!("{name}, others' p99"), &Vec::from_iter(pairs), "ms", GOAL);
    }
    relay.stop()
}

impl Writers<'_> {
    /// Returns once the good members are awake and warm, and all others sleep.
    async fn start_relay(&self, members: u32) -> Result<RelayProcess> {
        let mut relay = self.site.start_fleet(members).await?;
        relay.wait_until_asleep(members - self.load.members).await?;
        for _ in 0..2 {
            self.write_to_good(self.load.window / 3).await.with_context(|| relay.read_log())?;
        }
        Ok(relay)
    }

    /// Counts the events of `window`. A lead-in before it ends the slow polling of a pause.
    async fn write_to_good(&self, window: Duration) -> Result<Latencies> {
        let lead_in = self.load.window / 6;
        let begun = Instant::now();
        let writers = (0..).zip(&self.good).map(|(number, session): (u32, _)| {
            let first = begun + ORDINARY.every * number / self.load.members;
            append(session, ORDINARY, first, lead_in + window)
        });
        let mut events = try_join_all(writers).await?.concat();
        self.site.receiver.collect_latencies(&events).await?;
        events.retain(|(_, at)| *at >= begun + lead_in);
        self.site.receiver.collect_latencies(&events).await
    }

    /// Measures the good members from the start of a condition, and lets the bad one recover.
    async fn write_beside(&self, condition: Condition) -> Result<Latencies> {
        let Load { window, .. } = self.load;
        let receiver = &self.site.receiver;
        let first = append(&self.bad, ORDINARY, Instant::now(), ORDINARY.every).await?;
        receiver.collect_latencies(&first).await?;
        let (session, pace) = match condition {
            Condition::Large => (&self.bad, LARGE),
            Condition::LargeElsewhere => (&self.outsider, LARGE),
            _ => (&self.bad, ORDINARY),
        };
        let trouble = async {
            tokio::time::sleep(window / 6).await;
            self.begin(condition).await?;
            let events = append(session, pace, Instant::now(), window).await?;
            self.end(condition).await?;
            anyhow::Ok(events)
        };
        let (waits, events) = tokio::try_join!(self.write_to_good(window), trouble)?;
        if condition != Condition::LargeElsewhere {
            receiver.collect_latencies(&events).await?;
        }
        Ok(waits)
    }

    async fn begin(&self, condition: Condition) -> Result<()> {
        let Site { server, receiver, .. } = self.site;
        let bad = self.load.members;
        match condition {
            Condition::Locked => self.locker.run("BEGIN; LOCK postrider.lease").await?,
            Condition::Closed => {
                server.admin.run(&format!("ALTER DATABASE m{bad} ALLOW_CONNECTIONS false")).await?;
                let sql = format!(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                    WHERE datname = 'm{bad}' AND usename <> current_user"
                );
                server.admin.run(&sql).await?;
            }
            Condition::SinkHangs => receiver.set_failure(Some(Failure::Hangs(bad))),
            Condition::SinkRefuses => receiver.set_failure(Some(Failure::Refuses(bad))),
            Condition::Healthy | Condition::Large | Condition::LargeElsewhere => {}
        }
        Ok(())
    }

    async fn end(&self, condition: Condition) -> Result<()> {
        self.site.receiver.set_failure(None);
        match condition {
            Condition::Locked => self.locker.run("ROLLBACK").await,
            Condition::Closed => {
                let sql = format!("ALTER DATABASE m{} ALLOW_CONNECTIONS true", self.load.members);
                self.site.server.admin.run(&sql).await
            }
            _ => Ok(()),
        }
    }
}

/// Appends one event per transaction, from `first` on and for `length`.
async fn append(
    session: &Session,
    pace: Pace,
    first: Instant,
    length: Duration,
) -> Result<Vec<Appended>> {
    let payload = format!("repeat('x', {})", pace.bytes);
    let sql = format!("SELECT postrider.append($1::text, 'orders', 'OrderPlaced', {payload})");
    let statement = session.prepare(&sql).await?;
    let mut events = Vec::new();
    for number in (0_u32..).take_while(|number| pace.every * *number < length) {
        tokio::time::sleep_until((first + pace.every * number).into()).await;
        let row = session.query_one(&statement, &[&format!("key-{number}")]).await;
        events.push((row.context("append")?.try_get(0)?, Instant::now()));
    }
    Ok(events)
}
