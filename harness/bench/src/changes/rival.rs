//! Compares Postrider with Debezium at sending a table's inserts, or its snapshot, to a broker.
//!
//! Invariant: both sides send Debezium's envelope as JSON without schemas, and wait for the broker.

use anyhow::{Context, Result, ensure};

use super::child::{TABLE, build_command};
use super::table::{PER_TRANSACTION, Table};
use crate::end_to_end::comparison::{Candidate, Comparison, Programs, RelayProcess};
use crate::end_to_end::destinations::{Destination, JetStream, KafkaDestination};
use crate::end_to_end::drain::{DrainResult, summarize};
use crate::end_to_end::peer::Peer;
use crate::figure::{Goal, Report, Size};
use crate::postgres::server::BenchServer;

type StartFn = fn() -> Result<Box<dyn Destination>>;
type MetricFn = fn(&DrainResult) -> f64;

const ROUTES: [(&str, StartFn); 2] = [
    ("Debezium, NATS JetStream", || Ok(Box::new(JetStream::start()?))),
    ("Debezium, Kafka", || Ok(Box::new(KafkaDestination::start()?))),
];
const DRAIN: &str = "drain";
const WARM: &str = "second half";
const FIGURES: [(&str, &str, MetricFn); 4] = [
    (DRAIN, "rows/s", |run| run.rate),
    (WARM, "rows/s", |run| run.late_rate),
    ("processor time a row", "us", |run| run.cpu),
    ("resident memory", "MiB", |run| run.peak_mib),
];

/// Where both sides find the rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    /// In the log, through slots that were made before the rows.
    Inserts,
    /// In the table, because the rows are older than the slots.
    Snapshot,
}

impl Work {
    fn name_route(self, route: &str) -> String {
        match self {
            Self::Inserts => format!("against {route}"),
            Self::Snapshot => format!("snapshot against {route}"),
        }
    }

    fn find_goal(self, figure: &str) -> Option<Goal> {
        match self {
            Self::Inserts => (figure == DRAIN).then_some(Goal::AtLeast(4.0)),
            // The whole drain would count Java's warm-up in our favour.
            Self::Snapshot => (figure == WARM).then_some(Goal::AtLeast(3.0)),
        }
    }
}

pub(super) async fn measure(
    report: &mut Report,
    measured: &BenchServer,
    rows: u64,
    runs: usize,
) -> Result<()> {
    Peer::Debezium.install()?;
    let cases = [Work::Inserts, Work::Snapshot].map(|work| ROUTES.map(|route| (work, route)));
    for (work, (route, start)) in cases.into_iter().flatten() {
        let route = work.name_route(route);
        if !report.begin_if_selected(&route) {
            continue;
        }
        let table = Table::create(measured, rows).await?;
        if work == Work::Inserts {
            table.make_slots(runs + 1).await?;
        } else {
            table.reserve_names(runs + 1);
        }
        table.insert(PER_TRANSACTION).await?;
        table.settle().await?;
        let place = start()?;
        let comparison = Comparison {
            measured,
            place: place.as_ref(),
            sides: &[Candidate::Log, Candidate::Peer(Peer::Debezium)],
            runs,
            has_cold_run: report.size() != Size::Smoke,
            profiler: None,
            programs: Programs::default(),
        };
        let drain =
            async |side, name: &str| drain(&table, work, comparison.place, side, name).await;
        let all = comparison.take_turns("changes", drain).await?;
        for (name, unit, value) in FIGURES {
            let pairs: Vec<_> = all[0].iter().map(value).zip(all[1].iter().map(value)).collect();
            report.add_pairs(&format!("{route}: {name}"), &pairs, unit, work.find_goal(name));
        }
    }
    Ok(())
}

async fn drain(
    table: &Table,
    work: Work,
    place: &dyn Destination,
    side: Candidate,
    name: &str,
) -> Result<DrainResult> {
    place.make(name).await?;
    let database = table.database.url();
    let url = place.url(name);
    let mut command;
    if let Candidate::Peer(peer) = side {
        command = peer.build_command(&database, &table.take_slot()?, &url)?;
        let snapshot_mode = if work == Work::Snapshot { "initial" } else { "no_data" };
        command.args([table.publication(), TABLE, snapshot_mode]);
    } else {
        command = build_command(&database, &table.take_consumer()?)?;
        command.args(["--place", &url]).args((work == Work::Snapshot).then_some("--snapshot"));
    }
    let running = RelayProcess::spawn(side, command)?;
    let looks = running.watch(place, name, table.rows).await?;
    let peak_mib = running.read_peak_mib()?;
    running.end()?;
    let messages = place.count_messages(name).await?;
    ensure!(messages == table.rows, "the broker has {messages} messages of {} rows", table.rows);
    place.remove(name).await?;
    summarize(&looks, table.rows, peak_mib).context("the table is empty; raise --rows")
}
