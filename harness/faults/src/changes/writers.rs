//! The application: sixteen writers that change the tables.
//!
//! Invariant: whatever is rolled back on purpose has negative versions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::wait::Wait;
use postrider_store_postgres::tokio_postgres::error::SqlState;
use postrider_store_postgres::tokio_postgres::{self, Client, NoTls, SimpleQueryMessage};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

use super::plan::{POLL_INTERVAL, WorkloadSize};
use super::stream::SharedState;

pub(super) const WRITERS: usize = 16;
/// A lost slot takes the backlog with it, so writers wait while the relay is so far behind.
const MAX_LAG_VERSIONS: i64 = 30_000;
/// A writer that waits still writes this often, so that every fault meets some load.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// What a schema change or a restart does to a transaction.
const EXPECTED: [SqlState; 5] = [
    SqlState::T_R_DEADLOCK_DETECTED,
    SqlState::UNDEFINED_TABLE,
    SqlState::ADMIN_SHUTDOWN,
    SqlState::CRASH_SHUTDOWN,
    SqlState::CANNOT_CONNECT_NOW,
];

/// A connection. It ends with this value.
pub(super) struct Session {
    pub client: Client,
    _driver: JoinSet<Result<(), tokio_postgres::Error>>,
}

impl Session {
    pub(super) async fn open(url: &str) -> Result<Self, tokio_postgres::Error> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Ok(Self { client, _driver: driver })
    }

    /// Runs statements, and returns the first column of all their rows.
    pub(super) async fn run(&self, sql: &str) -> Result<Vec<String>, tokio_postgres::Error> {
        let messages = self.client.simple_query(sql).await?;
        let values = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row.try_get(0).ok()??.to_owned()),
            _ => None,
        });
        Ok(values.collect())
    }
}

/// Returns whether the faults explain an error, so that the work may be tried again.
pub(super) fn is_expected(error: &tokio_postgres::Error) -> bool {
    error.code().is_none_or(|code| EXPECTED.contains(code))
}

/// What the writers share with the schedule.
#[derive(Default)]
pub(super) struct Progress {
    /// Changed rows of the transactions whose commit was confirmed.
    pub changes: AtomicUsize,
    /// Writers slow down beyond so many changes.
    pub limit: AtomicUsize,
    pub is_over: AtomicBool,
    pub counts: Mutex<BTreeMap<&'static str, usize>>,
}

impl Progress {
    pub(super) fn count(&self, name: &'static str, amount: usize) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        *counts.entry(name).or_default() += amount;
    }
}

pub(super) struct Writer {
    pub url: String,
    pub size: &'static WorkloadSize,
    pub progress: Arc<Progress>,
    pub received: SharedState,
    pub rng: StdRng,
}

impl Writer {
    /// Writes until the schedule is over, and reconnects after each failure.
    pub(super) async fn run(mut self) -> Result<()> {
        while let Err(error) = self.write().await {
            if !is_expected(&error) {
                return Err(error).context("write to the tables");
            }
            self.progress.count("writer_failures", 1);
            tokio::time::sleep(POLL_INTERVAL * 4).await;
        }
        Ok(())
    }

    async fn write(&mut self) -> Result<(), tokio_postgres::Error> {
        let session = Session::open(&self.url).await?;
        session.run(&format!("SELECT setseed({})", self.rng.random::<f64>())).await?;
        while !self.progress.is_over.load(Ordering::Relaxed) {
            let (sql, names) = self.plan_transaction();
            let values = session.run(&sql).await?;
            for (name, rows) in names.into_iter().zip(&values) {
                let rows = rows.parse().unwrap_or_default();
                self.progress.count(name, rows);
                if name.starts_with("rows_") {
                    self.progress.changes.fetch_add(rows, Ordering::Relaxed);
                }
            }
            self.pause(values.last().and_then(|version| version.parse().ok()).unwrap_or(0)).await;
        }
        Ok(())
    }

    /// Returns a transaction, and what each of its results counts. A last result is the newest
    /// version.
    fn plan_transaction(&mut self) -> (String, Vec<&'static str>) {
        let mut sql = "BEGIN;".to_owned();
        let mut names = Vec::new();
        let commits = self.rng.random_bool(0.95);
        let mut place: (f64, f64) = self.rng.random();
        for _ in 0..self.rng.random_range(1..=4) {
            // Half of the statements meet the rows of the one before them.
            if self.rng.random_bool(0.5) {
                place = self.rng.random();
            }
            let (action, name) = match self.rng.random_range(0..1_000) {
                draw if draw < self.size.key_changes => ("change_key", "rows_key_changed"),
                ..300 => ("insert", "rows_inserted"),
                300..450 => ("delete", "rows_deleted"),
                _ => ("update", "rows_updated"),
            };
            let (before, after, sign, name) = match self.rng.random_range(0..10) {
                _ if !commits => ("", "", -1, "rolled_back_rows"),
                0 => ("SAVEPOINT s;", "ROLLBACK TO s;", -1, "rolled_back_rows_of_savepoints"),
                1 => ("SAVEPOINT s;", "RELEASE s;", 1, name),
                _ => ("", "", 1, name),
            };
            let (table, block) = place;
            sql += &format!("{before} SELECT fault.write('{action}', {table}, {block}, {sign});");
            sql += after;
            names.push(name);
        }
        if self.rng.random_ratio(self.size.long_transactions, 1_000) {
            sql += "SELECT 1 FROM pg_sleep(0.4);";
            names.push("long_transactions");
        }
        sql += if commits { "COMMIT;" } else { "ROLLBACK;" };
        (sql + "SELECT last_value FROM fault.version", names)
    }

    async fn pause(&mut self, newest_version: i64) {
        let wait = Wait::new("the replica catches up", MAX_WAIT);
        tokio::time::sleep(self.size.pause.mul_f64(self.rng.random())).await;
        while self.is_ahead(newest_version) && wait.pause_async().await.is_ok() {}
    }

    fn is_ahead(&self, newest_version: i64) -> bool {
        let Progress { changes, limit, is_over, .. } = &*self.progress;
        let lag = newest_version - self.received.lock().history.highest_version;
        let is_at_limit = changes.load(Ordering::Relaxed) > limit.load(Ordering::Relaxed);
        !is_over.load(Ordering::Relaxed) && (is_at_limit || lag > MAX_LAG_VERSIONS)
    }
}
