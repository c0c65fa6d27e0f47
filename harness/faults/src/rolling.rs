//! Measures a rolling restart of three relays on PostgreSQL under load.
//!
//! Invariant: every acquisition raises an epoch, so a lease that was released and taken back
//! between two looks is still counted.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_core::limits::LEASE_TTL_MS;
use postrider_servers::postgres::{Options, Version};
use postrider_servers::wait::Wait;
use postrider_store_postgres::tokio_postgres::{Client, NoTls, connect};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use rustix::process::Signal;
use tokio::task::JoinSet;

use crate::cluster::{DATABASE, direct_url};
use crate::figure::Figure;
use crate::fixture::SINK;
use crate::fixture::postgres::build_source;
use crate::relays::Setup;
use crate::sinks::jsonl;

const RELAYS: usize = 3;
/// The store's default.
const PARTITIONS: usize = 8;
const APPEND_EVERY: Duration = Duration::from_millis(10);
/// Long enough for about a thousand events.
const QUIET_FOR: Duration = Duration::from_secs(10);
/// Longer than the time between two heartbeats, in which a stale member list could act.
const SETTLE_FOR: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(60);

const APPEND: &str = "SELECT postrider.append($1::text, 'orders', 'Placed', '{}')::text";
const LEASES: &str =
    "SELECT holder, epoch FROM postrider.lease WHERE NOT released ORDER BY partition";

/// Appends events and sees them arrive in the sink's file.
struct Load {
    client: Client,
    file: BufReader<File>,
    line: String,
    appended: u64,
    pending: HashMap<String, Instant>,
    latencies: Vec<Duration>,
    duplicates: u64,
}

impl Load {
    async fn append_for(&mut self, length: Duration) -> Result<()> {
        let until = Instant::now() + length;
        while Instant::now() < until {
            let key = format!("key-{}", self.appended % 100);
            self.appended += 1;
            let row = self.client.query_one(APPEND, &[&key]).await.context("append")?;
            self.pending.insert(row.try_get(0)?, Instant::now());
            self.read_for(APPEND_EVERY)?;
        }
        Ok(())
    }

    fn read_for(&mut self, length: Duration) -> Result<()> {
        let until = Instant::now() + length;
        while Instant::now() < until {
            std::thread::sleep(Duration::from_millis(1));
            while self.file.read_line(&mut self.line)? > 0 && self.line.ends_with('\n') {
                let event: serde_json::Value = serde_json::from_str(&self.line)?;
                match self.pending.remove(event["id"].as_str().context("read an event's id")?) {
                    Some(at) => self.latencies.push(at.elapsed()),
                    None => self.duplicates += 1,
                }
                self.line.clear();
            }
        }
        Ok(())
    }

    /// Goes on until `relays` share all partitions evenly. Returns each holder and epoch.
    async fn settle(&mut self, relays: usize) -> Result<Vec<(String, i64)>> {
        let wait = Wait::new("the relays share evenly", PATIENCE).every(Duration::ZERO);
        loop {
            self.append_for(SETTLE_FOR).await?;
            let mut leases: Vec<(String, i64)> = Vec::new();
            let mut shares: HashMap<String, usize> = HashMap::new();
            for row in self.client.query(LEASES, &[]).await.context("read the leases")? {
                leases.push((row.try_get(0)?, row.try_get(1)?));
                *shares.entry(row.try_get(0)?).or_default() += 1;
            }
            let is_even = shares.values().all(|share| *share <= PARTITIONS.div_ceil(relays));
            if leases.len() == PARTITIONS && shares.len() == relays && is_even {
                return Ok(leases);
            }
            wait.pause().with_context(|| format!("{relays} relays hold {leases:?}"))?;
        }
    }

    /// Waits for all events, and returns the 99th percentile since the last call.
    fn take_p99_ms(&mut self) -> Result<f64> {
        let wait = Wait::new("all events arrive", PATIENCE).every(Duration::ZERO);
        while !self.pending.is_empty() {
            wait.pause().with_context(|| format!("{} events are pending", self.pending.len()))?;
            self.read_for(APPEND_EVERY)?;
        }
        let mut latencies = std::mem::take(&mut self.latencies);
        latencies.sort_unstable();
        let p99 = latencies.get(latencies.len() * 99 / 100).context("no event arrived")?;
        Ok(p99.as_secs_f64() * 1_000.0)
    }
}

/// Restarts the oldest of three relays, `rounds` times.
///
/// # Errors
/// When a server or relay does not start, or an event never arrives.
pub fn run(binary: &Path, rounds: usize) -> Result<Vec<Figure>> {
    let server = Options::new(Version::V15).launch().context("start a server")?;
    server.psql("postgres", &format!("create database {DATABASE}")).context("make a database")?;
    let url = direct_url(&server);
    let folder = tempfile::tempdir().context("make a folder")?;
    let path = folder.path().join(jsonl::FILE);
    File::create(&path).context("make the sink's file")?;
    let file = BufReader::new(File::open(&path).context("read the sink's file")?);
    let source = build_source("postgres-feed", std::slice::from_ref(&url), "");
    let targets = vec![(SINK, jsonl::build_target(folder.path(), None))];
    let lease_ttl = Duration::from_millis(LEASE_TTL_MS);
    let setup =
        Setup { retries: "", ..Setup::new(binary, folder.path(), source, targets, lease_ttl) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("start a runtime")?.block_on(async {
        PostgresStore::open(PostgresConfig::new(url.clone())).await.context("open the store")?;
        let (client, connection) = connect(&url, NoTls).await.context("connect")?;
        let mut tasks = JoinSet::new();
        tasks.spawn(connection);
        let load = Load {
            client,
            file,
            line: String::new(),
            appended: 0,
            pending: HashMap::new(),
            latencies: Vec::new(),
            duplicates: 0,
        };
        measure(&setup, load, rounds).await
    })
}

async fn measure(setup: &Setup, mut load: Load, rounds: usize) -> Result<Vec<Figure>> {
    let mut relays = VecDeque::new();
    for number in 0..RELAYS {
        relays.push_back(setup.start(number, 0, None)?);
    }
    load.settle(RELAYS).await?;
    // The start is not part of the quiet time.
    load.take_p99_ms()?;
    load.append_for(QUIET_FOR).await?;
    let mut before = load.settle(RELAYS).await?;
    let quiet = load.take_p99_ms()?;
    let mut releases = 0_i64;
    let mut moved = 0_i64;
    for round in 0..rounds {
        let mut leaving = relays.pop_front().context("find the oldest relay")?;
        leaving.send_signal(Signal::TERM)?;
        let between = load.settle(RELAYS - 1).await?;
        leaving.finish(PATIENCE)?;
        relays.push_back(setup.start(RELAYS + round, 0, None)?);
        let after = load.settle(RELAYS).await?;
        for (old, new) in before.iter().zip(&between).chain(between.iter().zip(&after)) {
            releases += new.1 - old.1;
            moved += i64::from(new.0 != old.0);
        }
        before = after;
    }
    let rolling = load.take_p99_ms()?;
    Ok(vec![
        Figure::at_most("rolling", "partitions moved", moved as f64, "leases", None),
        Figure::at_most("rolling", "releases", releases as f64, "leases", Some(moved as f64)),
        Figure::at_most("rolling", "duplicates", load.duplicates as f64, "events", Some(0.0)),
        Figure::at_most("rolling", "p99 when quiet", quiet, "ms", None),
        Figure::at_most("rolling", "p99 during restarts", rolling, "ms", Some(2.0 * quiet)),
    ])
}
