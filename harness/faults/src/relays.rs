//! Relay processes: the real binary, started, stopped, killed and started again.
//!
//! Invariant: every start has a number of its own, which the receiver hears and the log carries;
//! no relay outlives the thread that started it.

use std::fmt::Write as _;
use std::ops::{Deref, DerefMut};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use postrider_servers::relay::{Log, RelayProcess, create_child_command, remove_settings};
use postrider_servers::wait::{DEADLINE, Wait};
use rustix::process::Signal;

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
const QUICK_RETRIES: &str = "base_delay = \"20ms\"\nmax_delay = \"300ms\"\n";
/// A supervisor's pause before it starts a dead process again.
pub(crate) const RESTART_AFTER: Duration = Duration::from_millis(100);
/// A drained stop ends well within the relay's own limit of ten seconds.
pub(crate) const STOP_WITHIN: Duration = Duration::from_secs(15);
/// `postrider run` ends with it when the database can't be used for now.
pub(crate) const NOT_READY: i32 = 3;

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
    process: RelayProcess,
    /// Whether it may die at a failpoint that it has not passed yet.
    armed: bool,
}

impl Setup {
    /// Returns a set-up with quick retries and the true clock, and without retention.
    pub(crate) fn new(
        binary: &Path,
        folder: &Path,
        source: RelaySource,
        targets: Vec<(&'static str, Target)>,
        lease_ttl: Duration,
    ) -> Self {
        Self {
            binary: binary.to_owned(),
            folder: folder.to_owned(),
            source,
            targets,
            lease_ttl,
            retention: None,
            clock: None,
            retries: QUICK_RETRIES,
        }
    }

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
    remove_settings(&mut command);
    command
}

impl Relay {
    /// Starts `command`, with its log in `folder`.
    ///
    /// # Errors
    /// When the system starts no process.
    pub fn spawn(mut command: Command, folder: &Path, number: usize) -> Result<Self> {
        let log = folder.join(format!("relay-{number}.log"));
        let process = RelayProcess::spawn(&mut command, Log::Stderr(&log))?;
        Ok(Self { number, process, armed: false })
    }

    /// Returns whether it has come so far that a signal to stop is heard.
    ///
    /// # Errors
    /// When its log can't be read.
    pub fn can_handle_signals(&self) -> Result<bool> {
        let log = self.read_log()?;
        Ok(STARTED.iter().any(|text| log.contains(text)))
    }

    /// Waits until it [can handle signals](Self::can_handle_signals).
    ///
    /// # Errors
    /// When that takes over a minute.
    pub fn await_start(&self) -> Result<()> {
        let what = format!("relay {} has started", self.number);
        Wait::new(&what, DEADLINE).until(|| self.can_handle_signals())
    }

    /// Returns the name under which it holds leases, once it has logged that.
    ///
    /// # Errors
    /// When its log can't be read.
    pub fn read_name(&self) -> Result<Option<String>> {
        let log = self.read_log()?;
        let quoted = log.split_once(" relay=\"").and_then(|(_, rest)| rest.split_once('"'));
        Ok(quoted.map(|(name, _)| name.to_owned()))
    }

    /// Returns whether it may die at a failpoint.
    pub fn is_armed(&self) -> bool {
        self.armed
    }

    /// Sends SIGTERM, and waits until it has ended in order.
    pub(crate) fn stop(&mut self, within: Duration) -> Result<()> {
        self.send_signal(Signal::TERM)?;
        self.finish(within)
    }

    /// Waits until it has ended in order.
    ///
    /// # Errors
    /// When it ends otherwise or not in time.
    pub fn finish(&mut self, within: Duration) -> Result<()> {
        let number = self.number;
        let status = self.wait_for_exit(within).with_context(|| format!("stop relay {number}"))?;
        let died = self.armed && status.signal() == Some(Signal::KILL.as_raw());
        ensure!(status.success() || died, "relay {number} ended with {status} after SIGTERM");
        Ok(())
    }
}

impl Deref for Relay {
    type Target = RelayProcess;

    fn deref(&self) -> &RelayProcess {
        &self.process
    }
}

impl DerefMut for Relay {
    fn deref_mut(&mut self) -> &mut RelayProcess {
        &mut self.process
    }
}
