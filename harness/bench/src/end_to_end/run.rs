//! Runs `cargo xtask bench end-to-end`.
//!
//! Invariant: Postrider's own figures have the same names with and without rivals.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::comparison::{Candidate, Comparison, Programs};
use super::counts::{self, has_valgrind};
use super::destinations::{Destination, JetStream, KafkaDestination};
use super::drain::DrainResult;
use super::peer::Peer;
use super::{Args, drain, latency, settings, table};
use crate::figure::{Goal, Report, Samples, Size};
use crate::fixtures::{as_f64, build_runtime};
use crate::postgres::paced::Latencies;
use crate::postgres::server::{BenchServer, WalLevel};
use crate::receiver::{Protocol, Receiver};

const DRAIN: &str = "drain";
const LATENCY: &str = "latency";
const WARM: &str = "second half";
const MEMORY: &str = "resident memory";
const CPU: &str = "processor time an event";
const INSTRUCTIONS: &str = "instructions";
const ALLOCATIONS: &str = "allocations";
const P50: &str = "p50 at 1,000/s";
const P99: &str = "p99 at 1,000/s";

const MQ_BRIDGE: Candidate = Candidate::Peer(Peer::MqBridge);
const DEBEZIUM: Candidate = Candidate::Peer(Peer::Debezium);

/// A figure's goal: for Postrider's own value, or for its ratio to another side's.
type SideGoal = (&'static str, Candidate, Goal);

/// The goals of every route.
const GOALS: [SideGoal; 3] = [
    (MEMORY, Candidate::Log, Goal::AtMost(64.0)),
    (MEMORY, Candidate::Feed, Goal::AtMost(64.0)),
    (INSTRUCTIONS, Candidate::Baseline, Goal::AtMost(1.03)),
];

/// A way from the database to a broker.
struct Route {
    name: &'static str,
    /// Rivals and latency are measured from the log only.
    postrider: Candidate,
    start: fn() -> Result<Box<dyn Destination>>,
    goals: &'static [SideGoal],
}

const ROUTES: [Route; 3] = [
    Route {
        name: "log to NATS JetStream",
        postrider: Candidate::Log,
        start: || Ok(Box::new(JetStream::start()?)),
        goals: &[
            (DRAIN, MQ_BRIDGE, Goal::AtLeast(1.5)),
            (CPU, MQ_BRIDGE, Goal::AtMost(1.2)),
            (P50, MQ_BRIDGE, Goal::AtMost(1.0)),
            (P99, MQ_BRIDGE, Goal::AtMost(1.0)),
        ],
    },
    Route {
        name: "log to Kafka",
        postrider: Candidate::Log,
        start: || Ok(Box::new(KafkaDestination::start()?)),
        goals: &[
            (DRAIN, MQ_BRIDGE, Goal::AtLeast(1.2)),
            (WARM, MQ_BRIDGE, Goal::AtLeast(1.25)),
            (WARM, DEBEZIUM, Goal::AtLeast(2.0)),
            (DRAIN, Candidate::Baseline, Goal::AtLeast(0.8)),
            (P99, MQ_BRIDGE, Goal::AtMost(1.0)),
        ],
    },
    Route {
        name: "feed to webhook",
        postrider: Candidate::Feed,
        start: || Ok(Box::new(Receiver::start(Protocol::Http1)?)),
        goals: &[(ALLOCATIONS, Candidate::Feed, Goal::AtMost(40.0))],
    },
];

pub(crate) fn run(report: &mut Report, args: &Args, runs: usize, smoke: bool) -> Result<()> {
    if args.peer.is_empty() {
        eprintln!("no rival is measured; to measure them, add --peer debezium,mq-bridge");
    }
    args.peer.iter().try_for_each(|peer| peer.install())?;
    let measured = BenchServer::launch(args.postgres.into(), WalLevel::Logical)?;
    let runtime = build_runtime()?;
    let bench = std::env::current_exe()?;
    let programs = Programs {
        bench: Some(&bench),
        binary: args.binary.as_deref(),
        baseline: args.baseline.as_deref(),
    };
    let mut table = vec![table::HEAD.to_owned()];
    for route in &ROUTES {
        let mut sides = vec![route.postrider];
        sides.extend(programs.baseline.map(|_| Candidate::Baseline));
        let own_sides = sides.len();
        if route.postrider == Candidate::Log {
            sides.extend(args.peer.iter().copied().map(Candidate::Peer));
        }
        if !route.is_selected(report) {
            continue;
        }
        let place = (route.start)()?;
        let comparison = Comparison {
            measured: &measured,
            place: place.as_ref(),
            sides: &sides,
            runs: if smoke { 1 } else { runs },
            has_cold_run: !smoke && args.profiler.is_none(),
            profiler: args.profiler.as_deref(),
            programs,
        };
        table.extend(runtime.block_on(route.measure(report, &comparison, args.events))?);
        // Counts vary little, and take long.
        let runs = comparison.runs.min(report.size().pick(1, 1, 3));
        let comparison = Comparison { sides: &sides[..own_sides], runs, ..comparison };
        runtime.block_on(route.count(report, &comparison, args.events))?;
    }
    if let Some(binary) = programs.binary
        && report.begin_if_selected(settings::HEADERS_FIGURE)
    {
        let events = args.events.unwrap_or(report.size().pick(5_000, 200_000, 1_000_000));
        runtime.block_on(async {
            let backlog = super::make_backlog(&measured, events).await?;
            settings::measure_headers(report, &backlog, binary, if smoke { 1 } else { runs }).await
        })?;
    }
    if table.len() > 1 {
        report.print_text(&table.join("\n"));
    }
    Ok(())
}

impl Route {
    /// Returns whether `--figure` selects a part of it.
    fn is_selected(&self, report: &Report) -> bool {
        let latency = (self.postrider == Candidate::Log).then_some(LATENCY);
        let mut parts = [DRAIN, INSTRUCTIONS, ALLOCATIONS].into_iter().chain(latency);
        parts.any(|part| report.is_selected(&self.name_figure(part)))
    }

    fn name_figure(&self, part: &str) -> String {
        format!("{}, {part}", self.name)
    }

    /// A request for each event takes several times longer.
    fn scale_events(&self, events: u64) -> u64 {
        if self.postrider == Candidate::Feed { events.div_ceil(4) } else { events }
    }

    /// Reports the instructions and allocations for each event.
    async fn count(
        &self,
        report: &mut Report,
        comparison: &Comparison<'_>,
        events: Option<u64>,
    ) -> Result<()> {
        let parts = [INSTRUCTIONS, ALLOCATIONS];
        if !parts.iter().any(|part| report.begin_if_selected(&self.name_figure(part))) {
            return Ok(());
        }
        if report.size() == Size::Smoke || comparison.profiler.is_some() || !has_valgrind() {
            eprintln!("skipped: it needs valgrind, and neither --smoke nor --profiler");
            return Ok(());
        }
        let all = counts::measure(comparison, self.scale_events(events.unwrap_or(20_000))).await?;
        let sides = comparison.sides;
        self.compare(report, sides, &all, (INSTRUCTIONS, "an event"), |run| run.instructions);
        self.compare(report, sides, &all, (ALLOCATIONS, "an event"), |run| run.allocations);
        Ok(())
    }

    /// Reports the figures, and returns the rows of the table.
    async fn measure(
        &self,
        report: &mut Report,
        comparison: &Comparison<'_>,
        events: Option<u64>,
    ) -> Result<Vec<String>> {
        let size = report.size();
        let is_log = self.postrider == Candidate::Log;
        let mut drained = Vec::new();
        let mut waits = Vec::new();
        if report.begin_if_selected(&self.name_figure(DRAIN)) {
            // Java needs a long backlog to be warm in its second half.
            let usual = size.pick(5_000, 200_000, if is_log { 1_000_000 } else { 200_000 });
            drained =
                drain::measure(comparison, self.scale_events(events.unwrap_or(usual))).await?;
            self.report_drain(report, comparison.sides, &drained)?;
        }
        if is_log && report.begin_if_selected(&self.name_figure(LATENCY)) {
            let warm_up = size.pick(100, 20_000, 50_000);
            let length = Duration::from_millis(size.pick(500, 2_000, 6_000));
            waits = latency::measure(comparison, warm_up, length).await?;
            for (what, percent) in [(P50, 50), (P99, 99)] {
                let value = |run: &Latencies| run.percentile(percent);
                self.compare(report, comparison.sides, &waits, (what, "ms"), value);
            }
            self.report_added_wait(report, comparison.sides, &waits);
        }
        let rows = comparison.sides.iter().enumerate().map(|(at, side)| {
            let drained = drained.get(at).map_or(&[][..], Vec::as_slice);
            table::format_row(self.name, *side, drained, waits.get(at).map_or(&[], Vec::as_slice))
        });
        Ok(rows.take(drained.len().max(waits.len())).collect())
    }

    /// Reports by how much Postrider's median exceeds the baseline's, if there is a baseline.
    fn report_added_wait(&self, report: &mut Report, sides: &[Candidate], all: &[Vec<Latencies>]) {
        let Some(at) = sides.iter().position(|side| *side == Candidate::Baseline) else { return };
        let pairs = all[0].iter().zip(&all[at]);
        let added = pairs.map(|(ours, theirs)| ours.percentile(50) - theirs.percentile(50));
        let figure = format!("{} above the baseline", self.name_figure(P50));
        report.add_absolute(&figure, &Samples(added.collect()), "ms", Some(Goal::AtMost(20.0)));
    }

    fn report_drain(
        &self,
        report: &mut Report,
        sides: &[Candidate],
        all: &[Vec<DrainResult>],
    ) -> Result<()> {
        self.compare(report, sides, all, (DRAIN, "events/s"), |run| run.rate);
        self.compare(report, sides, all, (WARM, "events/s"), |run| run.late_rate);
        self.compare(report, sides, all, (CPU, "us"), |run| run.cpu);
        self.compare(report, sides, all, (MEMORY, "MiB"), |run| run.peak_mib);
        let lost: u64 = all[0].iter().map(|run| run.lost).sum();
        let repeated = all[0].iter().map(|run| run.repeated).sum();
        for (what, count) in [("lost", lost), ("repeated", repeated)] {
            let figure = self.name_figure(what);
            let count = Samples(vec![as_f64(count)]);
            report.add_absolute(&figure, &count, "events", Some(Goal::AtMost(0.0)));
        }
        ensure!(lost == 0, "{}: {lost} events did not arrive", self.name);
        Ok(())
    }

    /// Reports Postrider's value, and its ratio to each rival's.
    fn compare<T>(
        &self,
        report: &mut Report,
        sides: &[Candidate],
        all: &[Vec<T>],
        (what, unit): (&str, &str),
        value: impl Fn(&T) -> f64,
    ) {
        let figure = self.name_figure(what);
        let ours: Vec<f64> = all[0].iter().map(&value).collect();
        let find_goal = |side: Candidate| {
            let mut goals = self.goals.iter().copied().chain(GOALS);
            goals.find(|goal| goal.0 == what && goal.1 == side).map(|goal| goal.2)
        };
        report.add_absolute(&figure, &Samples(ours.clone()), unit, find_goal(self.postrider));
        for (side, runs) in sides.iter().zip(all).skip(1) {
            let pairs: Vec<_> = ours.iter().copied().zip(runs.iter().map(&value)).collect();
            if *side == DEBEZIUM && [DRAIN, CPU].contains(&what) {
                report.warn("includes Java's warm-up; quote the second half".to_owned());
            }
            let figure = format!("{figure} against {}", side.name());
            report.add_pairs(&figure, &pairs, unit, find_goal(*side));
        }
    }
}
