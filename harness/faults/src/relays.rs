//! Relay processes: the real binary, started, stopped, killed and started again.
//!
//! What lives here: their configuration files, their starts and signals. What does not: when.
//! Invariant: every start has a number of its own, which the receiver hears and the log carries;
//! no relay outlives the thread that started it.

use std::fmt::Write as _;
use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::clock::ShiftedClock;

/// The faults of a slot know it by this name.
pub(crate) const NAMED_SLOT: &str = "slot = \"postrider_outbox\"\n";

/// In a sink's settings, it stands for the number of the relay's start.
pub(crate) const START_NUMBER: &str = "$START_NUMBER";

/// Where relays deliver to.
#[derive(Debug, Clone)]
pub enum Target {
    /// A sink, by its settings.
    Sink(String),
    /// Readers of the feed over HTTP. Without another target, the process is `postrider serve`.
    Feed {
        /// `[serve]` of each slot.
        sections: Vec<String>,
    },
}

/// Where relays read from.
#[derive(Debug, Clone)]
pub struct RelaySource {
    /// The keys of `[source]`: one text for all slots, or one for each.
    pub settings: Vec<String>,
    /// What each sink has to say of where it begins.
    pub from: &'static str,
}

/// What all relays of a schedule share.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The binary.
    pub binary: PathBuf,
    /// Where configurations and logs go.
    pub folder: PathBuf,
    /// The outbox.
    pub source: RelaySource,
    /// Where to, each under the sink's name.
    pub targets: Vec<(&'static str, Target)>,
    /// Time to live of a lease.
    pub lease_ttl: Duration,
    /// Retention, if any.
    pub retention: Option<Duration>,
    /// The wall clock that they see, if it can be moved.
    pub clock: Option<ShiftedClock>,
    /// Each sink's retry settings.
    pub retries: &'static str,
}

/// Retries that fit into a schedule.
pub const QUICK_RETRIES: &str = "base_delay = \"20ms\"\nmax_delay = \"300ms\"\n";

/// A named failpoint, and the hit at which the relay dies there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failpoint {
    /// The place.
    pub name: &'static str,
    /// The passage.
    pub count: u32,
}

/// What a relay, or a server of the feed, logs once it is set up.
const STARTED: [&str; 2] = ["delivering", "feed at http"];

/// A relay's process.
pub struct Relay {
    /// Its start's number.
    pub number: usize,
    child: Child,
    log: PathBuf,
    /// Whether it may die at a failpoint that it has not passed yet.
    armed: bool,
}

impl Setup {
    /// The configuration of start `number`, in `slot`.
    pub(crate) fn format_config(&self, number: usize, slot: usize) -> String {
        let settings = &self.source.settings;
        let mut text = format!("[source]\n{}", settings[slot % settings.len()]);
        for (name, target) in &self.targets {
            text.push_str(&self.format_sink(number, slot, name, target));
        }
        let retention = self.retention.map_or("\"off\"".to_owned(), |keep| {
            format!("\"{}ms\"\nprune_every = \"150ms\"", keep.as_millis())
        });
        write!(
            text,
            "\n[relay]\nlease_ttl = \"{}ms\"\nretention = {retention}\n\
             \n[admin]\nlisten = \"off\"\n\n[log]\nlevel = \"info\"\n",
            self.lease_ttl.as_millis()
        )
        .expect("writing to memory does not fail");
        text
    }

    /// The section of a sink, for start `number` of a relay.
    fn format_sink(&self, number: usize, slot: usize, name: &str, target: &Target) -> String {
        let more = match target {
            Target::Sink(settings) => settings.replace(START_NUMBER, &number.to_string()),
            Target::Feed { sections } => return sections[slot].clone(),
        };
        let from = self.source.from;
        let retries = self.retries;
        format!("\n[[sink]]\nname = \"{name}\"\n{from}{more}{retries}")
    }

    /// Starts a relay in `slot`.
    ///
    /// # Errors
    /// When the system starts no process.
    pub fn start(&self, number: usize, slot: usize, failpoint: Option<Failpoint>) -> Result<Relay> {
        let file = self.folder.join(format!("relay-{number}.toml"));
        std::fs::write(&file, self.format_config(number, slot)).context("write a configuration")?;
        let only_serves = matches!(self.targets[..], [(_, Target::Feed { .. })]);
        let action = if only_serves { "serve" } else { "run" };
        let mut command = build_command(&self.binary, &file, action);
        if let Some(Failpoint { name, count }) = failpoint {
            command.env("POSTRIDER_FAILPOINT", format!("{name}:{count}"));
        }
        if let Some(clock) = &self.clock {
            clock.show_to(&mut command);
        }
        let mut relay = Relay::spawn(command, &self.folder, number)?;
        relay.armed = failpoint.is_some();
        Ok(relay)
    }
}

/// Returns `postrider --config FILE ACTION`, without this process's `POSTRIDER_*` variables.
pub fn build_command(binary: &Path, file: &Path, action: &str) -> Command {
    let mut command = create_child_command(binary);
    command.arg("--config").arg(file).arg(action);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("POSTRIDER_") {
            command.env_remove(name);
        }
    }
    command
}

/// A command whose process is killed when the thread that starts it ends, whatever ends it.
pub fn create_child_command(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    command
}

/// Sends a signal to a process of ours.
///
/// # Errors
/// When it is gone.
pub fn send_signal(child: &Child, signal: Signal) -> Result<()> {
    let id = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    kill_process(id.context("a process has an id")?, signal).context("send a signal")
}

impl Relay {
    /// Starts `command`, with its log in `folder`.
    ///
    /// # Errors
    /// When the system starts no process.
    pub fn spawn(mut command: Command, folder: &Path, number: usize) -> Result<Self> {
        let log = folder.join(format!("relay-{number}.log"));
        let stderr = File::create(&log).context("make a relay's log")?;
        let child = command.stderr(stderr).spawn().context("start a relay")?;
        Ok(Self { number, child, log, armed: false })
    }

    /// Its process id, which is part of the name under which it holds leases.
    pub fn process_id(&self) -> u32 {
        self.child.id()
    }

    /// How many lines it has logged.
    ///
    /// # Errors
    /// When its log can't be read.
    pub fn log_lines(&self) -> Result<usize> {
        let log = std::fs::read(&self.log).context("read a relay's log")?;
        Ok(log.iter().filter(|byte| **byte == b'\n').count())
    }

    /// Its peak resident memory so far, in KiB, as Linux counts it.
    ///
    /// # Errors
    /// When it is gone.
    pub fn read_peak_memory_kib(&self) -> Result<u64> {
        let path = format!("/proc/{}/status", self.process_id());
        let status = std::fs::read_to_string(path).context("read a relay's status")?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kib = peak.context("the system does not tell the peak memory")?;
        kib.trim().trim_end_matches(" kB").parse().context("read a relay's peak memory")
    }

    /// Returns whether it has come so far that a signal to stop is heard.
    ///
    /// # Errors
    /// When its log can't be read.
    pub fn can_handle_signals(&self) -> Result<bool> {
        let log = std::fs::read(&self.log).context("read a relay's log")?;
        let log = String::from_utf8_lossy(&log);
        Ok(STARTED.iter().any(|text| log.contains(text)))
    }

    /// Waits until it [can handle signals](Self::can_handle_signals).
    ///
    /// # Errors
    /// When that takes over a minute.
    pub fn await_start(&self) -> Result<()> {
        let begun = std::time::Instant::now();
        while !self.can_handle_signals()? {
            if begun.elapsed() > Duration::from_secs(60) {
                bail!("relay {} does not start", self.number);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Returns the name under which it holds leases, once it has logged that.
    ///
    /// # Errors
    /// When its log can't be read.
    pub fn read_name(&self) -> Result<Option<String>> {
        let log = std::fs::read(&self.log).context("read a relay's log")?;
        let log = String::from_utf8_lossy(&log);
        let quoted = log.split_once(" relay=\"").and_then(|(_, rest)| rest.split_once('"'));
        Ok(quoted.map(|(name, _)| name.to_owned()))
    }

    /// Sends it a signal.
    ///
    /// # Errors
    /// When it is gone.
    pub fn send_signal(&self, wanted: Signal) -> Result<()> {
        send_signal(&self.child, wanted)
    }

    /// Returns whether it may die at a failpoint.
    pub fn is_armed(&self) -> bool {
        self.armed
    }

    /// How it ended, if it has.
    ///
    /// # Errors
    /// The system's.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("look after a relay")
    }

    /// Kills it and waits for its end.
    ///
    /// # Errors
    /// The system's.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill().context("kill a relay")?;
        self.child.wait().context("wait for a killed relay").map(drop)
    }

    /// Waits until it has ended in order.
    ///
    /// # Errors
    /// When it ends otherwise or not in time.
    pub fn finish(&mut self, within: Duration) -> Result<()> {
        let until = std::time::Instant::now() + within;
        loop {
            if let Some(status) = self.try_wait()? {
                let died = self.armed && status.signal() == Some(Signal::KILL.as_raw());
                if status.success() || died {
                    return Ok(());
                }
                bail!("relay {} ended with {status} after SIGTERM", self.number);
            }
            if std::time::Instant::now() > until {
                bail!("relay {} did not end within {within:?} after SIGTERM", self.number);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
