//! What the machine and its processes do, as Linux counts it.
//!
//! Invariant: this process, its descendants and the kernel's threads count as the benchmark's own.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::fixtures::as_f64;

/// Linux counts processor time in hundredths of a second.
const TICK_MS: u64 = 10;
/// The parent of the kernel's threads, which write our files and carry our packets.
const KERNEL_THREADS: &str = "kthreadd";
/// Ratios are judged to about 5 %, so more foreign work than that can change a verdict.
const MAX_FOREIGN_PERCENT: u64 = 5;
/// Stolen time comes in bursts, which latencies notice much sooner.
const MAX_STOLEN_PERCENT: u64 = 2;
/// Below this, rounding to ticks would look like foreign work.
const MIN_TICKS: u64 = 200;

/// A line of `/proc/PID/stat`.
pub(crate) struct Process {
    name: String,
    parent: u32,
    pub(crate) has_ended: bool,
    own_ticks: u64,
    /// Those of the children that it has waited for.
    child_ticks: u64,
}

impl Process {
    /// Reads the folder of a process or a thread.
    pub(crate) fn read(folder: &Path) -> Result<Self> {
        let file = folder.join("stat");
        let line = std::fs::read_to_string(&file).ok();
        line.as_deref().and_then(Self::parse).with_context(|| format!("read {}", file.display()))
    }

    /// Reads the folder of the process with this id.
    pub(crate) fn find(id: u32) -> Result<Self> {
        Self::read(Path::new(&format!("/proc/{id}")))
    }

    fn parse(line: &str) -> Option<Self> {
        let (name, rest) = line.split_once('(')?.1.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
        Some(Self {
            name: name.to_owned(),
            has_ended: *fields.first()? == "Z",
            parent: fields.get(1)?.parse().ok()?,
            own_ticks: number(11)? + number(12)?,
            child_ticks: number(13)? + number(14)?,
        })
    }

    /// Returns its processor time, without its children's.
    pub(crate) fn cpu(&self) -> Duration {
        Duration::from_millis(self.own_ticks * TICK_MS)
    }
}

/// Returns the processor time of the live descendants of `process`, an id or `self`. It asks the
/// scheduler, because ticks are too coarse for a server that is almost idle.
pub(crate) fn read_descendants_cpu(process: &str) -> Duration {
    let mut used = Duration::ZERO;
    for children in read_of_threads(process, "children") {
        for child in children.split_whitespace() {
            used += read_threads_cpu(child) + read_descendants_cpu(child);
        }
    }
    used
}

/// Returns the processor time of the live threads of `process`, as the scheduler counts it.
pub(crate) fn read_threads_cpu(process: &str) -> Duration {
    let parse = |line: &String| line.split(' ').next()?.parse::<u64>().ok();
    Duration::from_nanos(read_of_threads(process, "schedstat").iter().filter_map(parse).sum())
}

/// Reads this file of each thread of a process. A thread that has ended meanwhile is left out.
fn read_of_threads(process: &str, file: &str) -> Vec<String> {
    let threads = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten();
    threads
        .flatten()
        .filter_map(|one| std::fs::read_to_string(one.path().join(file)).ok())
        .collect()
}

/// The ticks of all processors since the machine started.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CpuUsage {
    all: u64,
    /// Spent in any process.
    busy: u64,
    /// Spent in the benchmark's own processes.
    own: u64,
    /// Taken by the host of this virtual machine.
    stolen: u64,
}

impl CpuUsage {
    /// Returns `None` on a system without Linux's `/proc`.
    pub(crate) fn read() -> Option<Self> {
        let stat = std::fs::read_to_string("/proc/stat").ok()?;
        let fields = stat.split_whitespace().skip(1).take(8).map(|field| field.parse().ok());
        let ticks: Vec<u64> = fields.collect::<Option<_>>()?;
        let [user, nice, system, _idle, _iowait, _irq, _softirq, stolen] = ticks[..] else {
            return None;
        };
        let processes = std::fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| {
            let id = entry.file_name().to_str()?.parse().ok()?;
            Some((id, Process::read(&entry.path()).ok()?))
        });
        let own = count_own_ticks(&processes.collect(), std::process::id());
        Some(Self { all: ticks.iter().sum(), busy: user + nice + system, own, stolen })
    }

    /// Describes what disturbed the machine since `earlier`. A quiet machine gives nothing.
    pub(crate) fn list_disturbances(self, earlier: Self) -> Vec<String> {
        let all = self.all.saturating_sub(earlier.all);
        let busy = self.busy.saturating_sub(earlier.busy);
        let foreign = busy.saturating_sub(self.own.saturating_sub(earlier.own));
        let stolen = self.stolen.saturating_sub(earlier.stolen);
        let shares = [
            ("other processes used", foreign, MAX_FOREIGN_PERCENT),
            ("the host stole", stolen, MAX_STOLEN_PERCENT),
        ];
        let describe = |(who, ticks, _): (&str, u64, u64)| {
            format!("{who} {:.0} % of the machine", 100.0 * as_f64(ticks) / as_f64(all))
        };
        let is_too_much = |(_, ticks, percent): &(&str, u64, u64)| {
            all >= MIN_TICKS && ticks * 100 > all * percent
        };
        shares.into_iter().filter(is_too_much).map(describe).collect()
    }
}

fn count_own_ticks(processes: &HashMap<u32, Process>, benchmark: u32) -> u64 {
    let is_own = |id: u32| {
        let line = std::iter::successors(Some(id), |id| Some(processes.get(id)?.parent));
        // The limit ends a circle, which a reused id could make.
        line.take(processes.len()).any(|id| {
            id == benchmark || processes.get(&id).is_some_and(|one| one.name == KERNEL_THREADS)
        })
    };
    let own = processes.iter().filter(|(id, _)| is_own(**id));
    own.map(|(_, process)| process.own_ticks + process.child_ticks).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_and_kernel_threads_are_own_and_a_sibling_is_not() {
        let rows = [
            (1, "init", 0, 1),
            (2, "kthreadd", 0, 0),
            (3, "kworker", 2, 10),
            (4, "bench", 1, 100),
            (5, "a (b) c", 4, 1_000),
            (6, "backend", 5, 10_000),
            (7, "rustc", 1, 100_000),
        ];
        let processes = rows.map(|(id, name, parent, ticks)| {
            let line = format!("{id} ({name}) S {parent} 9 9 9 9 9 9 9 9 9 {ticks} 0 0 {ticks} 9");
            (id, Process::parse(&line).expect("the line has all fields"))
        });
        assert_eq!(count_own_ticks(&processes.into(), 4), 2 * 11_110);
    }

    #[test]
    fn foreign_and_stolen_time_are_reported_above_their_limits() {
        let start = CpuUsage { all: 0, busy: 0, own: 0, stolen: 0 };
        let list =
            |all, busy, own, stolen| CpuUsage { all, busy, own, stolen }.list_disturbances(start);
        assert!(list(1_000, 950, 900, 20).is_empty());
        assert!(list(100, 100, 0, 0).is_empty());
        let expected =
            ["other processes used 30 % of the machine", "the host stole 4 % of the machine"];
        assert_eq!(list(1_000, 900, 600, 40), expected);
    }
}
