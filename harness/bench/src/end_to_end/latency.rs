//! From a commit to a subscriber of the broker, at a fixed rate.
//!
//! Invariant: one subscriber measures every side, from the answer to the commit on. Each run has a
//! fresh database, and a late writer slows no other down.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;

use super::KEYS;
use super::comparison::{Candidate, Comparison, GIVE_UP};
use crate::fixtures::PAYLOAD_BYTES;
use crate::postgres::paced::Latencies;
use crate::postgres::server::Session;
use crate::wal::backlog::Backlog;

/// Events a second.
const RATE: u32 = 1_000;
/// Each appends an event in 8 ms: several times what a commit takes.
const WRITERS: u32 = 8;
/// The waits of the first events at the rate do not count.
const WARM_UP: Duration = Duration::from_millis(500);
const APPEND: &str = "SELECT postrider.append($1, 'orders', 'OrderPlaced', $2::text::json)::text";

/// When something happened to an event, by its id.
type EventTimes = HashMap<String, Instant>;

/// Returns the waits of each run, by side. A side first drains `warm_up` events.
pub(super) async fn measure(
    comparison: &Comparison<'_>,
    warm_up: u64,
    length: Duration,
) -> Result<Vec<Vec<Latencies>>> {
    let run = async |side: Candidate, name: &str| {
        let backlog = super::make_backlog(comparison.measured, warm_up).await?;
        let running = comparison.start(side, &backlog, name).await?;
        running.watch(comparison.place, name, warm_up).await?;
        let (sender, mut arrivals) = unbounded_channel();
        let mut listening = comparison.place.listen(name, sender).await?;
        collect_waits(append(&backlog, WARM_UP).await?, &mut arrivals).await?;
        let waits = collect_waits(append(&backlog, length).await?, &mut arrivals).await?;
        running.end()?;
        drop(arrivals);
        listening.shutdown().await;
        comparison.place.remove(name).await?;
        // The server has room for few slots, and keeps a database whose slot is still read.
        backlog.drop_slots().await?;
        Ok(waits)
    };
    comparison.take_turns("paced", run).await
}

/// Waits for the first arrival of each committed event.
async fn collect_waits(
    mut committed: EventTimes,
    arrivals: &mut UnboundedReceiver<(String, Instant)>,
) -> Result<Latencies> {
    let mut waits = Vec::new();
    while !committed.is_empty() {
        let arrival = tokio::time::timeout(GIVE_UP, arrivals.recv()).await.ok().flatten();
        let (id, at) =
            arrival.with_context(|| format!("{} events did not come", committed.len()))?;
        waits.extend(committed.remove(&id).map(|commit| at.saturating_duration_since(commit)));
    }
    Ok(Latencies::new(waits))
}

/// Appends at the rate, and returns when each commit was answered.
async fn append(backlog: &Backlog, how_long: Duration) -> Result<EventTimes> {
    let mut writers = JoinSet::new();
    let mut sessions = Vec::new();
    for _ in 0..WRITERS {
        sessions.push(Session::open(&backlog.database).await?);
    }
    let began = Instant::now();
    for (first, session) in (0..).zip(sessions) {
        writers.spawn(write(session, began, how_long, first));
    }
    let mut committed = EventTimes::new();
    while let Some(done) = writers.join_next().await {
        committed.extend(done??);
    }
    Ok(committed)
}

async fn write(
    session: Session,
    began: Instant,
    how_long: Duration,
    first: u32,
) -> Result<Vec<(String, Instant)>> {
    let statement = session.prepare(APPEND).await?;
    let payload = format!("{{\"text\":\"{}\"}}", "x".repeat(PAYLOAD_BYTES - 11));
    let mut committed = Vec::new();
    for n in (first..).step_by(WRITERS as usize) {
        let offset = Duration::from_secs(1) / RATE * n;
        if offset >= how_long {
            break;
        }
        tokio::time::sleep_until((began + offset).into()).await;
        let key = format!("key-{}", u64::from(n) % KEYS);
        let row = session.query_one(&statement, &[&key, &payload]).await.context("append")?;
        committed.push((row.get(0), Instant::now()));
    }
    Ok(committed)
}
