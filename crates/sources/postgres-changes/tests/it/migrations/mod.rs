//! Random migrations beside writes, on a table with `hide`, `hash` and `filter`, under a pattern.
//!
//! Invariant: every statement of the application works, no private value is in any event, and the
//! copy ends equal to the table. `POSTRIDER_MIGRATION_SEED` is the first seed, and
//! `POSTRIDER_MIGRATION_SCHEDULES` their number.

mod application;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use hmac::{Hmac, KeyInit as _, Mac as _};
use postrider_servers::postgres::{Options, Version};
use postrider_source_postgres_changes::*;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::application::{Application, SECRET};
use crate::support::*;

const HASH_SECRET: &str = "a secret for hashing";
const MIGRATIONS: usize = 6;
/// A schedule mostly waits, so several run side by side.
const SIDE_BY_SIDE: usize = 8;
/// A statement that waits this long has waited for Postrider.
const LOCK_TIMEOUT: &str = "SET lock_timeout = '30s'";

/// A copy that is kept as the guide says.
#[derive(Default)]
struct Replica {
    rows: BTreeMap<String, Value>,
    /// The keys that have had an event since the last snapshot began.
    seen: BTreeSet<String>,
}

impl Replica {
    fn apply(&mut self, event: &Value) {
        let key = event["key"].to_string();
        match (event["op"].as_str().unwrap(), &event["after"]) {
            ("insert" | "read", after) => drop(self.rows.insert(key.clone(), after.clone())),
            ("update", Value::Object(after)) => {
                let row = self.rows.entry(key.clone()).or_default();
                after.iter().for_each(|(name, value)| row[name] = value.clone());
            }
            ("delete", _) => drop(self.rows.remove(&key)),
            ("truncate", _) => self.rows.clear(),
            ("snapshot_begin", _) => self.seen.clear(),
            ("snapshot_end", _) => self.rows.retain(|key, _| self.seen.contains(key)),
            _ => {}
        }
        if event["after"].is_object() {
            self.seen.insert(key);
        }
    }
}

fn to_sorted_texts<'a>(rows: impl IntoIterator<Item = &'a Value>) -> Vec<String> {
    let sort = |row: &Value| {
        serde_json::to_string(&BTreeMap::from_iter(row.as_object().unwrap())).unwrap()
    };
    let mut texts = Vec::from_iter(rows.into_iter().map(sort));
    texts.sort();
    texts
}

fn add_pattern(entry: TableConfig) -> Vec<TableConfig> {
    vec![entry, TableConfig::new("public.*")]
}

struct Schedule {
    rng: StdRng,
    fixture: Fixture,
    application: Application,
    consumer: TestConsumer,
    has_find_deletes: bool,
    replica: Replica,
    /// What has happened, for the message of a failure.
    history: Vec<String>,
}

impl Schedule {
    async fn start(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let (application, sql) = Application::new(&mut rng);
        let version = if seed.is_multiple_of(2) { Version::V15 } else { Version::V18 };
        let fixture = Fixture::with(Options::new(version), &format!("{LOCK_TIMEOUT}; {sql}")).await;
        let has_find_deletes = rng.random_bool(0.3);
        let entry = application.to_entry().find_deletes(has_find_deletes);
        // Only the events around a snapshot can remove a detached partition's rows from the copy.
        let config = configure(add_pattern(entry)).hash_secret(HASH_SECRET).table_events(true);
        let consumer = fixture.start(config).await;
        let replica = Replica::default();
        let history = vec![sql];
        Self { rng, fixture, application, consumer, has_find_deletes, replica, history }
    }

    async fn execute(&mut self, sql: String) {
        let outcome = self.fixture.sql.client.batch_execute(&sql).await;
        self.history.push(sql);
        outcome.expect("the application's statement works");
    }

    /// Reads for so long. An error is no failure: the relay may wait for a corrected entry.
    async fn consume(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while let Ok(read) = timeout_at(end, self.consumer.read()).await {
            match read {
                Ok(batch) => self.consumer.confirm(batch).await.expect("a checkpoint"),
                Err(error) => {
                    self.history.push(format!("-- {}", error.chain()));
                    if !error.is_retryable() {
                        self.consumer.kill();
                        sleep(time).await;
                    }
                }
            }
            for entry in self.consumer.entries.drain(..) {
                let event = parse(&entry);
                self.history
                    .push(format!("-- {} {} {}", event["op"], event["key"], event["after"]));
                assert!(!format!("{event} {entry:?}").contains(SECRET), "exposed: {event}");
                assert!(!(event["after"].is_object() && event["key"].is_null()), "no key: {event}");
                if event["table"] == "public.items" {
                    self.replica.apply(&event);
                }
            }
        }
    }

    /// Does what an operator does after a migration: corrects the entry, and approves the table.
    async fn correct_entry(&mut self) {
        let entry = self.application.to_entry().find_deletes(self.has_find_deletes);
        self.history.push(format!("-- init and reload with {entry:?}"));
        self.consumer.source.set_tables(TableConfigs(add_pattern(entry))).unwrap();
        self.consumer.source.approve_tables(&texts(&["public.items"])).await.expect("approved");
    }

    /// Does what a pipeline does, with an entry that may be outdated. A refusal is no failure.
    async fn deploy(&mut self) {
        let source = &self.consumer.source;
        let (step, outcome) = match self.rng.random_range(0..3) {
            0 => ("init", source.prepare().await),
            1 => ("run --init", source.prepare_unattended().await),
            _ => {
                let entry = self.application.to_entry().find_deletes(self.has_find_deletes);
                let source = source.clone();
                self.consumer.kill();
                ("reload", source.replace_tables(TableConfigs(add_pattern(entry))).await)
            }
        };
        self.history.push(format!("-- {step}: {:?}", outcome.map_err(|error| error.chain())));
    }

    async fn migrate(&mut self) {
        for _ in 0..MIGRATIONS {
            let sql = self.application.choose_migration(&mut self.rng);
            self.execute(sql).await;
            for _ in 0..self.rng.random_range(0..4) {
                let sql = self.application.choose_write(&mut self.rng);
                self.execute(sql).await;
            }
            match self.rng.random_range(0..12) {
                0 | 1 => self.correct_entry().await,
                2 => self.consumer.kill(),
                3..6 => self.consume(Duration::from_millis(50)).await,
                6 => self.consume(Duration::from_millis(1_200)).await,
                7..10 => self.deploy().await,
                _ => {}
            }
        }
    }

    /// Returns the rows as the entry lets them out.
    async fn read_expected(&self) -> Vec<String> {
        let application = &self.application;
        let sql = format!(
            "SELECT coalesce(json_agg(t), '[]') FROM items AS t WHERE {}",
            application.filter()
        );
        let mut rows: Vec<Value> =
            serde_json::from_str(&self.fixture.sql.read(&sql).await).unwrap();
        for row in rows.iter_mut().filter_map(Value::as_object_mut) {
            row.retain(|name, _| !application.hidden.contains(name));
            let hashed = application.hashed.as_ref().and_then(|name| row.get_mut(name));
            if let Some(Value::String(text)) = hashed {
                let hasher = Hmac::<sha2::Sha256>::new_from_slice(HASH_SECRET.as_bytes()).unwrap();
                let hash = hasher.chain_update(&text).finalize().into_bytes();
                *text = Vec::from_iter(hash.iter().map(|byte| format!("{byte:02x}"))).concat();
            }
        }
        to_sorted_texts(&rows)
    }

    async fn wait_for_equal_copy(&mut self) {
        let expected = self.read_expected().await;
        let end = Instant::now() + PATIENCE;
        while to_sorted_texts(self.replica.rows.values()) != expected && Instant::now() < end {
            self.consume(Duration::from_millis(100)).await;
        }
        assert_eq!(to_sorted_texts(self.replica.rows.values()), expected);
    }

    async fn run(&mut self) {
        let writer = connect(&self.fixture.database.url()).await;
        writer.run(LOCK_TIMEOUT).await;
        let mut rng = StdRng::seed_from_u64(self.rng.random());
        let (done, mut is_done) = tokio::sync::oneshot::channel();
        let write = async {
            while timeout(Duration::from_millis(40), &mut is_done).await.is_err() {
                let sql = Application::choose_plain_write(&mut rng);
                writer.run(&sql).await;
            }
        };
        let migrate = async {
            self.migrate().await;
            done.send(()).unwrap();
        };
        tokio::join!(write, migrate);
        self.correct_entry().await;
        self.wait_for_equal_copy().await;
        // The copy was not equal only in passing, and the table is still captured.
        self.execute("INSERT INTO items (n) SELECT generate_series(1, 9)".into()).await;
        self.execute("UPDATE items SET n = n + 1".into()).await;
        self.wait_for_equal_copy().await;
    }
}

/// Returns the seed if it fails.
async fn try_seed(seed: u64) -> Option<u64> {
    let mut schedule = Schedule::start(seed).await;
    AssertUnwindSafe(schedule.run()).catch_unwind().await.err()?;
    let shorten = |line: &String| line.replace(&"x".repeat(2500), "x…");
    let history = Vec::from_iter(schedule.history.iter().map(shorten)).join("\n");
    eprintln!("seed {seed} failed after:\n{history}");
    Some(seed)
}

#[tokio::test(flavor = "multi_thread")]
async fn migrations_work_and_the_copy_stays_right_and_private() {
    let read = |name, usual| std::env::var(name).map_or(usual, |text| text.parse().expect(name));
    let first: u64 = read("POSTRIDER_MIGRATION_SEED", 1);
    let seeds = first..first + read("POSTRIDER_MIGRATION_SCHEDULES", 4);
    let outcomes = stream::iter(seeds).map(try_seed).buffer_unordered(SIDE_BY_SIDE);
    let failed: Vec<u64> = outcomes.filter_map(std::future::ready).collect().await;
    assert_eq!(failed, [0; 0], "these seeds failed");
}
