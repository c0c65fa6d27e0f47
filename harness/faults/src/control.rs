//! An operator who pauses, resumes, reloads, drains and moves while the faults happen.
//!
//! Invariant: no command allows a duplicate, so the judge's allowance is the same as without them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_servers::wait::Wait;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use crate::relays::{Relay, Setup, build_command};
use crate::schedule::{Schedule, create_rng};

/// How long the last commands may fail while the database comes back.
const HEAL_WITHIN: Duration = Duration::from_secs(60);
/// The two values of a sink's setting between which reloads switch.
const DELAYS: [&str; 2] = ["max_delay = \"300ms\"", "max_delay = \"301ms\""];
/// What relays log when they obey, and the name under which it is counted.
const EFFECTS: [(&str, &str); 4] = [
    ("control set event=\"control_set\" kind=\"pause\"", "pauses"),
    ("control set event=\"control_set\" kind=\"drain\"", "drains"),
    ("control set event=\"control_set\" kind=\"pin\"", "moves"),
    ("configuration reloaded event=\"config_reloaded\" changes=\"sink", "reloads"),
];

/// Runs one command at a time, without waiting for it.
pub struct Operator {
    rng: StdRng,
    binary: PathBuf,
    /// A copy of a relay's configuration.
    file: PathBuf,
    sinks: Vec<&'static str>,
    partitions: Vec<String>,
    command: Option<Child>,
    next_at: Instant,
    drained: Vec<String>,
}

impl Operator {
    /// Prepares the operator of a schedule.
    ///
    /// # Errors
    /// When its configuration can't be written.
    pub fn new(schedule: &Schedule, setup: &Setup) -> Result<Self> {
        let file = setup.folder.join("operator.toml");
        std::fs::write(&file, setup.format_config(0, 0)).context("write a configuration")?;
        let count = schedule.partitions;
        let partitions = if schedule.is_from_log() {
            vec!["wal".to_owned()]
        } else {
            (0..count).map(|index| format!("{index}/{count}")).collect()
        };
        Ok(Self {
            rng: create_rng(schedule.seed, schedule.index, "operator"),
            binary: setup.binary.clone(),
            file,
            sinks: setup.targets.iter().map(|(name, _)| *name).collect(),
            partitions,
            command: None,
            next_at: Instant::now(),
            drained: Vec::new(),
        })
    }

    /// Starts the next command if it is due. A command may fail: the database has faults, too.
    ///
    /// # Errors
    /// When a file can't be written or a process can't be started.
    pub fn tick(&mut self, relays: &[&Relay]) -> Result<()> {
        let is_busy = self.command.as_mut().is_some_and(|one| matches!(one.try_wait(), Ok(None)));
        if is_busy || relays.is_empty() || Instant::now() < self.next_at {
            return Ok(());
        }
        let relay = relays[self.rng.random_range(0..relays.len())];
        let Some(name) = relay.read_name()? else { return Ok(()) };
        self.next_at = Instant::now() + Duration::from_millis(self.rng.random_range(100..400));
        let sink = self.sinks[self.rng.random_range(0..self.sinks.len())];
        let partition = self.partitions[self.rng.random_range(0..self.partitions.len())].clone();
        let key = format!("hot {}", self.rng.random_range(0..3));
        let undrained;
        let args: &[&str] = match self.rng.random_range(0..12) {
            0 => &["pause", "--sink", sink],
            1 => &["pause", "--partition", &partition],
            2 => &["pause", "--key", &key],
            3 => &["resume"],
            4 | 5 => &["resume", "--all"],
            6 | 7 => {
                self.change_file(relay)?;
                // It may have died a moment ago.
                let _ = relay.send_signal(Signal::HUP);
                return Ok(());
            }
            8 => {
                relays.iter().try_for_each(|relay| self.change_file(relay))?;
                &["reload", "--timeout=1ms"]
            }
            9 => &["partitions", "move", &partition, "--to", &name, "--timeout=1ms"],
            _ if self.drained.last().is_some() && self.rng.random_bool(0.6) => {
                undrained = self.drained.last().cloned().unwrap_or_default();
                &["resume", "--relay", &undrained]
            }
            _ => {
                self.drained.push(name.clone());
                &["drain", &name, "--timeout=1ms"]
            }
        };
        self.command = Some(self.spawn(args)?);
        Ok(())
    }

    /// Changes a setting of every sink in a relay's file.
    fn change_file(&self, relay: &Relay) -> Result<()> {
        let file = self.file.with_file_name(format!("relay-{}.toml", relay.number));
        let text = std::fs::read_to_string(&file).context("read a configuration")?;
        let at = usize::from(text.contains(DELAYS[1]));
        let next = file.with_extension("next");
        std::fs::write(&next, text.replace(DELAYS[at], DELAYS[1 - at]))
            .and_then(|()| std::fs::rename(next, file))
            .context("change a configuration")
    }

    fn spawn(&self, args: &[&str]) -> Result<Child> {
        let mut command = build_command(&self.binary, &self.file, args[0]);
        command.args(&args[1..]).stderr(Stdio::null()).spawn().context("start a command")
    }

    /// Ends every pause and every drain.
    ///
    /// # Errors
    /// When a command keeps failing.
    pub fn heal(mut self) -> Result<()> {
        self.command.as_mut().map(Child::wait).transpose().context("wait for a command")?;
        let wait = Wait::new("the command succeeds", HEAL_WITHIN);
        let relays = self.drained.iter().map(|name| vec!["resume", "--relay", name]);
        for args in relays.chain([vec!["resume", "--all"]]) {
            while !self.spawn(&args)?.wait().context("wait for a command")?.success() {
                wait.pause().with_context(|| format!("run {args:?}"))?;
            }
        }
        Ok(())
    }
}

impl Drop for Operator {
    fn drop(&mut self) {
        if let Some(command) = &mut self.command {
            let _ = command.kill();
            let _ = command.wait();
        }
    }
}

/// Counts how often the relays of a schedule have obeyed, by their logs in `folder`.
pub fn count_effects(folder: &Path) -> BTreeMap<&'static str, usize> {
    let files = (1..).map(|number| folder.join(format!("relay-{number}.log")));
    let logs: String = files.map_while(|file| std::fs::read_to_string(file).ok()).collect();
    EFFECTS.into_iter().map(|(line, name)| (name, logs.matches(line).count())).collect()
}
