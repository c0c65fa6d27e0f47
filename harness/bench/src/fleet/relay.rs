//! One process of the real binary. It is killed with its value, or with this process.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use postrider_servers::relay::{self, Log, create_child_command, read_proc_kib};
use postrider_servers::wait::Wait;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::fixtures::as_f64;
use crate::machine::Process;

/// For the first start of hundreds of members on a busy machine.
const PATIENCE: Duration = Duration::from_secs(600);

pub(super) struct RelayProcess {
    process: relay::RelayProcess,
    admin: SocketAddr,
    _folder: TempDir,
}

impl RelayProcess {
    /// Runs `config`, which has no `[admin]`.
    pub(super) fn start(binary: &Path, config: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let admin = postrider_servers::reserve_address()?;
        let file = folder.path().join("postrider.toml");
        std::fs::write(&file, format!("{config}[admin]\nlisten = '{admin}'\n"))?;
        let mut command = create_child_command(binary);
        command.args(["run", "--config"]).arg(file).stdin(Stdio::null()).stdout(Stdio::null());
        let log = folder.path().join("log");
        let process = relay::RelayProcess::spawn(&mut command, Log::Stderr(&log))?;
        Ok(Self { process, admin, _folder: folder })
    }

    pub(super) async fn wait_until_asleep(&mut self, members: u32) -> Result<()> {
        self.wait_for_gauge("postrider_fleet_members{state=\"asleep\"}", members).await
    }

    /// Waits until a series of `/metrics` has at least this value.
    pub(super) async fn wait_for_gauge(&mut self, series: &str, least: u32) -> Result<()> {
        let http = reqwest::Client::builder().no_proxy().tls_certs_only([]).timeout(PATIENCE);
        let http = http.build()?;
        let wait = Wait::new(series, PATIENCE).every(Duration::from_millis(200));
        loop {
            if let Ok(answer) = http.get(format!("http://{}/metrics", self.admin)).send().await {
                let text = answer.error_for_status()?.text().await?;
                let parse = |line: &str| line.strip_prefix(series)?.trim().parse::<f64>().ok();
                if text.lines().find_map(parse).is_some_and(|value| value >= f64::from(least)) {
                    return Ok(());
                }
            }
            let can_wait = self.process.try_wait()?.is_none() && wait.pause_async().await.is_ok();
            ensure!(can_wait, "{series} did not reach {least}:\n{}", self.read_log());
        }
    }

    /// Reads a size from one of its files in `/proc`.
    pub(super) fn read_mib(&self, file: &str, field: &str) -> Result<f64> {
        Ok(as_f64(read_proc_kib(self.process.process_id(), file, field)?) / 1024.0)
    }

    pub(super) fn read_cpu(&self) -> Result<Duration> {
        Ok(Process::find(self.process.process_id())?.cpu())
    }

    pub(super) fn read_log(&self) -> String {
        self.process.read_log().unwrap_or_default()
    }

    /// Stops it in order, so that the next relay finds the leases free.
    pub(super) fn stop(mut self) -> Result<()> {
        self.process.send_signal(Signal::TERM)?;
        let status = self.process.child().wait()?;
        ensure!(status.success(), "the relay ended with {status}:\n{}", self.read_log());
        Ok(())
    }
}
