//! Draining a backlog into a broker.
//!
//! Invariant: wall time and CPU time count from the first message to the last, so start-up is not
//! measured.

use std::cell::Cell;
use std::collections::HashSet;

use anyhow::{Context, Result};

use super::comparison::{Candidate, Comparison, Progress};
use crate::fixtures::{as_f64, per_second};
use crate::wal::backlog::Backlog;

/// The result of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DrainResult {
    /// Events a second.
    pub(crate) rate: f64,
    /// The same for the second half, when Java is warm. Debezium is judged by this one.
    pub(crate) late_rate: f64,
    /// Microseconds of processor time for each event, in the side's own process.
    pub(crate) cpu: f64,
    pub(crate) peak_mib: f64,
    pub(super) lost: u64,
    /// Messages beyond one for each event.
    pub(super) repeated: u64,
}

/// Returns the runs of each side.
pub(super) async fn measure(
    comparison: &Comparison<'_>,
    events: u64,
) -> Result<Vec<Vec<DrainResult>>> {
    let backlog = super::make_backlog(comparison.measured, events).await?;
    let turns = Cell::new(0);
    let first_round = comparison.sides.len() + usize::from(comparison.has_cold_run);
    let run = async |side, name: &str| {
        // Reading back is slow, and a rival's first run proves its set-up.
        let is_first = turns.replace(turns.get() + 1) < first_round;
        let mut drained = drain(comparison, side, &backlog, name).await?;
        if is_first || side == comparison.sides[0] {
            let messages = comparison.place.count_messages(name).await?;
            let ids = comparison.place.read_ids(name, messages).await?;
            let distinct = ids.iter().collect::<HashSet<_>>().len() as u64;
            drained.lost = events.saturating_sub(distinct);
            drained.repeated = messages - distinct;
        }
        comparison.place.remove(name).await?;
        let DrainResult { rate, late_rate, cpu, peak_mib, .. } = drained;
        let side = side.name();
        eprintln!("  {side}: {rate:.0}/s, warm {late_rate:.0}/s, {cpu:.1} us, {peak_mib:.0} MiB");
        Ok(drained)
    };
    comparison.take_turns("drain", run).await
}

async fn drain(
    comparison: &Comparison<'_>,
    side: Candidate,
    backlog: &Backlog,
    name: &str,
) -> Result<DrainResult> {
    let place = comparison.place;
    let events = backlog.events;
    let running = comparison.start(side, backlog, name).await?;
    let looks = running.watch(place, name, events).await?;
    let peak_mib = running.read_peak_mib()?;
    running.end()?;
    summarize(&looks, events, peak_mib).context("the backlog is empty; raise --events")
}

/// Returns the result of a run that has lost and repeated nothing.
pub(crate) fn summarize(looks: &[Progress], events: u64, peak_mib: f64) -> Option<DrainResult> {
    let (rate, cpu) = compute_costs(looks, 1)?;
    let (late_rate, _) = compute_costs(looks, events / 2).unwrap_or((rate, cpu));
    Some(DrainResult { rate, late_rate, cpu, peak_mib, lost: 0, repeated: 0 })
}

/// Returns the rate and the processor time per event, from the first look at so many messages on.
fn compute_costs(looks: &[Progress], messages: u64) -> Option<(f64, f64)> {
    let (last, earlier) = looks.split_last()?;
    // A small backlog may arrive between two looks.
    let from = earlier.iter().find(|look| look.messages >= messages).or(earlier.last())?;
    let counted = last.messages - from.messages;
    let cpu = (last.cpu - from.cpu).as_secs_f64() * 1e6 / as_f64(counted);
    Some((per_second(counted, last.at - from.at), cpu))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn the_start_of_a_process_counts_neither_as_time_nor_as_processor_time() {
        let start = Instant::now();
        let seconds = Duration::from_secs;
        let looks = [(0, 0, 0), (4, 0, 7), (5, 100, 8), (9, 600, 9), (10, 1_100, 10)];
        let looks = looks.map(|(at, messages, cpu)| Progress {
            at: start + seconds(at),
            messages,
            cpu: seconds(cpu),
        });
        assert_eq!(compute_costs(&looks, 1), Some((200.0, 2_000.0)));
        assert_eq!(compute_costs(&looks, 550), Some((500.0, 2_000.0)));
        assert_eq!(compute_costs(&looks[..3], 1), Some((100.0, 10_000.0)));
    }
}
