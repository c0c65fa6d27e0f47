//! The relay's side of `latency` as a given `postrider` binary, which prints its events as JSON.
//!
//! Invariant: an event counts as delivered when this process has read its line.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use postrider_core::EventId;
use postrider_servers::relay::{Log, RelayProcess, create_child_command};
use postrider_servers::wait::DEADLINE;
use rustix::process::Signal;
use serde::Deserialize;
use tempfile::TempDir;

use super::Arrivals;
use crate::machine::read_threads_cpu;

#[derive(Deserialize)]
struct Line<'a> {
    id: &'a str,
}

pub(super) struct BinaryRelay {
    pub(super) arrivals: Arc<Arrivals>,
    process: RelayProcess,
    _folder: TempDir,
}

impl BinaryRelay {
    /// Runs `binary` with these keys of `[source]`, and with further lines in its file.
    pub(super) fn start(binary: &Path, source: &str, lines: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("postrider.toml");
        let config = format!(
            "source = {{ {source} }}
            sink = [{{ kind = 'jsonl', path = '-', from = 'oldest' }}]
            admin.listen = '127.0.0.1:0'
            log.level = 'error'
            {lines}"
        );
        std::fs::write(&file, config)?;
        let mut command = create_child_command(binary);
        command.args(["run", "--config"]).arg(file).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = RelayProcess::spawn(&mut command, Log::Off)?;
        let output = process.child().stdout.take().context("open the relay's output")?;
        let arrivals = Arc::new(Arrivals::default());
        let recorded = Arc::clone(&arrivals);
        std::thread::spawn(move || {
            if let Err(error) = record_lines(BufReader::new(output), &recorded) {
                eprintln!("can't read the relay's events: {error:#}");
            }
        });
        Ok(Self { arrivals, process, _folder: folder })
    }

    pub(super) fn read_cpu(&self) -> Duration {
        read_threads_cpu(&self.process.process_id().to_string())
    }

    /// Stops it in order, so that the next relay finds the leases free.
    pub(super) fn stop(mut self) -> Result<()> {
        self.process.send_signal(Signal::TERM)?;
        let status = self.process.wait_for_exit(DEADLINE)?;
        ensure!(status.success(), "the relay ended with {status}");
        Ok(())
    }
}

fn record_lines(output: impl BufRead, arrivals: &Arrivals) -> Result<()> {
    for line in output.lines() {
        let at = Instant::now();
        let id = serde_json::from_str::<Line<'_>>(&line?)?.id.parse()?;
        arrivals.record([EventId::from_uuid(id)], at);
    }
    Ok(())
}
