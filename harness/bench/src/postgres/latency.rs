//! Measures the latency from commit to confirmation at 1,000 events a second, and the disk use of
//! ticks.
//!
//! Invariant: the latency of every event counts, including the first events.

use std::time::Duration;

use anyhow::Result;
use tokio_util::sync::CancellationToken;

use super::BenchSettings;
use super::paced::{RunningRelay, Writers};
use super::server::{BenchServer, Session, store};
use crate::figure::{Goal, Report, Samples};

/// Bytes of the ticks with their index, and of the outbox with its indexes, in thousandths.
const SHARE: &str = "SELECT pg_total_relation_size('postrider.outbox_tick') * 1000
        / sum(pg_total_relation_size(inhrelid))::bigint
    FROM pg_inherits WHERE inhparent = 'postrider.outbox'::regclass";

pub(crate) async fn measure(
    report: &mut Report,
    measured: &BenchServer,
    setting: &BenchSettings,
) -> Result<()> {
    let how_long = Duration::from_secs(if setting.smoke { 1 } else { 6 });
    let database = measured.create_database()?;
    let store = store(&database).await?;
    let writers = Writers::connect(&database).await?;
    let mut medians = Vec::new();
    let mut tails = Vec::new();
    let relay = RunningRelay::to(&store)?;
    for _ in 0..setting.runs {
        let appended = writers.append(how_long, &CancellationToken::new()).await?;
        let waits = relay.collect_latencies(&appended).await?;
        medians.push(waits.percentile(50));
        tails.push(waits.percentile(99));
    }
    relay.end().await?;
    let session = Session::open(&database).await?;
    let share = f64::from(u32::try_from(session.query_number(SHARE).await?)?) / 10.0;
    let most = |goal| Some(Goal::AtMost(goal));
    report.add_absolute("latency commit to confirm, p50", &Samples(medians), "ms", most(12.0));
    report.add_absolute("latency commit to confirm, p99", &Samples(tails), "ms", most(50.0));
    report.add_absolute("ticks beside the outbox", &Samples(vec![share]), "%", most(5.0));
    Ok(())
}
