//! The processes that are compared: Postrider's relay and its rivals.
//!
//! Invariant: every side is watched in the same way, and it runs until it is ended.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use postrider_servers::relay::{self, Log};
use rustix::process::Signal;
use tempfile::TempDir;

use super::binary::format_config;
use super::destinations::Destination;
use super::peer::Peer;
use crate::fixtures::as_f64;
use crate::machine::Process;
use crate::postgres::server::BenchServer;
use crate::wal::backlog::Backlog;

/// The pause between two counts near the first and the last message, where the time matters.
const LOOK_OFTEN: Duration = Duration::from_millis(5);
/// The pause in between. A count takes processor time from the broker.
const LOOK_SELDOM: Duration = Duration::from_millis(40);
/// The longest time without a new message.
pub(super) const GIVE_UP: Duration = Duration::from_secs(180);

/// Who relays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Candidate {
    /// Postrider, from the log.
    Log,
    /// Postrider, from the feed.
    Feed,
    /// Another binary of Postrider, from the source of the first side.
    Baseline,
    Peer(Peer),
}

impl Candidate {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Log | Self::Feed => "Postrider",
            Self::Baseline => "the baseline",
            Self::Peer(peer) => peer.name(),
        }
    }
}

/// The programs that run Postrider.
#[derive(Default, Clone, Copy)]
pub(crate) struct Programs<'a> {
    /// This program, which runs the library if no binary is given.
    pub(super) bench: Option<&'a Path>,
    pub(super) binary: Option<&'a Path>,
    pub(super) baseline: Option<&'a Path>,
}

/// The sides, and where they compete.
pub(crate) struct Comparison<'a> {
    pub(crate) measured: &'a BenchServer,
    pub(crate) place: &'a dyn Destination,
    /// Postrider is the first.
    pub(crate) sides: &'a [Candidate],
    pub(crate) runs: usize,
    /// Whether a first run warms the broker and the log, and does not count.
    pub(crate) has_cold_run: bool,
    pub(crate) profiler: Option<&'a str>,
    pub(crate) programs: Programs<'a>,
}

impl Comparison<'_> {
    /// Measures each side in each run, and returns the results by side. Each goes first in turn.
    pub(crate) async fn take_turns<T>(
        &self,
        prefix: &str,
        measure: impl AsyncFn(Candidate, &str) -> Result<T>,
    ) -> Result<Vec<Vec<T>>> {
        if self.has_cold_run {
            measure(self.sides[0], &format!("{prefix}-cold")).await?;
        }
        let mut results: Vec<Vec<T>> = self.sides.iter().map(|_| Vec::new()).collect();
        for run in 0..self.runs {
            for at in (run..run + self.sides.len()).map(|turn| turn % self.sides.len()) {
                let side = self.sides[at];
                let result = measure(side, &format!("{prefix}-{run}-{at}")).await;
                results[at].push(result.with_context(|| format!("measure {}", side.name()))?);
            }
        }
        Ok(results)
    }

    /// Makes an empty stream, and starts a side before the first event of the backlog.
    pub(super) async fn start(
        &self,
        side: Candidate,
        backlog: &Backlog,
        name: &str,
    ) -> Result<RelayProcess> {
        self.place.make(name).await?;
        let database = backlog.database.url();
        let place = self.place.url(name);
        if let Candidate::Peer(peer) = side {
            let slot = backlog.create_baseline_slot().await?;
            return RelayProcess::spawn(side, peer.build_command(&database, &slot, &place)?);
        }
        let slot = (self.sides[0] == Candidate::Log).then_some(backlog.ours.as_str());
        if slot.is_some() {
            backlog.begin_again().await?;
        }
        let Programs { bench, binary, baseline } = self.programs;
        let binary = if side == Candidate::Baseline { baseline } else { binary };
        let words = self.profiler.iter().flat_map(|line| line.split_whitespace());
        let mut words = words.map(Path::new).chain(binary.or(bench));
        let mut command = Command::new(words.next().context("find the program")?);
        command.args(words);
        if binary.is_none() {
            command.args(["relay-process", &database, &place]);
            command.args(self.place.ca_file().map(|file| format!("--ca-file={}", file.display())));
            command.args(slot.map(|slot| format!("--slot={slot}")));
            return RelayProcess::spawn(side, command);
        }
        let config = format_config(&database, slot, self.place, name, "")?;
        RelayProcess::spawn_binary(side, command, &config)
    }
}

/// How far a side was at one moment.
#[derive(Clone, Copy)]
pub(crate) struct Progress {
    pub(super) at: Instant,
    pub(super) messages: u64,
    pub(super) cpu: Duration,
}

/// A side at work. It is killed with this value.
pub(crate) struct RelayProcess {
    side: Candidate,
    process: relay::RelayProcess,
    _folder: TempDir,
}

impl RelayProcess {
    /// Starts a side's process. A rival keeps its files in an empty folder.
    pub(crate) fn spawn(side: Candidate, mut command: Command) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        if matches!(side, Candidate::Peer(_)) {
            command.current_dir(folder.path());
        }
        let log = folder.path().join("log");
        let process = relay::RelayProcess::spawn(command.stdin(Stdio::piped()), Log::Both(&log))?;
        Ok(Self { side, process, _folder: folder })
    }

    /// Starts a `postrider` binary with this configuration.
    pub(super) fn spawn_binary(
        side: Candidate,
        mut command: Command,
        config: &str,
    ) -> Result<Self> {
        command.args(["run", "--config", "-"]);
        // Without this the binary starts itself again to set it, and so escapes Valgrind.
        command.env("COSMOS_DISABLE_IMDS", "1");
        let mut running = Self::spawn(side, command)?;
        let mut input = running.process.child().stdin.take().context("open the relay's input")?;
        input.write_all(config.as_bytes())?;
        Ok(running)
    }

    /// Waits until the stream holds so many messages. Returns every look, the first at zero.
    pub(crate) async fn watch(
        &self,
        place: &dyn Destination,
        name: &str,
        events: u64,
    ) -> Result<Vec<Progress>> {
        let mut last = Progress { at: Instant::now(), messages: 0, cpu: Duration::ZERO };
        let mut looks = vec![last];
        let mut give_up = last.at + GIVE_UP;
        while last.messages < events || last.at.elapsed() < place.settling_time() {
            let is_midway = (1..events * 9 / 10).contains(&last.messages);
            tokio::time::sleep(if is_midway { LOOK_SELDOM } else { LOOK_OFTEN }).await;
            let messages = place.measure_progress(name).await?;
            let at = Instant::now();
            let process = Process::find(self.process.process_id())?;
            if messages > last.messages {
                give_up = at + GIVE_UP;
            }
            if process.has_ended || at > give_up {
                let log = self.process.read_log()?;
                bail!("it stopped after {messages} of {events} events:\n{log}");
            }
            if last.messages < events || messages > last.messages {
                last = Progress { at, messages, cpu: process.cpu() };
                looks.push(last);
            }
        }
        if !place.settling_time().is_zero() {
            for look in &mut looks {
                look.messages = look.messages * events / last.messages.max(1);
            }
        }
        Ok(looks)
    }

    pub(crate) fn read_peak_mib(&self) -> Result<f64> {
        Ok(as_f64(self.process.read_peak_kib()?) / 1_024.0)
    }

    /// Stops Postrider in order, so that its lease is free. A rival is killed.
    pub(crate) fn end(mut self) -> Result<()> {
        if matches!(self.side, Candidate::Peer(_)) {
            return Ok(());
        }
        // The library's relay ends with its input. A binary has read its configuration from there.
        if self.process.child().stdin.take().is_none() {
            self.process.send_signal(Signal::TERM)?;
        }
        let status = tokio::task::block_in_place(|| self.process.child().wait())?;
        eprint!("{}", self.process.read_log()?);
        ensure!(status.success(), "the relay ended with {status}");
        Ok(())
    }
}
