//! Compares Postrider with Debezium at sending a table's inserts to a broker.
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
const FIGURES: [(&str, &str, MetricFn, Option<Goal>); 4] = [
    ("drain", "rows/s", |run| run.rate, Some(Goal::AtLeast(4.0))),
    ("second half", "rows/s", |run| run.late_rate, None),
    ("processor time a row", "us", |run| run.cpu, None),
    ("resident memory", "MiB", |run| run.peak_mib, None),
];

pub(super) async fn measure(
    report: &mut Report,
    measured: &BenchServer,
    rows: u64,
    runs: usize,
) -> Result<()> {
    Peer::Debezium.install()?;
    for (route, start) in ROUTES {
        if !report.begin_if_selected(route) {
            continue;
        }
        let table = Table::create(measured, rows).await?;
        table.make_slots(runs + 1).await?;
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
        let drain = async |side, name: &str| drain(&table, comparison.place, side, name).await;
        let all = comparison.take_turns("changes", drain).await?;
        for (name, unit, value, goal) in FIGURES {
            let pairs: Vec<_> = all[0].iter().map(value).zip(all[1].iter().map(value)).collect();
            report.add_pairs(&format!("against {route}: {name}"), &pairs, unit, goal);
        }
    }
    Ok(())
}

async fn drain(
    table: &Table,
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
        command.args([table.publication(), TABLE]);
    } else {
        command = build_command(&database, &table.take_consumer()?)?;
        command.args(["--place", &url]);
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
