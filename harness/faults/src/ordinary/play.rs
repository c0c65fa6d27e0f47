//! One schedule: writers and readers work while the relay is restarted and `init` is repeated.
//!
//! Invariant: nothing is judged by how long it took, short of a minute.

use std::collections::HashSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use postrider_servers::wait::Wait;
use rand::RngExt;
use rand::rngs::StdRng;
use reqwest::Method;
use serde_json::Value;

use super::choices::Choices;
use super::deployment::{Deployment, RELAY_FILE, SERVE_FILE};
use super::judge::{Outcome, Sighting};
use super::readers::{Http, PATIENCE, Readers};
use super::writers::{WRITERS, Writer};
use crate::relays::Relay;
use crate::schedule::create_rng;
use crate::sinks::jsonl;

const POLL_INTERVAL: Duration = Duration::from_millis(60);
/// How long a schedule that has failed already waits for its last events.
const SHORT_PATIENCE: Duration = Duration::from_secs(2);

/// Codes of the warnings that describe the chosen set-up, whatever the application does.
const ADVICE: &[&str] = &[
    "adopted.index",
    "adopted.limits",
    "config.file-mode",
    "mysql.durability",
    "postgres.timeouts",
    "sqlite.applications",
    "wal.keep-size",
];
/// The codes with which `/readyz` says that a relay is still starting.
const STARTING: [&str; 2] = ["[source.open]", "[relay.ready]"];

struct Run<'a> {
    deployment: &'a Deployment<'a>,
    http: Http,
    readers: Option<Readers<'a>>,
    relay: Option<Relay>,
    server: Option<Relay>,
    /// How many processes were started.
    starts: usize,
    outcome: Outcome,
}

/// Plays a schedule in `folder`.
pub(super) fn run(
    choices: &Choices,
    seed: u64,
    index: u64,
    binary: &Path,
    folder: &Path,
) -> Result<Outcome> {
    let deployment = Deployment::create(choices, binary, folder)?;
    let connect = |number| {
        Writer::connect(choices, &deployment.address, number, create_rng(seed, index, number))
    };
    let mut writers = (0..WRITERS).map(connect).collect::<Result<Vec<_>>>()?;
    let mut run = Run {
        deployment: &deployment,
        http: Http::new()?,
        readers: Readers::connect(&deployment)?,
        relay: None,
        server: None,
        starts: 0,
        outcome: Outcome::default(),
    };
    // A snapshot merges the changes of a row, so the writers begin after it has sent this one.
    writers[0].write_row()?;
    run.start()?;
    run.await_events(&writers[0].committed)?;
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(writers.iter_mut().map(|one| scope.spawn(|| one.run(&stop))));
        let result = run.operate(&mut create_rng(seed, index, "operator"));
        stop.store(true, Ordering::Relaxed);
        for thread in threads {
            run.note(thread.join().expect("a writer does not panic"));
        }
        result
    })?;
    let committed = Vec::from_iter(writers.into_iter().flat_map(|writer| writer.committed));
    run.await_events(&committed)?;
    run.finish(&committed)
}

impl Run<'_> {
    fn note(&mut self, result: Result<()>) {
        self.outcome.findings.extend(result.err().map(|error| format!("{error:#}")));
    }

    /// Starts `serve` first, so that its cursor is stored before anything is pruned.
    fn start(&mut self) -> Result<()> {
        if self.deployment.choices.get("http") == "serve" {
            let url = self.deployment.format_feed_url("");
            self.server = Some(self.spawn(SERVE_FILE, "serve", &url)?);
        }
        self.restart()
    }

    /// Starts a process, and waits until `url` answers that it has started, for better or worse.
    fn spawn(&mut self, file: &str, action: &str, url: &str) -> Result<Relay> {
        self.starts += 1;
        let mut process = self.deployment.spawn(file, action, self.starts)?;
        let wait = Wait::new("the process is ready", PATIENCE).every(POLL_INTERVAL);
        while let Err(error) = self.http.ask(Method::GET, url) {
            let text = error.to_string();
            let is_starting = STARTING.iter().any(|code| text.contains(code));
            // The next look at it records the reason.
            if !error.is::<reqwest::Error>() && !is_starting {
                break;
            }
            ensure!(process.try_wait()?.is_none(), "process {} has ended", self.starts);
            wait.pause().with_context(|| format!("process {}: {error:#}", self.starts))?;
        }
        process.await_start()?;
        Ok(process)
    }

    fn restart(&mut self) -> Result<()> {
        self.stop_relay()?;
        let url = self.deployment.format_admin_url("/readyz");
        self.relay = Some(self.spawn(RELAY_FILE, "run", &url)?);
        Ok(())
    }

    fn stop_relay(&mut self) -> Result<()> {
        let Some(mut relay) = self.relay.take() else { return Ok(()) };
        self.note(relay.stop(PATIENCE));
        Ok(())
    }

    /// Does what an operator does while the writers work.
    fn operate(&mut self, rng: &mut StdRng) -> Result<()> {
        let init_at = rng.random_range(0..3);
        for step in 0..4 {
            let until = Instant::now() + Duration::from_millis(rng.random_range(300..600));
            while Instant::now() < until {
                self.observe();
            }
            if step == init_at {
                self.note(self.repeat_init());
            } else if step < 3 {
                self.restart()?;
            }
        }
        Ok(())
    }

    fn repeat_init(&self) -> Result<()> {
        let answer = self.deployment.run_command(RELAY_FILE, &["init"])?;
        let list = |member: &str| answer[member].as_array().context("read the answer of init");
        ensure!(list("changes")?.is_empty(), "init has changed {}", answer["changes"]);
        for finding in list("findings")? {
            let code = finding["code"].as_str().unwrap_or_default();
            ensure!(ADVICE.contains(&code), "init reports {finding}");
        }
        Ok(())
    }

    /// Asks `/readyz`, and lets the readers read.
    fn observe(&mut self) {
        let ready = self.http.ask(Method::GET, &self.deployment.format_admin_url("/readyz"));
        self.outcome.halts.extend(ready.err().map(|error| format!("/readyz: {error:#}")));
        let errors = self.readers.as_mut().map(|readers| readers.read(&self.http));
        errors.into_iter().flatten().for_each(|error| self.note(Err(error)));
        sleep(POLL_INTERVAL);
    }

    /// Returns what the sink and each reader have seen.
    fn list_seen(&self) -> Result<Vec<Vec<Sighting>>> {
        let arrived = jsonl::read(self.deployment.folder)?;
        ensure!(arrived.unreadable.is_empty(), "the sink wrote {:?}", arrived.unreadable);
        let messages = arrived.deliveries.iter().map(|delivery| &delivery.message);
        let by_sink = messages.map(|one| Sighting::parse(one.id, &one.key, &one.payload));
        let mut seen = vec![by_sink.collect()];
        seen.extend(self.readers.iter().flat_map(Readers::list_seen));
        Ok(seen)
    }

    /// Waits until everybody has seen these events. The oracle counts those that do not come.
    fn await_events(&mut self, events: &[Sighting]) -> Result<()> {
        let begun = Instant::now();
        let has_all = |seen: &Vec<Sighting>| {
            let numbers: HashSet<u64> = seen.iter().map(|one| one.number).collect();
            events.iter().all(|event| numbers.contains(&event.number))
        };
        loop {
            self.observe();
            let patience = if self.outcome.has_complaints() { SHORT_PATIENCE } else { PATIENCE };
            if self.list_seen()?.iter().all(has_all) || begun.elapsed() > patience {
                return Ok(());
            }
        }
    }

    fn finish(mut self, committed: &[Sighting]) -> Result<Outcome> {
        self.note(self.deployment.run_command(RELAY_FILE, &["status", "--check"]).map(drop));
        self.stop_relay()?;
        if let Some(mut server) = self.server.take() {
            self.note(server.stop(PATIENCE));
        }
        for number in 1..=self.starts {
            let file = self.deployment.folder.join(format!("relay-{number}.log"));
            std::fs::read_to_string(file)?.lines().for_each(|line| self.judge_log_line(line));
        }
        let seen = self.list_seen()?;
        self.outcome.compare(committed, &seen);
        Ok(self.outcome)
    }

    fn judge_log_line(&mut self, text: &str) {
        // A line that is not JSON, such as a panic's, is a finding too.
        let line: Value = serde_json::from_str(text).unwrap_or_default();
        let field = |name: &str| line[name].as_str().unwrap_or_default();
        if field("event") == "events_pruned" {
            self.outcome.pruned += line["events"].as_u64().unwrap_or_default();
        } else if field("event") == "sink_halted" {
            self.outcome.halts.insert(text.to_owned());
        } else if field("level") != "INFO" && !ADVICE.contains(&field("code")) {
            self.outcome.findings.insert(text.to_owned());
        }
    }
}
