//! One process of the real binary. It is killed with its value, or with this process.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::machine::Process;

/// For the first start of hundreds of members on a busy machine.
const PATIENCE: Duration = Duration::from_secs(600);

pub(super) struct RelayProcess {
    child: Child,
    admin: SocketAddr,
    folder: TempDir,
}

impl RelayProcess {
    /// Runs `config`, which has no `[admin]`.
    pub(super) fn start(binary: &Path, config: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let admin = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let file = folder.path().join("postrider.toml");
        std::fs::write(&file, format!("{config}[admin]\nlisten = '{admin}'\n"))?;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).arg(binary).args(["run", "--config"]).arg(file);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let child = command.stderr(File::create(folder.path().join("log"))?).spawn();
        Ok(Self { child: child.context("start a relay")?, admin, folder })
    }

    pub(super) async fn wait_until_asleep(&mut self, members: u32) -> Result<()> {
        self.wait_for_gauge("postrider_fleet_members{state=\"asleep\"}", members).await
    }

    /// Waits until a series of `/metrics` has at least this value.
    pub(super) async fn wait_for_gauge(&mut self, series: &str, least: u32) -> Result<()> {
        let http = reqwest::Client::builder().no_proxy().tls_certs_only([]).timeout(PATIENCE);
        let http = http.build()?;
        let begun = Instant::now();
        loop {
            if let Ok(answer) = http.get(format!("http://{}/metrics", self.admin)).send().await {
                let text = answer.error_for_status()?.text().await?;
                let parse = |line: &str| line.strip_prefix(series)?.trim().parse::<f64>().ok();
                if text.lines().find_map(parse).is_some_and(|value| value >= f64::from(least)) {
                    return Ok(());
                }
            }
            let can_wait = self.child.try_wait()?.is_none() && begun.elapsed() < PATIENCE;
            ensure!(can_wait, "{series} did not reach {least}:\n{}", self.read_log());
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    fn locate_in_proc(&self) -> PathBuf {
        format!("/proc/{}", self.child.id()).into()
    }

    /// Reads a size from one of its files in `/proc`.
    pub(super) fn read_mib(&self, file: &str, field: &str) -> Result<f64> {
        let text = std::fs::read_to_string(self.locate_in_proc().join(file))?;
        let kib = text.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
        Ok(kib.with_context(|| format!("find {field} in {file}"))?.trim().parse::<f64>()? / 1024.0)
    }

    pub(super) fn read_cpu(&self) -> Result<Duration> {
        Ok(Process::read(&self.locate_in_proc())?.cpu())
    }

    pub(super) fn read_log(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Stops it in order, so that the next relay finds the leases free.
    pub(super) fn stop(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        let status = self.child.wait()?;
        ensure!(status.success(), "the relay ended with {status}:\n{}", self.read_log());
        Ok(())
    }
}

impl Drop for RelayProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
