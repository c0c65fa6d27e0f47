//! What an append costs the server, in instructions that callgrind counts.
//!
//! Invariant: only the writer's own server process is counted, once its caches are warm.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use postrider_servers::postgres::{Database, Options, Server, Shutdown, Version};
use postrider_servers::wait::Wait;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use rustix::process::{Pid, Signal, kill_process};

use super::batch::{self, BatchMethod};
use super::client::{BUSINESS_TABLE, WriteMethod, Writer};
use super::paced::RunningRelay;
use super::packages::{self, Case};
use super::server::{Session, store};
use super::tables;
use crate::figure::{Goal, Report};
use crate::fixtures::as_f64;

/// Transactions before the count. The server plans a prepared statement five times first.
const WARM_UP: u32 = 20;
/// Counted transactions: enough for each index to split a page.
const COUNTED: u32 = 400;
const COUNTED_BATCHES: u32 = 20;
/// Rows in each table at the start, so that each index has two levels from first to last.
const ROWS: u64 = 1_000;
/// Longest wait for the server, which is about 50 times slower than usual.
const START_WITHIN: Duration = Duration::from_secs(120);
const UNIT: &str = "instructions";

/// Each way with its name and its ceilings on PostgreSQL 15 and 18, against the plain insert. They
/// lie 1 % above the measured counts, which vary by half of that.
const WAYS: [(WriteMethod, &str, [f64; 2]); 4] = [
    (WriteMethod::Bare, "bare INSERT", [1.31, 1.40]),
    (WriteMethod::Function, "SQL function", [1.91, 1.80]),
    (WriteMethod::Prepared, "Rust, prepared", [1.79, 1.84]),
    (WriteMethod::Unprepared, "Rust, unprepared", [2.31, 2.36]),
];

/// The goals for one event through a package. The last is a ceiling above the measured count.
const PACKAGE_CASES: [(Case, &str, f64); 3] = [
    (Case::Untraced, "one event", 1.8),
    (Case::Traced, "one traced event", 2.1),
    (Case::Unplanned, "one event after DISCARD PLANS", 3.6),
];

pub(crate) async fn measure(report: &mut Report, version: Version) -> Result<()> {
    if Command::new("valgrind").arg("--version").output().is_err() {
        eprintln!("skipped: instructions, because valgrind is not installed");
        return Ok(());
    }
    let server = Options::new(version).setting("autovacuum = off").launch()?;
    let database = server.create_database()?;
    fill(&database).await?;
    let counter = CallgrindServer::restart(&server, &database).await?;
    let plain = counter.count(WriteMethod::Plain).await?;
    let mut judged = Vec::new();
    for (method, name, most) in WAYS {
        let alone = counter.count(method).await?;
        let figure = format!("instructions: {name}");
        let most = most[usize::from(version != Version::V15)];
        report.add_ratio(&figure, &[(alone, plain)], UNIT, Goal::AtMost(most));
        if matches!(method, WriteMethod::Function | WriteMethod::Prepared) {
            judged.push((method, figure, alone));
        }
    }
    // Each further session would take seconds to start.
    let store = PostgresStore::open(PostgresConfig::new(database.url()).connections(2)).await?;
    let relay = RunningRelay::to(&store)?;
    let session = Session::open(&database).await?;
    for (method, figure, alone) in judged {
        relay.wait_for_head(&session).await?;
        let pair = (counter.count(method).await?, alone);
        report.add_ratio(&format!("{figure}, with a relay"), &[pair], UNIT, Goal::AtMost(1.03));
    }
    relay.end().await?;
    measure_packages(report, &counter).await?;
    let goal = Goal::AtMost(if version == Version::V15 { 1.3 } else { 1.35 });
    measure_batches(report, &counter, goal).await
}

async fn measure_packages(report: &mut Report, counter: &CallgrindServer) -> Result<()> {
    for (case, name, most) in PACKAGE_CASES {
        let append =
            async |writer: &mut Writer, n: u32| packages::append(&mut writer.client, case, n).await;
        let insert =
            async |writer: &mut Writer, n: u32| packages::insert(&mut writer.client, case, n).await;
        let ours = counter.count_with(WriteMethod::Plain, COUNTED, append).await?;
        let plain = counter.count_with(WriteMethod::Plain, COUNTED, insert).await?;
        let figure = format!("instructions: package, {name}");
        report.add_ratio(&figure, &[(ours, plain)], UNIT, Goal::AtMost(most));
    }
    Ok(())
}

async fn measure_batches(report: &mut Report, counter: &CallgrindServer, goal: Goal) -> Result<()> {
    let plain = counter.count_batch(batch::PLAIN).await?;
    let pair = (counter.count_batch(batch::APPEND_ALL).await?, plain);
    report.add_ratio("instructions: 100 events, SQL arrays", &[pair], UNIT, goal);
    for (method, name) in [
        (BatchMethod::Package, "alike"),
        (BatchMethod::MixedPackage, "mixed"),
        (BatchMethod::Rust, "Rust"),
    ] {
        let pair = (counter.count_batch(method).await?, plain);
        let figure = format!("instructions: package, 100 events, {name}");
        report.add_ratio(&figure, &[pair], UNIT, Goal::AtMost(2.0));
    }
    Ok(())
}

async fn fill(database: &Database) -> Result<()> {
    store(database).await?;
    let session = Session::open(database).await?;
    tables::fill(&session, ROWS, ROWS).await?;
    let plain = tables::format_plain_table("plain_outbox");
    let columns = "key, topic, type, content_type, payload";
    let sql = format!(
        "{BUSINESS_TABLE}; {plain}
        INSERT INTO plain_outbox ({columns}) SELECT {columns} FROM postrider.outbox;
        INSERT INTO invoice (customer, total, note) SELECT seq, 100, key FROM postrider.outbox"
    );
    session.run(&sql).await
}

/// A server under callgrind. It ends with this value.
struct CallgrindServer {
    process: Child,
    data: PathBuf,
    url: String,
}

impl CallgrindServer {
    /// Starts the server again, under callgrind. Each call of `pg_sleep` then makes its process
    /// write a file with the count since the call before.
    async fn restart(server: &Server, database: &Database) -> Result<Self> {
        server.stop(Shutdown::Fast)?;
        let data = server.data();
        let owner = data.metadata()?;
        let mut command = Command::new("valgrind");
        command.args(["--tool=callgrind", "--dump-before=pg_sleep"]);
        command
            .arg("--callgrind-out-file=callgrind.%p")
            .arg(server.version().find_program("postgres")?);
        command.arg("-D").arg(&data).args(["-p", &server.port().to_string()]);
        command.current_dir(&data).uid(owner.uid()).gid(owner.gid()).stderr(Stdio::null());
        let process = command.spawn().context("start valgrind")?;
        let mut counter = Self { process, data, url: database.url() };
        let wait = Wait::new("PostgreSQL answers", START_WITHIN).every(Duration::from_millis(500));
        while Session::open(database).await.is_err() {
            ensure!(counter.process.try_wait()?.is_none(), "PostgreSQL has ended under valgrind");
            wait.pause_async().await?;
        }
        Ok(counter)
    }

    /// Returns the instructions for one transaction, in a new session.
    async fn count(&self, method: WriteMethod) -> Result<f64> {
        let write = async |writer: &mut Writer, n: u32| writer.write(100_000 + i64::from(n)).await;
        self.count_with(method, COUNTED, write).await
    }

    async fn count_batch(&self, method: BatchMethod) -> Result<f64> {
        let write = async |writer: &mut Writer, n: u32| {
            batch::write_batch(&mut writer.client, method, n).await
        };
        self.count_with(WriteMethod::Plain, COUNTED_BATCHES, write).await
    }

    async fn count_with(
        &self,
        method: WriteMethod,
        counted: u32,
        write: impl AsyncFn(&mut Writer, u32) -> Result<()>,
    ) -> Result<f64> {
        let mut writer = Writer::connect(&self.url, method).await?;
        let mark = writer.client.prepare("SELECT pg_backend_pid(), pg_sleep(0)").await?;
        let mut pid = 0_i32;
        for numbers in [0..WARM_UP, WARM_UP..WARM_UP + counted] {
            for number in numbers {
                write(&mut writer, number).await?;
            }
            pid = writer.client.query_one(&mark, &[]).await?.get(0);
        }
        let file = self.data.join(format!("callgrind.{pid}.2"));
        let text = std::fs::read_to_string(file).context("read callgrind's count")?;
        let total = text.lines().find_map(|line| line.strip_prefix("summary: "));
        Ok(as_f64(total.context("callgrind's file has no summary")?.parse()?) / f64::from(counted))
    }
}

impl Drop for CallgrindServer {
    fn drop(&mut self) {
        // The data is no longer needed, and a server that has ended needs no signal.
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.process), Signal::QUIT);
            let _ = self.process.wait();
        }
    }
}
