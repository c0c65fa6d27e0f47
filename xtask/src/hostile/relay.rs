//! One process of the binary under test.
//!
//! Invariant: the process is killed when its value is dropped.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use postrider_servers::relay::{Log, RelayProcess};
use postrider_servers::wait::Wait;
use tempfile::TempDir;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A relay is stopped at this size, so that a missing limit does not exhaust the machine.
const MAX_MIB: u64 = 400;
/// The exit codes with which the binary reports a source that it can't use.
/// Code 4 is not among them, because it prevents a restart.
const ORDERLY_CODES: [i32; 2] = [1, 3];
/// The healthy sink writes to standard output.
const FIXED_SETTINGS: &str =
    "[admin]\nlisten = 'off'\n[[sink]]\nkind = 'jsonl'\npath = '-'\nfrom = 'oldest'";

pub(super) struct Relay {
    process: RelayProcess,
    folder: TempDir,
    /// The most resident memory so far.
    pub peak_mib: u64,
    exit: Option<ExitStatus>,
}

impl Relay {
    /// Starts `command` in a new folder. `settings` begins with the keys of the source.
    pub(super) fn start(command: &mut Command, settings: &str) -> Result<Self> {
        // In memory if possible: waiting for a disk would hide the latency that is measured.
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;
        let settings = format!("{FIXED_SETTINGS}\n[source]\n{settings}");
        fs::write(folder.path().join("postrider.toml"), settings).context("write the settings")?;
        let log = folder.path().join("log");
        command.env_remove("POSTRIDER_CONFIG").env_remove("POSTRIDER_LOG");
        command.current_dir(&folder).stdin(Stdio::null()).stdout(Stdio::piped());
        let process = RelayProcess::spawn(command, Log::Stderr(&log))?;
        Ok(Self { process, folder, peak_mib: 0, exit: None })
    }

    pub(super) fn locate(&self, file: impl AsRef<Path>) -> PathBuf {
        self.folder.path().join(file)
    }

    pub(super) fn take_output(&mut self) -> Result<ChildStdout> {
        self.process.child().stdout.take().context("read the relay's output")
    }

    /// Watches for at most `time`, until `is_done` or an orderly exit. Returns `is_done`.
    ///
    /// # Errors
    /// If the relay aborts, panics or grows beyond `MAX_MIB`.
    pub(super) fn watch(&mut self, time: Duration, is_done: impl Fn() -> bool) -> Result<bool> {
        let wait = Wait::new("the phase ends", time).every(POLL_INTERVAL);
        while self.exit.is_none() {
            self.peak_mib =
                self.peak_mib.max(self.process.read_peak_kib().unwrap_or_default() >> 10);
            ensure!(self.peak_mib < MAX_MIB, "the relay was stopped at {MAX_MIB} MiB");
            self.exit = self.process.try_wait()?;
            if is_done() || wait.pause().is_err() {
                break;
            }
        }
        if let Some(exit) = self.exit {
            let is_orderly = exit.code().is_some_and(|code| ORDERLY_CODES.contains(&code));
            ensure!(is_orderly, "the relay ended with {exit}");
        }
        let log = self.read_log();
        let panic = log.lines().find(|line| line.contains("panicked at"));
        ensure!(panic.is_none(), "{}", panic.unwrap_or_default());
        Ok(is_done())
    }

    pub(super) fn read_log(&self) -> String {
        self.process.read_log().unwrap_or_default()
    }
}
