//! Events that flow to a healthy sink beside the attacked ones.
//!
//! Invariant: both ends read the system's monotonic clock, in seconds.

use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, ChildStdout, Command};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use rustix::time::{ClockId, clock_gettime};

/// Events a second, with and without a verdict on rates.
pub(super) const MEASURED_RATE: u32 = 100;
pub(super) const UNMEASURED_RATE: u32 = 10;
/// A phase is cut into this many windows, and their median counts.
const WINDOWS: u8 = 5;

struct Arrival {
    sent: f64,
    received: f64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Rates {
    pub per_second: f64,
    pub p99_ms: f64,
}

pub(super) struct Flow {
    writer: Child,
    arrivals: Arc<Mutex<Vec<Arrival>>>,
}

pub(super) fn read_clock() -> f64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as f64 + now.tv_nsec as f64 / 1e9
}

impl Flow {
    /// Appends to `database`, and reads the events back from the relay's `output`.
    pub(super) fn start(database: &Path, output: ChildStdout, per_second: u32) -> Result<Self> {
        // Python has SQLite built in, so xtask need not compile it.
        let mut writer = Command::new("python3");
        writer.args(["-Sc", include_str!("writer.py")]).arg(database).arg(per_second.to_string());
        let writer = writer.spawn().context("start python3")?;
        let arrivals = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&arrivals);
        std::thread::spawn(move || {
            let lines = BufReader::new(output).lines().map_while(Result::ok);
            for sent in lines.filter_map(|line| parse_sent(&line)) {
                let arrival = Arrival { sent, received: read_clock() };
                shared.lock().unwrap_or_else(PoisonError::into_inner).push(arrival);
            }
        });
        Ok(Self { writer, arrivals })
    }

    /// Returns whether the latest arrival was written after `time`.
    pub(super) fn has_passed(&self, time: f64) -> bool {
        let arrivals = self.arrivals.lock().unwrap_or_else(PoisonError::into_inner);
        arrivals.last().is_some_and(|arrival| arrival.sent > time)
    }

    pub(super) fn measure(&self, phase: Range<f64>) -> Rates {
        measure(&self.arrivals.lock().unwrap_or_else(PoisonError::into_inner), phase)
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        // These fail only if the process has ended already.
        let _ = self.writer.kill();
        let _ = self.writer.wait();
    }
}

fn parse_sent(line: &str) -> Option<f64> {
    line.split_once("\"sent\":")?.1.split_once('}')?.0.parse().ok()
}

fn measure(arrivals: &[Arrival], phase: Range<f64>) -> Rates {
    let seconds = (phase.end - phase.start) / f64::from(WINDOWS);
    let windows = (0..WINDOWS).map(|index| {
        let start = phase.start + f64::from(index) * seconds;
        let inside = arrivals.iter().filter(|one| (start..start + seconds).contains(&one.received));
        let delays: Vec<f64> = inside.map(|one| (one.received - one.sent) * 1e3).collect();
        (delays.len() as f64 / seconds, find_percentile(delays, 99))
    });
    let (rates, delays) = windows.unzip();
    Rates { per_second: find_percentile(rates, 50), p99_ms: find_percentile(delays, 50) }
}

fn find_percentile(mut values: Vec<f64>, percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    let rank = (values.len() * percent).div_ceil(100);
    rank.checked_sub(1).map_or(f64::INFINITY, |index| values[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_window_counts() {
        let arrivals = [0.0, 1.0, 2.0].map(|sent| Arrival { sent, received: sent + 0.5 });
        assert_eq!(measure(&arrivals, 0.0..5.0), Rates { per_second: 1.0, p99_ms: 500.0 });
        assert_eq!(measure(&arrivals, 1.0..6.0), Rates { per_second: 0.0, p99_ms: f64::INFINITY });
    }
}
