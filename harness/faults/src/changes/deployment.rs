//! One schedule's database, relay, stream and writers.
//!
//! Invariant: every wait fails as soon as the relay, the reader or a writer has failed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use postrider_servers::postgres::{Options, Server};
use postrider_servers::wait::Wait;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;
use tokio::task::JoinSet;

use super::plan::{LARGE_ROWS, PATIENCE, Plan, Step, WorkloadSize};
use super::stream::{FENCE, ReceivedState, Stream};
use super::writers::{Progress, Session, WRITERS, Writer, is_expected};
use crate::cluster::SLOT;
use crate::fixture::wal::SLOT_FAULTS;
use crate::relays::{Relay, build_command};
use crate::schedule::create_rng;

const TABLES: &str = include_str!("tables.sql");
const WORKLOAD: &str = include_str!("workload.sql");
const CONFIG_FILE: &str = "relay.toml";
/// A commit survives a kill, and a deadlock with a schema change is found soon.
const SETTINGS: [&str; 3] = ["synchronous_commit = on", "deadlock_timeout = 100ms", "jit = off"];
/// Notes the checkpoint whenever a lease is taken from a relay that did not release it.
const TAKEOVERS: &str = "CREATE TABLE fault.takeover (checkpoint bytea, at timestamptz);
    CREATE FUNCTION fault.note_takeover() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        INSERT INTO fault.takeover
        VALUES ((SELECT c.position FROM postrider.checkpoint AS c), clock_timestamp());
        RETURN NULL;
    END $$;
    CREATE TRIGGER fault_takeover AFTER UPDATE OF epoch ON postrider.lease FOR EACH ROW
        WHEN (NEW.epoch <> OLD.epoch AND NOT OLD.released) EXECUTE FUNCTION fault.note_takeover()";

pub(super) struct Deployment {
    /// These three come first, so that they end before their servers.
    relay: Option<Relay>,
    writers: JoinSet<Result<()>>,
    reader: JoinSet<Result<()>>,
    pub stream: Stream,
    pub server: Server,
    pub progress: Arc<Progress>,
    /// The highest of all relays.
    pub peak_kib: u64,
    starts: usize,
    size: &'static WorkloadSize,
    rng: StdRng,
    binary: PathBuf,
    folder: PathBuf,
}

impl Deployment {
    /// Starts the servers, and fills the tables before any relay runs.
    pub(super) async fn create(
        plan: &Plan,
        rng: StdRng,
        binary: &Path,
        folder: &Path,
    ) -> Result<Self> {
        let WorkloadSize { block_rows, blocks, most_blocks, decoding_memory, .. } = plan.size;
        let options = SETTINGS.into_iter().fold(Options::new(plan.version), Options::setting);
        let options = options.setting(format!("logical_decoding_work_mem = {decoding_memory}"));
        let mut reader = JoinSet::new();
        let deployment = Self {
            relay: None,
            writers: JoinSet::new(),
            stream: Stream::start(plan.applies_duplicates, &mut reader).await?,
            reader,
            server: options.launch().context("start PostgreSQL")?,
            progress: Arc::default(),
            peak_kib: 0,
            starts: 0,
            size: plan.size,
            rng,
            binary: binary.to_owned(),
            folder: folder.to_owned(),
        };
        deployment.run_sql(&[TABLES, WORKLOAD].concat()).await?;
        deployment
            .run_sql(&format!("CALL fault.fill({block_rows}, {blocks}, {most_blocks})"))
            .await?;
        std::fs::write(folder.join(CONFIG_FILE), deployment.format_config(plan))?;
        deployment.run_command("init", &[])?;
        deployment.run_sql(TAKEOVERS).await?;
        Ok(deployment)
    }

    fn format_config(&self, plan: &Plan) -> String {
        let Plan { repairs, changed_only, .. } = plan;
        let snapshot = if *repairs { "when_needed" } else { "initial" };
        let rate = plan.snapshot_rate.map(|rate| format!("snapshot_rate = {rate}\n"));
        let tables = [
            ("filtered", "filter = 'amount > 30'\n".to_owned()),
            ("full_rows", format!("changed_only = {changed_only}\n")),
            ("*", String::new()),
        ];
        let tables = tables.map(|(name, more)| {
            format!("[[source.table]]\nname = 'public.{name}'\nfind_deletes = {repairs}\n{more}")
        });
        format!(
            "[source]\nkind = 'postgres-changes'\nurl = '{}'\nsnapshot = '{snapshot}'\n{}\
             snapshot_on_schema_change = {repairs}\ntable_events = {repairs}\n{}\
             [[sink]]\nname = 'replica'\n{}\
             [relay]\nlease_ttl = '2s'\ndrain_timeout = '90s'\n[admin]\nlisten = 'off'\n",
            self.url(),
            rate.unwrap_or_default(),
            tables.concat(),
            self.stream.format_settings()
        )
    }

    pub(super) fn url(&self) -> String {
        self.server.url("postgres", "postgres")
    }

    /// Runs SQL, again after a deadlock. Returns the first column of all rows.
    pub(super) async fn run_sql(&self, sql: &str) -> Result<Vec<String>> {
        let wait = Wait::new("the SQL runs", PATIENCE);
        loop {
            match async { Session::open(&self.url()).await?.run(sql).await }.await {
                Err(error) if is_expected(&error) && wait.pause_async().await.is_ok() => {}
                result => return result.with_context(|| format!("run {sql:.80}")),
            }
        }
    }

    async fn read_value(&self, sql: &str) -> Result<String> {
        self.run_sql(sql).await?.pop().with_context(|| format!("{sql} returns no value"))
    }

    fn run_command(&self, action: &str, arguments: &[&str]) -> Result<()> {
        let mut command = build_command(&self.binary, &self.folder.join(CONFIG_FILE), action);
        let output = command.args(arguments).output().context("start postrider")?;
        ensure!(output.status.success(), "{action}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    pub(super) fn start_writers(&mut self) {
        for number in 0..WRITERS {
            let writer = Writer {
                url: self.url(),
                size: self.size,
                progress: Arc::clone(&self.progress),
                received: self.stream.received.clone(),
                rng: create_rng(self.rng.random(), number as u64, "writer"),
            };
            self.writers.spawn(writer.run());
        }
    }

    pub(super) async fn stop_writers(&mut self) -> Result<()> {
        self.progress.is_over.store(true, Ordering::Relaxed);
        self.wait_for("the writers end", |deployment| deployment.writers.is_empty()).await
    }

    /// Starts a relay, and waits until it has connected.
    pub(super) async fn start_relay(&mut self) -> Result<()> {
        self.starts += 1;
        let command = build_command(&self.binary, &self.folder.join(CONFIG_FILE), "run");
        self.relay = Some(Relay::spawn(command, &self.folder, self.starts)?);
        let listens = |relay: &Relay| relay.can_handle_signals().unwrap_or_default();
        self.wait_for("the relay has started", |deployment| {
            deployment.relay.as_ref().is_some_and(listens)
        })
        .await
    }

    /// Ends the relay with SIGTERM or SIGKILL.
    pub(super) fn end_relay(&mut self, signal: Signal) -> Result<()> {
        self.check_health()?;
        let mut relay = self.relay.take().context("no relay runs")?;
        self.peak_kib = self.peak_kib.max(relay.read_peak_kib()?);
        if signal == Signal::TERM { relay.stop(PATIENCE) } else { Ok(relay.kill()?) }
    }

    async fn restart_relay(&mut self, signal: Signal) -> Result<()> {
        self.end_relay(signal)?;
        self.start_relay().await
    }

    fn check_health(&mut self) -> Result<()> {
        if let Some(status) =
            self.relay.as_mut().map(|relay| relay.try_wait()).transpose()?.flatten()
        {
            bail!("relay {} ended with {status}", self.starts);
        }
        while let Some(ended) = self.writers.try_join_next().or(self.reader.try_join_next()) {
            ended??;
        }
        Ok(())
    }

    /// Waits for a condition. It gives up only if no event has arrived for a long time.
    pub(super) async fn wait_for(
        &mut self,
        what: &str,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<()> {
        let wait = Wait::new(what, PATIENCE * 5);
        let mut last_event = (0, Instant::now());
        while !is_done(self) {
            let events = self.read(|received| received.events);
            if events > last_event.0 {
                last_event = (events, Instant::now());
            }
            ensure!(last_event.1.elapsed() < PATIENCE, "waited in vain until {what}");
            wait.pause_async().await?;
            self.check_health()?;
        }
        Ok(())
    }

    pub(super) fn read<T>(&self, look: impl FnOnce(&ReceivedState) -> T) -> T {
        look(&self.stream.received.lock())
    }

    /// Waits until a change that is committed from now on has arrived. The stream flows then.
    pub(super) async fn wait_for_flow(&mut self) -> Result<()> {
        let version = self.read_newest_version().await?;
        let has_arrived = |received: &ReceivedState| received.history.highest_version > version;
        self.wait_for("a new change arrives", |deployment| deployment.read(has_arrived)).await
    }

    async fn read_newest_version(&self) -> Result<i64> {
        Ok(self.read_value("SELECT last_value FROM fault.version").await?.parse()?)
    }

    /// Waits for a truncate. It is a barrier, so everything before it has arrived then.
    pub(super) async fn pass_fence(&mut self) -> Result<()> {
        let fences = self.read(|received| received.fences);
        self.run_sql(&format!("TRUNCATE {FENCE}")).await?;
        self.wait_for("a truncate arrives", |deployment| {
            deployment.read(|received| received.fences > fences)
        })
        .await
    }

    /// Waits until the sink has its slot and a checkpoint, and aims the faults at that slot.
    pub(super) async fn find_slot(&mut self) -> Result<()> {
        self.wait_for_flow().await?;
        self.pass_fence().await?;
        let slot = self.read_value("SELECT slot_name FROM pg_replication_slots").await?;
        self.run_sql(&SLOT_FAULTS.replace(SLOT, &slot)).await.map(drop)
    }

    pub(super) async fn apply(&mut self, step: Step) -> Result<()> {
        let choice: f64 = self.rng.random();
        match step {
            Step::KillRelay => self.restart_relay(Signal::KILL).await?,
            Step::StopRelay => self.restart_relay(Signal::TERM).await?,
            Step::KillServer => {
                self.server.kill().context("kill the server")?;
                self.server.start().context("start the server again")?;
            }
            Step::LoseSlot(function) => self.lose_slot(function).await?,
            Step::ChangeSchema(change) => {
                self.run_sql(&format!("CALL fault.change_schema('{change}')")).await?;
                // An entry has a filter, so a new column needs an approval.
                if change == "add_column" {
                    self.run_command("init", &["--approve", "public.reshaped"])?;
                }
            }
            Step::Truncate => {
                self.run_sql(&format!("CALL fault.truncate({choice})")).await?;
            }
            Step::Snapshot => {
                let sql = format!("SELECT 'public.' || (fault.choose({choice})).relation");
                self.run_command("snapshot", &[&self.read_value(&sql).await?])?;
            }
            Step::LargeTransaction { kills_relay } => self.write_large(kills_relay).await?,
        }
        self.progress.count(step.name(), 1);
        Ok(())
    }

    async fn lose_slot(&mut self, function: &str) -> Result<()> {
        self.stream.received.lock().history.lost_up_to = i64::MAX;
        let sql = format!("SELECT fault.await_slot(); SELECT fault.{function}()");
        let wait = Wait::new("the relay makes a new slot", PATIENCE).every(Duration::ZERO);
        while self.read_value(&sql).await? != "t" {
            self.check_health()?;
            wait.pause()?;
        }
        let version = self.read_newest_version().await?;
        self.stream.received.lock().history.lost_up_to = version;
        Ok(())
    }

    /// Writes the large transaction, and waits until all of it has arrived from the log.
    async fn write_large(&mut self, kills_relay: bool) -> Result<()> {
        let WorkloadSize { large_rounds, large_row_bytes, .. } = self.size;
        self.wait_for_flow().await?;
        self.run_sql(&format!(
            "CALL fault.write_large({LARGE_ROWS}, {large_rounds}, {large_row_bytes})"
        ))
        .await?;
        let changes = LARGE_ROWS * large_rounds;
        self.progress.count("large_transaction_kib", changes * large_row_bytes / 1_024);
        let count = |deployment: &Self| deployment.read(|received| received.history.large_changes);
        if kills_relay {
            self.wait_for("the large transaction arrives", |deployment| {
                count(deployment) >= changes / 2
            })
            .await?;
            self.restart_relay(Signal::KILL).await?;
            self.progress.count(Step::KillRelay.name(), 1);
        }
        self.wait_for("the large transaction arrives", |deployment| count(deployment) >= changes)
            .await
    }
}
