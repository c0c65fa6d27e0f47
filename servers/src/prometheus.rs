//! Prometheus, scraping one target and evaluating rules.
//!
//! What lives here: its configuration, start and end. What does not: queries, which tests send.
//! Invariant: it listens on 127.0.0.1 alone, and its target has the job `postrider`.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::error::{Error, Result, While};
use crate::folder::{EndBy, Folder, Medium};
use crate::programs;

const PATIENCE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// A running Prometheus that scrapes and evaluates every second. It ends with this value.
pub struct Prometheus {
    process: Child,
    folder: Folder,
}

impl Prometheus {
    /// Starts one with the text of a rule file. Returns it and the address of its HTTP API.
    ///
    /// # Errors
    ///
    /// If the program is missing or does not start; the text has its log.
    pub fn start(target: SocketAddr, rules: &str) -> Result<(Self, SocketAddr)> {
        let folder = Folder::create("prometheus", Medium::Memory)?;
        let configuration = format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: [rules.yml]\n\
             scrape_configs: [{{job_name: postrider, static_configs: [{{targets: ['{target}']}}]}}]"
        );
        for (name, text) in [("prometheus.yml", configuration.as_str()), ("rules.yml", rules)] {
            fs::write(folder.path().join(name), text).during(|| format!("write {name}"))?;
        }
        let log = File::create(folder.path().join("log")).during(|| "open the log".into())?;
        let mut command = Command::new(programs::find("prometheus")?);
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        command.arg("--web.listen-address=127.0.0.1:0").current_dir(folder.path());
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let process = command.spawn().during(|| "start prometheus".to_owned())?;
        folder.runs(process.id(), EndBy::Term)?;
        let mut server = Self { process, folder };
        let address = server.wait_until_ready()?;
        Ok((server, address))
    }

    fn wait_until_ready(&mut self) -> Result<SocketAddr> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let log = fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
            let address = log
                .lines()
                .filter(|line| line.contains("Listening on"))
                .find_map(|line| line.rsplit("address=").next()?.parse().ok());
            if let Some(address) = address.filter(|_| log.contains("ready to receive web")) {
                return Ok(address);
            }
            let ended = self.process.try_wait().during(|| "look at prometheus".to_owned())?;
            if ended.is_some() || Instant::now() >= deadline {
                return Err(Error::failed("starting prometheus", log));
            }
            std::thread::sleep(POLL);
        }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // A kill is enough: nobody reads its data again.
        let _ = self.process.kill();
        let _ = self.folder.rests();
        let _ = self.process.wait();
    }
}
