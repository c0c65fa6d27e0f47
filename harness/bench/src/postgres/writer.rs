//! What an append costs its writer: throughput at 16 clients, and the p99 at half that rate.
//!
//! Invariant: both sides of a pair write the same business row and the same event by the same
//! client, in turn, for the same time. A relay has caught up before the clock starts.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use postrider_servers::postgres::Database;
use postrider_store_postgres::PostgresStore;
use tokio::task::JoinSet;

use super::client::{BUSINESS_TABLE, WriteMethod, Writer};
use super::paced::{Latencies, RunningRelay};
use super::server::{BenchServer, Session, store};
use super::{BenchSettings, tables};
use crate::figure::{Goal, Report, Samples};
use crate::fixtures::{PAYLOAD_BYTES, per_second};

const CLIENTS: u8 = 16;
const THREADS: &str = "2";
const RATE_UNIT: &str = "transactions/s";

/// Returns the pgbench script with a transaction around `event`.
fn format_script(event: &str) -> String {
    let payload = "x".repeat(PAYLOAD_BYTES);
    format!(
        "\\set customer random(1, 1000000)
BEGIN;
INSERT INTO invoice (customer, total, note) VALUES (:customer, 100, '{payload}');
{}
END;
",
        event.replace("PAYLOAD", &format!("'{payload}'::bytea"))
    )
}

/// The key is another one nearly each time, so that clients don't wait for each other's keys.
const APPEND: &str = "SELECT postrider.append('customer-' || :customer, 'orders', 'OrderPlaced', \
     PAYLOAD, content_type => 'application/json');";

const PLAIN: &str = "INSERT INTO plain_outbox (key, topic, type, content_type, payload) VALUES \
     ('customer-' || :customer, 'orders', 'OrderPlaced', 'application/json', PAYLOAD);";

/// What runs for one side of a pair.
#[derive(Clone, Copy)]
enum Load {
    /// pgbench with this statement, as fast as it can. Gives transactions a second.
    Pgbench(&'static str),
    /// The same from Rust.
    Rust(WriteMethod),
    /// pgbench with appends at this rate. Gives their p99 in milliseconds.
    Paced(f64),
}

/// Whether a relay runs beside a load.
#[derive(Clone, Copy)]
enum RelayMode {
    Without,
    AtHead,
}

pub(crate) async fn measure(
    report: &mut Report,
    measured: &BenchServer,
    setting: &BenchSettings,
) -> Result<()> {
    let database = measured.create_database()?;
    let store = store(&database).await?;
    let session = Session::open(&database).await?;
    session.run(BUSINESS_TABLE).await?;
    session.run(&tables::format_plain_table("plain_outbox")).await?;
    let seconds = report.size().pick(1, 2, 3);
    let fixture = Fixture { database, store, session, seconds, runs: setting.runs };
    let mut highest_rate = 0.0_f64;
    for (name, plain, append) in [
        ("SQL function", Load::Pgbench(PLAIN), Load::Pgbench(APPEND)),
        ("Rust, prepared", Load::Rust(WriteMethod::Plain), Load::Rust(WriteMethod::Prepared)),
    ] {
        let sides = [
            (append, RelayMode::Without),
            (plain, RelayMode::Without),
            (append, RelayMode::AtHead),
        ];
        let rounds = fixture.run_rounds(sides).await?;
        for (side, suffix) in [(0, ""), (2, ", with a relay")] {
            let pairs: Vec<_> = rounds.iter().map(|rates| (rates[side], rates[1])).collect();
            let figure = format!("writer: {name}{suffix}");
            report.add_ratio_without_goal(&figure, &pairs, RATE_UNIT);
        }
        if let Load::Pgbench(_) = append {
            highest_rate = Samples(rounds.iter().map(|rates| rates[0]).collect()).median();
        }
    }
    let paced = Load::Paced(highest_rate / 2.0);
    let rounds =
        fixture.run_rounds([(paced, RelayMode::AtHead), (paced, RelayMode::Without)]).await?;
    let pairs: Vec<(f64, f64)> = rounds.into_iter().map(Into::into).collect();
    report.add_ratio("writer: p99 at half rate, with a relay", &pairs, "ms", Goal::AtMost(1.1));
    Ok(())
}

/// Where the loads run.
struct Fixture {
    database: Database,
    store: PostgresStore,
    session: Session,
    seconds: u64,
    runs: usize,
}

impl Fixture {
    /// Runs every side once in each round, forwards and backwards in turn.
    async fn run_rounds<const N: usize>(
        &self,
        sides: [(Load, RelayMode); N],
    ) -> Result<Vec<[f64; N]>> {
        let mut rounds = vec![[0.0; N]; self.runs];
        for (number, round) in rounds.iter_mut().enumerate() {
            for turn in 0..N {
                let side = if number.is_multiple_of(2) { turn } else { N - 1 - turn };
                round[side] = match sides[side] {
                    (load, RelayMode::Without) => self.run(load).await?,
                    (load, RelayMode::AtHead) => self.run_beside_relay(load).await?,
                };
            }
        }
        Ok(rounds)
    }

    async fn run_beside_relay(&self, load: Load) -> Result<f64> {
        let relay = RunningRelay::to(&self.store)?;
        relay.wait_for_head(&self.session).await?;
        let value = self.run(load).await?;
        relay.end().await?;
        Ok(value)
    }

    async fn run(&self, load: Load) -> Result<f64> {
        match load {
            Load::Pgbench(event) => {
                let text = self.run_pgbench(event, &[]).await?;
                let rate = text.lines().find_map(|line| line.strip_prefix("tps = "));
                let rate = rate.and_then(|line| line.split(' ').next());
                Ok(rate.context("pgbench printed no rate")?.parse()?)
            }
            Load::Rust(method) => self.run_rust(method).await,
            Load::Paced(rate) => self.run_paced(rate).await,
        }
    }

    /// Returns the p99. pgbench counts each wait from when its transaction was due.
    async fn run_paced(&self, rate: f64) -> Result<f64> {
        let logs = tempfile::tempdir()?;
        let prefix = format!("--log-prefix={}", logs.path().join("log").display());
        self.run_pgbench(APPEND, &[&format!("--rate={rate}"), "--log", &prefix]).await?;
        let mut waits = Vec::new();
        for log in std::fs::read_dir(&logs)? {
            let text = std::fs::read_to_string(log?.path())?;
            // New sessions load their caches first, and transactions queue behind that.
            for line in text.lines().skip(text.lines().count() / 3) {
                let micros = line.split(' ').nth(2).context("pgbench logged no latency")?;
                waits.push(Duration::from_micros(micros.parse()?));
            }
        }
        Ok(Latencies::new(waits).percentile(99))
    }

    /// Returns what pgbench prints.
    async fn run_pgbench(&self, event: &str, options: &[&str]) -> Result<String> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, format_script(event))?;
        let mut command = Command::new(self.database.version().find_program("pgbench")?);
        command.args(["--no-vacuum", "--protocol=prepared", "--jobs", THREADS]).args(options);
        command.args(["--client", &CLIENTS.to_string(), "--time", &self.seconds.to_string()]);
        command.arg("--file").arg(file.path()).arg(self.database.url());
        // The relay beside it needs this thread.
        let output = tokio::task::spawn_blocking(move || command.output()).await?;
        let output = output.context("run pgbench")?;
        ensure!(output.status.success(), "pgbench: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns transactions a second.
    async fn run_rust(&self, method: WriteMethod) -> Result<f64> {
        let mut writers = Vec::new();
        for _ in 0..CLIENTS {
            writers.push(Writer::connect(&self.database.url(), method).await?);
        }
        let began = Instant::now();
        let end = began + Duration::from_secs(self.seconds);
        let mut tasks = JoinSet::new();
        for (first, mut writer) in (0..).zip(writers) {
            tasks.spawn(async move {
                let customers = (first..).step_by(CLIENTS.into());
                let mut done = 0;
                for customer in customers.take_while(|_| Instant::now() < end) {
                    writer.write(customer).await?;
                    done += 1;
                }
                anyhow::Ok(done)
            });
        }
        let done = tasks.join_all().await.into_iter().sum::<Result<u64>>()?;
        Ok(per_second(done, began.elapsed()))
    }
}
