//! Measures how soon delivery resumes after an outage, by number of keys and partitions.
//!
//! Invariant: a confirmation is read from the checkpoint, so a time includes writing that.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;

use super::{Backlog, build_setup, wait_until};
use crate::figure::Figure;
use crate::relays::Relay;
use crate::schedule::{Medium, Outage};
use crate::sinks::{self, SinkKind};

/// The order of the figures. Other network sinks follow.
const FIRST: [&str; 5] = ["webhook", "rabbitmq", "nats", "kafka", "redis"];
const KEY_COUNTS: [u64; 4] = [1, 2, 6, 100];
const PARTITION_COUNTS: [u32; 3] = [1, 8, 24];
const FIRST_WITHIN_S: f64 = 2.0;
/// Looking more often would take processor time from the relays.
const POLL_EVERY: Duration = Duration::from_millis(50);

/// One combination, with its times in seconds since the sink's return.
struct Cell {
    name: String,
    keys: u64,
    backlog: Backlog,
    first: Option<f64>,
    last: Option<f64>,
    _relay: Relay,
    _folder: TempDir,
}

/// Measures `sink`, or all network sinks in turn: together they would overload a small host.
///
/// # Errors
/// When a server or relay does not start, or an event never arrives.
pub fn run(sink: Option<SinkKind>, length: Duration, binary: &Path) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let mut all = sinks::ALL.to_vec();
    all.retain(|sink| sink.profile.medium == Medium::Network);
    // They have the same sink as a single server.
    all.retain(|sink| !sinks::redis_group::KINDS.contains(sink));
    all.retain(|sink| *sink != sinks::kafka::WITH_REGISTRY);
    all.sort_by_key(|sink| FIRST.iter().take_while(|name| **name != sink.profile.name).count());
    for sink in sink.map_or(all, |sink| vec![sink]) {
        figures.extend(measure(sink, length, binary).with_context(|| format!("measure {sink}"))?);
    }
    Ok(figures)
}

fn measure(sink: SinkKind, length: Duration, binary: &Path) -> Result<Vec<Figure>> {
    match sink.profile.medium {
        Medium::File => bail!("a file has no outage; name a network sink"),
        Medium::Feed => bail!("a reader of the feed retries by itself; name a network sink"),
        Medium::Network => {}
    }
    let files = tempfile::tempdir().context("make a folder")?;
    let destination = sink.start_without_faults(files.path())?;
    let mut cells = Vec::new();
    for keys in KEY_COUNTS {
        for partitions in PARTITION_COUNTS {
            let folder = tempfile::tempdir().context("make a folder")?;
            let backlog = Backlog::create(&folder, partitions)?;
            backlog.append(keys)?;
            let relay = build_setup(binary, &folder, &*destination, &backlog).start(1, 0, None)?;
            wait_until("the relay delivers", || Ok(backlog.open()? == 0))?;
            let name = format!("{sink}, {keys} keys, {partitions} partitions");
            cells.push(Cell {
                name,
                keys,
                backlog,
                first: None,
                last: None,
                _relay: relay,
                _folder: folder,
            });
        }
    }
    destination.set_outage(Some(Outage::Refused))?;
    // Connections are closed in the background.
    std::thread::sleep(Duration::from_secs(1));
    cells.iter().try_for_each(|cell| cell.backlog.append(cell.keys))?;
    std::thread::sleep(length);
    for cell in &cells {
        ensure!(cell.backlog.open()? == cell.keys, "{}: delivered during the outage", cell.name);
    }
    destination.heal()?;
    let back_at = Instant::now();
    wait_until("everything is delivered", || {
        std::thread::sleep(POLL_EVERY);
        for cell in cells.iter_mut().filter(|cell| cell.last.is_none()) {
            let open = cell.backlog.open()?;
            let seconds = back_at.elapsed().as_secs_f64();
            cell.first = cell.first.or((open < cell.keys).then_some(seconds));
            cell.last = (open == 0).then_some(seconds);
        }
        Ok(cells.iter().all(|cell| cell.last.is_some()))
    })?;
    let mut figures = Vec::new();
    for cell in &cells {
        for (which, time, goal) in
            [("first", cell.first, Some(FIRST_WITHIN_S)), ("last", cell.last, None)]
        {
            let name = format!("{}, {which}", cell.name);
            figures.push(Figure::at_most("resume", name, time.context("read a time")?, "s", goal));
        }
    }
    Ok(figures)
}
