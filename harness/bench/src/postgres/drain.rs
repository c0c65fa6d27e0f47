//! Compares how fast the relay drains a backlog with other ways to read a table.
//!
//! Invariant: the relay is the real one, with leases and checkpoints in the database; only its sink
//! does nothing but count.

use std::sync::Arc;

use anyhow::Result;
use postrider_servers::postgres::Database;
use postrider_sink_memory::MemorySink;
use postrider_store_postgres::PostgresStore;

use super::server::{BenchServer, Session, store};
use super::{BenchSettings, tables};
use crate::figure::{Goal, Report};
use crate::fixtures::{build_named_relay, clock, drain, per_second};

/// The slower ways get a fifth of the rows: their rates do not depend on how many there are.
const OTHERS_SHARE: u64 = 5;

/// What the relay is compared with.
#[derive(Debug, Clone, Copy)]
pub(super) enum DrainMethod {
    /// `COPY (SELECT … ORDER BY seq) TO STDOUT`.
    Copy,
    /// Delete a page, insert it into a feed table, read it; by psql.
    Moving,
    /// Claim a page by SKIP LOCKED, read and delete it; by psql.
    Claiming,
    /// The same by a Rust client with a prepared statement.
    ClaimingClient,
}

/// Each with its figure and its goal.
pub(super) const WAYS: [(DrainMethod, &str, f64); 4] = [
    (DrainMethod::Copy, "drain against COPY", 0.9),
    (DrainMethod::Moving, "drain against moving to a feed table", 3.0),
    (DrainMethod::Claiming, "drain against SKIP LOCKED", 3.0),
    (DrainMethod::ClaimingClient, "drain against SKIP LOCKED, prepared", 1.0),
];

pub(crate) async fn measure(
    report: &mut Report,
    measured: &BenchServer,
    setting: &BenchSettings,
) -> Result<()> {
    let events = setting.scale(report.size().pick(1_000_000, 400_000, 1_000_000));
    let database = measured.create_database()?;
    let store = store(&database).await?;
    let session = Session::open(&database).await?;
    tables::fill(&session, events, 1_000).await?;
    session.run("VACUUM ANALYZE postrider.outbox").await?;
    session
        .run(
            &(tables::format_plain_table("plain_outbox")
                + &tables::format_plain_table("plain_feed")),
        )
        .await?;
    let fixture = Fixture { database, store, session, events };
    let ways = Vec::from_iter(WAYS.into_iter().filter(|way| report.is_selected(way.1)));
    let mut pairs = vec![Vec::new(); ways.len()];
    // The first round warms up.
    for number in usize::from(setting.smoke)..=setting.runs {
        let rates = fixture.run_round(number, &ways).await?;
        if number > 0 {
            for (pairs, other) in pairs.iter_mut().zip(rates.others) {
                pairs.push((rates.relay, other));
            }
        }
    }
    for ((_, figure, goal), pairs) in ways.iter().zip(&pairs) {
        report.add_ratio(figure, pairs, "events/s", Goal::AtLeast(*goal));
    }
    Ok(())
}

/// Where the ways compete.
struct Fixture {
    database: Database,
    store: PostgresStore,
    session: Session,
    events: u64,
}

/// One round's, in events a second.
struct Rates {
    relay: f64,
    others: Vec<f64>,
}

impl Fixture {
    /// Runs each method once. The relay runs first and last in turn, so that drift favours none.
    async fn run_round(&self, number: usize, ways: &[(DrainMethod, &str, f64)]) -> Result<Rates> {
        let mut others = Vec::new();
        let relay_first = number.is_multiple_of(2);
        let mut relay = 0.0;
        if relay_first {
            relay = self.measure_relay(number).await?;
        }
        for &(method, _, _) in ways {
            others.push(self.measure_method(method).await?);
        }
        if !relay_first {
            relay = self.measure_relay(number).await?;
        }
        Ok(Rates { relay, others })
    }

    async fn measure_relay(&self, number: usize) -> Result<f64> {
        let sink = Arc::new(MemorySink::counting(clock()));
        let relay =
            build_named_relay(&format!("drain-{number}"), Arc::new(self.store.clone()), sink)?;
        Ok(per_second(self.events, drain(relay, self.events).await?))
    }

    async fn measure_method(&self, method: DrainMethod) -> Result<f64> {
        let session = &self.session;
        let others = self.events / OTHERS_SHARE;
        if let DrainMethod::Copy = method {
            return Ok(per_second(
                self.events,
                tables::time_outbox_copy(session, self.events).await?,
            ));
        }
        tables::refill_plain(session, others).await?;
        let psql = |sql| tables::drain_with_psql(&self.database, sql, others);
        let took = match method {
            DrainMethod::Copy | DrainMethod::Moving => psql(&tables::format_move_sql()).await?,
            DrainMethod::Claiming => psql(&tables::format_claim_sql()).await?,
            DrainMethod::ClaimingClient => {
                tables::drain_with_client(session, &tables::format_claim_sql(), others).await?
            }
        };
        let left = session.query_number("SELECT count(*) FROM plain_outbox").await?;
        anyhow::ensure!(left == 0, "{left} rows were not drained by {method:?}");
        Ok(per_second(others, took))
    }
}
