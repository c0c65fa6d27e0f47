//! Prometheus, scraping relays and evaluating rules.
//!
//! Invariant: it listens on 127.0.0.1 alone.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use crate::error::{IoContext, Result};
use crate::folder::Medium;
use crate::process::Process;
use crate::programs;

const PATIENCE: Duration = Duration::from_secs(60);

/// What a Prometheus does.
#[derive(Debug, Clone)]
pub struct Options {
    /// What it scrapes: a job's name and an address each.
    pub targets: Vec<(String, SocketAddr)>,
    /// The text of a rule file.
    pub rules: String,
    /// How often it scrapes and evaluates.
    pub interval: Duration,
    /// Whether it asks for native histograms, and keeps them in place of classic ones.
    pub native_histograms: bool,
}

/// A running Prometheus. It ends with this value.
pub struct Prometheus {
    _process: Process,
}

impl Prometheus {
    /// Starts one. Returns it and the address of its HTTP API.
    ///
    /// # Errors
    ///
    /// If the program is missing or does not start; the text has its log.
    pub fn start(options: &Options) -> Result<(Self, SocketAddr)> {
        let mut process = Process::create("prometheus", Medium::Memory)?;
        let every = options.interval.as_secs();
        let describe = |(job, address): &(String, SocketAddr)| {
            format!("{{targets: ['{address}'], labels: {{job: {job}}}}}")
        };
        let targets = options.targets.iter().map(describe).collect::<Vec<_>>().join(", ");
        let configuration = format!(
            "global: {{scrape_interval: {every}s, evaluation_interval: {every}s}}\n\
             rule_files: [rules.yml]\n\
             scrape_configs: [{{job_name: all, static_configs: [{targets}]}}]"
        );
        for (name, text) in [("prometheus.yml", &configuration), ("rules.yml", &options.rules)] {
            fs::write(process.folder().join(name), text).during(|| format!("write {name}"))?;
        }
        let mut command = Command::new(programs::find("prometheus")?);
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        command.arg("--web.listen-address=127.0.0.1:0");
        command.args(options.native_histograms.then_some("--enable-feature=native-histograms"));
        process.spawn(&mut command)?;
        let address = process.wait_for(PATIENCE, |log| {
            log.lines()
                .filter(|line| line.contains("Listening on"))
                .find_map(|line| line.rsplit("address=").next()?.parse().ok())
                .filter(|_| log.contains("ready to receive web"))
        })?;
        Ok((Self { _process: process }, address))
    }
}
