//! Random migrations with default settings, which try to get private values past the approval.
//!
//! Invariant: no private value is in any event, and once a person has approved what is public, the
//! copy equals the table. `POSTRIDER_MIGRATION_SEED` is the first seed, and
//! `POSTRIDER_MIGRATION_SCHEDULES` their number.

use std::panic::AssertUnwindSafe;
use std::process::Command;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use postrider_servers::postgres::{Database, Options, Version};
use postrider_source_postgres_changes::*;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, timeout_at};

use crate::support::*;

const STEPS: usize = 7;
const SIDE_BY_SIDE: usize = 6;
/// `item` is captured without its column `secret`, and `vault` is excluded.
const TABLES: &str = "CREATE SEQUENCE ids; CREATE SCHEMA old;
    CREATE TABLE item (id int PRIMARY KEY DEFAULT nextval('ids'), a text DEFAULT 'public',
        secret text DEFAULT 'PRIVATE', b text DEFAULT 'public');
    CREATE TABLE vault (id int PRIMARY KEY, v text DEFAULT 'PRIVATE') PARTITION BY RANGE (id);
    INSERT INTO item SELECT FROM generate_series(1, 5)";

struct Schedule {
    rng: StdRng,
    fixture: Fixture,
    /// The database that is read now.
    url: String,
    copies: Vec<Database>,
    sql: Session,
    consumer: TestConsumer,
    /// The columns of `item` besides its key, each with whether it is private.
    columns: Vec<(String, bool)>,
    /// The other tables that the pattern matches. All are private.
    others: Vec<String>,
    /// The statements that have run since the last approval.
    unapproved: String,
    config: ChangesConfig,
    names: u32,
    history: Vec<String>,
}

fn configure_for(hidden: Vec<String>, others: &[String]) -> ChangesConfig {
    let exclude = others.iter().map(|name| format!("public.{name}"));
    configure([TableConfig::new("public.*").hide(hidden)])
        .exclude(Vec::from_iter(exclude.chain(["public.vault".to_owned()])))
        .snapshot(SnapshotMode::WhenNeeded)
}

impl Schedule {
    async fn start(seed: u64) -> Self {
        let version = if seed.is_multiple_of(2) { Version::V15 } else { Version::V18 };
        let fixture = Fixture::with(Options::new(version), TABLES).await;
        let config = configure_for(texts(&["secret"]), &[]);
        let url = fixture.database.url();
        Self {
            rng: StdRng::seed_from_u64(seed),
            consumer: fixture.start(config.clone()).await,
            sql: connect(&url).await,
            columns: vec![("a".into(), false), ("secret".into(), true), ("b".into(), false)],
            others: Vec::new(),
            unapproved: String::new(),
            copies: Vec::new(),
            names: 0,
            history: Vec::new(),
            fixture,
            url,
            config,
        }
    }

    async fn execute(&mut self, sql: String) {
        self.history.push(sql.clone());
        self.sql.run(&sql).await;
    }

    fn choose_column_change(&mut self, name: String) -> String {
        let [one, two] = [0; 2].map(|_| self.rng.random_range(0..self.columns.len()));
        let [first, second] = [one, two].map(|at| self.columns[at].0.clone());
        match self.rng.random_range(0..5) {
            0 => {
                self.columns[one].0.clone_from(&name);
                format!("ALTER TABLE item RENAME {first} TO {name}")
            }
            1 if one != two => {
                self.columns[one].0.clone_from(&second);
                self.columns[two].0.clone_from(&first);
                let rename =
                    |from: &str, to: &str| format!("ALTER TABLE item RENAME {from} TO {to};");
                rename(&first, &name) + &rename(&second, &first) + &rename(&name, &second)
            }
            2 if one != two && self.columns.len() > 2 => {
                self.columns[two].0.clone_from(&first);
                self.columns.remove(one);
                format!(
                    "ALTER TABLE item DROP {first}; ALTER TABLE item RENAME {second} TO {first}"
                )
            }
            3 if self.columns.len() > 2 => {
                self.columns.remove(one);
                format!("ALTER TABLE item DROP {first}")
            }
            _ => {
                let is_private = self.rng.random_bool(0.6);
                self.columns.push((name.clone(), is_private));
                let value = if is_private { "PRIVATE" } else { "public" };
                format!("ALTER TABLE item ADD {name} text DEFAULT '{value}'")
            }
        }
    }

    /// Returns a statement that makes a private table which the pattern matches.
    fn choose_copy(&mut self, name: String) -> String {
        self.others.push(name.clone());
        let id = self.names;
        match self.rng.random_range(0..4) {
            0 => format!("CREATE TABLE {name} AS SELECT id, item::text AS whole FROM item"),
            1 => format!(
                "CREATE TABLE {name} (LIKE item INCLUDING ALL); INSERT INTO {name} TABLE item"
            ),
            2 => format!(
                "CREATE TABLE {name} PARTITION OF vault FOR VALUES FROM ({id}) TO ({id} + 1);
                INSERT INTO vault VALUES ({id}); ALTER TABLE vault DETACH PARTITION {name}"
            ),
            _ => format!(
                "CREATE TABLE old.{name} (id int PRIMARY KEY, a text DEFAULT 'PRIVATE');
                INSERT INTO old.{name} VALUES (1); ALTER TABLE old.{name} SET SCHEMA public"
            ),
        }
    }

    async fn migrate(&mut self) {
        self.names += 1;
        let name = format!("n{}", self.names);
        let sql = match self.rng.random_range(0..10) {
            0..6 => self.choose_column_change(name),
            6..9 => self.choose_copy(name),
            _ => "CREATE TABLE fresh (LIKE item INCLUDING ALL); INSERT INTO fresh TABLE item;
                DROP TABLE item; ALTER TABLE fresh RENAME TO item"
                .to_owned(),
        };
        self.unapproved += &format!("{sql};");
        self.execute(sql).await;
        // A column that has had a hidden name stays hidden.
        for (name, is_private) in &mut self.columns {
            *is_private |= self.config.tables.0[0].hide.contains(name);
        }
        self.execute(
            "INSERT INTO item DEFAULT VALUES; UPDATE item SET id = id WHERE id = 1".into(),
        )
        .await;
    }

    /// Reads for so long. An error is no failure: the sink may wait for the right file.
    async fn consume(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while let Ok(read) = timeout_at(end, self.consumer.read()).await {
            match read {
                Ok(batch) => self.consumer.confirm(batch).await.expect("a checkpoint"),
                Err(error) => {
                    self.history.push(format!("-- {}", error.chain()));
                    self.consumer.kill();
                    tokio::time::sleep_until(end).await;
                }
            }
            for entry in self.consumer.entries.drain(..) {
                let event = parse(&entry);
                self.history.push(format!("-- {} {}", event["op"], event["after"]));
                assert!(!format!("{event} {entry:?}").contains("PRIVATE"), "exposed: {event}");
            }
        }
    }

    /// Starts the source again with the file, as `run --init` does.
    async fn restart(&mut self, config: ChangesConfig) {
        self.consumer.kill();
        let store = PostgresStore::open(PostgresConfig::new(&*self.url)).await.unwrap();
        let replica = std::mem::take(&mut self.consumer.replica);
        self.consumer = TestConsumer::new(PostgresChanges::new(store, config).unwrap()).await;
        self.consumer.replica = replica;
        let result = self.consumer.source.prepare_unattended().await;
        self.history.push(format!("-- run --init: {result:?}"));
    }

    /// A person hides what is private, and approves the rest.
    async fn approve(&mut self) {
        self.unapproved.clear();
        let hidden = self.columns.iter().filter(|(_, is_private)| *is_private);
        self.config = configure_for(hidden.map(|(name, _)| name.clone()).collect(), &self.others);
        self.history.push(format!("-- init with {:?}", self.config.tables.0[0].hide));
        self.restart(self.config.clone()).await;
        approve_all(&self.consumer.source).await;
        self.consumer.source.repair_copy().await.expect("init repairs a copy");
    }

    /// A pipeline runs `init` or `reload` with the unchanged file, which may no longer fit.
    async fn deploy(&mut self, is_reload: bool) {
        self.restart(self.config.clone()).await;
        let source = &self.consumer.source;
        let result = if is_reload {
            source.replace_tables(self.config.tables.clone()).await
        } else {
            source.prepare().await
        };
        self.history.push(format!("-- a pipeline, with is_reload = {is_reload}: {result:?}"));
    }

    async fn restore(&mut self) {
        // A dump has no column numbers. So if names have moved since the last approval, any column
        // with a new name may be a hidden one, and it stays hidden.
        if self.unapproved.contains("RENAME") || self.unapproved.contains("DROP") {
            for (name, is_private) in &mut self.columns {
                *is_private |= self.unapproved.split([' ', ';']).any(|word| word == name);
            }
        }
        self.consumer.kill();
        let copy = self.fixture.server.create_database().unwrap();
        let program = |name| copy.version().find_program(name).unwrap();
        let mut restore = Command::new("sh");
        restore.args(["-c", r#""$0" "$1" | "$2" -q -v ON_ERROR_STOP=1 "$3""#]);
        restore.arg(program("pg_dump")).arg(&self.url).arg(program("psql")).arg(copy.url());
        let output = tokio::task::block_in_place(|| restore.output().unwrap());
        assert!(output.status.success(), "{output:?}");
        self.history.push("-- dumped and restored".to_owned());
        self.url = copy.url();
        self.sql = connect(&self.url).await;
        self.copies.push(copy);
        self.restart(self.config.clone()).await;
    }

    async fn run(&mut self) {
        for _ in 0..STEPS {
            self.migrate().await;
            match self.rng.random_range(0..20) {
                0..3 => self.approve().await,
                3..6 => self.restart(self.config.clone()).await,
                6 => self.restart(configure([TableConfig::new("public.*")])).await,
                7 => self.restore().await,
                8..14 => self.consume(Duration::from_millis(100)).await,
                14 => self.consume(Duration::from_millis(1_200)).await,
                step @ 15..18 => self.deploy(step == 15).await,
                _ => {}
            }
        }
        self.approve().await;
        self.execute("INSERT INTO item DEFAULT VALUES".into()).await;
        let hidden = Vec::from_iter(self.columns.iter().filter(|one| one.1).map(|one| &*one.0));
        let rows = format!(
            "SELECT json_object_agg(id, to_jsonb(item) - '{{{}}}'::text[]) FROM item",
            hidden.join(",")
        );
        let rows = serde_json::from_str(&self.sql.read(&rows).await).unwrap();
        let end = Instant::now() + PATIENCE;
        while self.consumer.replica != rows && Instant::now() < end {
            self.consume(Duration::from_millis(100)).await;
        }
        assert_eq!(self.consumer.replica, rows);
    }
}

/// Returns the seed if it fails.
async fn try_seed(seed: u64) -> Option<u64> {
    let mut schedule = Schedule::start(seed).await;
    AssertUnwindSafe(schedule.run()).catch_unwind().await.err()?;
    schedule.history.dedup();
    eprintln!("seed {seed} failed after:\n{}", schedule.history.join("\n"));
    Some(seed)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_migration_gets_a_private_value_past_the_approval() {
    let read = |name, usual| std::env::var(name).map_or(usual, |text| text.parse().expect(name));
    let first: u64 = read("POSTRIDER_MIGRATION_SEED", 1);
    let seeds = first..first + read("POSTRIDER_MIGRATION_SCHEDULES", 4);
    let outcomes = stream::iter(seeds).map(try_seed).buffer_unordered(SIDE_BY_SIDE);
    let failed: Vec<u64> = outcomes.filter_map(std::future::ready).collect().await;
    assert_eq!(failed, [0; 0], "these seeds failed");
}
