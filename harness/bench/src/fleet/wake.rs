//! How long a sleeping member's first event takes, from its commit to the receiver.
//!
//! PostgreSQL reports a write when its session ends, or up to 10 s later if the session has just
//! reported something else. So each kind of writer has figures of its own.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::site::Site;
use crate::figure::{Goal, Report, Samples};

pub(super) const NAME: &str = "wake";

const MEDIAN_GOAL: Goal = Goal::AtMost(2_000.0);
/// The stated bound of 11 s, and a second for the member's start.
const BOUND: Goal = Goal::AtMost(12_000.0);
/// No multiple of the time between two looks at the server.
const GAP: Duration = Duration::from_millis(430);
const APPEND: &str = "SELECT postrider.append('key', 'orders', 'OrderPlaced', 'first')";

#[derive(Clone, Copy, PartialEq)]
enum Writer {
    /// Connects, appends and disconnects.
    Closing,
    /// Reads a table on an old connection, appends, and stays connected.
    Pooled,
    /// The same, in all members at once: the worst case for the bound.
    Together,
}

const WRITERS: [(&str, Writer); 3] = [
    ("closing writers", Writer::Closing),
    ("pooled writers", Writer::Pooled),
    ("pooled writers at once", Writer::Together),
];

pub(super) async fn measure(report: &mut Report, site: &Site) -> Result<()> {
    let count = site.size.pick(1, 9, 21).min(site.members / 3);
    let mut pools = Vec::new();
    for member in count..3 * count {
        pools.push(site.server.connect(member).await?);
    }
    let mut pools = pools.iter();
    let mut relay = site.start_fleet(site.members).await?;
    relay.wait_until_asleep(site.members).await?;
    for (name, writer) in WRITERS {
        let mut events = Vec::new();
        for member in 0..count {
            let row = if writer == Writer::Closing {
                site.server.connect(member).await?.query_one(APPEND, &[]).await?
            } else {
                let session = pools.next().context("find a pooled connection")?;
                session.run("SELECT count(*) FROM pg_namespace").await?;
                session.query_one(APPEND, &[]).await?
            };
            events.push((row.try_get(0)?, Instant::now()));
            if writer != Writer::Together {
                tokio::time::sleep(GAP).await;
            }
        }
        let waits = site.receiver.collect_latencies(&events).await;
        let waits = waits.with_context(|| relay.read_log())?;
        let median_goal = (writer != Writer::Together).then_some(MEDIAN_GOAL);
        for (what, percent, goal) in [("median", 50, median_goal), ("longest", 100, Some(BOUND))] {
            let wait = Samples(vec![waits.percentile(percent)]);
            report.add_absolute(&format!("{NAME}: {name}, {what}"), &wait, "ms", goal);
        }
    }
    relay.stop()
}
