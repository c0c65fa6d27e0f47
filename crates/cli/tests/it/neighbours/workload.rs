//! The application: writers that save an order and its events in each transaction.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use postrider::mysql::mysql_async::prelude::Queryable;
use postrider::mysql::mysql_async::{self, OptsBuilder};
use postrider_store_postgres::tokio_postgres::{self, NoTls};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Neighbour;

pub(super) const WRITERS: usize = 6;
/// The time between two bursts of an idle application. A relay goes idle well within it.
const BURST_EVERY: Duration = Duration::from_millis(600);

/// How the application saves an event.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Plain,
    Append,
}

impl Side {
    /// Returns the name of the side's database and account.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Append => "appending",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    /// All writers wait, and then commit at the same moment.
    Idle,
    /// Each writer pauses for a few milliseconds between its transactions.
    Busy,
}

/// What the application has met.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) calls: u64,
    /// The kind of each error: the server's code, or else the text.
    pub(super) errors: Vec<String>,
    pub(super) slowest_commit: Duration,
    /// The payloads of the committed events.
    pub(super) committed: Vec<u64>,
}

enum Connection {
    Postgres(tokio_postgres::Client),
    MySql(mysql_async::Conn),
}

fn name_postgres_error(error: tokio_postgres::Error) -> String {
    error.code().map_or_else(|| error.to_string(), |code| code.code().to_owned())
}

fn name_mysql_error(error: mysql_async::Error) -> String {
    match error {
        mysql_async::Error::Server(error) => error.code.to_string(),
        other => other.to_string(),
    }
}

impl Connection {
    async fn open(url: &str) -> Result<Self, String> {
        if url.starts_with("mysql") {
            let opened = mysql_async::Conn::new(OptsBuilder::from_opts(url).prefer_socket(false));
            return opened.await.map(Self::MySql).map_err(name_mysql_error);
        }
        let (client, task) =
            tokio_postgres::connect(url, NoTls).await.map_err(name_postgres_error)?;
        // The task ends with its client.
        tokio::task::spawn_local(task);
        Ok(Self::Postgres(client))
    }

    async fn run(&mut self, sql: &str) -> Result<(), String> {
        match self {
            Self::Postgres(client) => client.batch_execute(sql).await.map_err(name_postgres_error),
            Self::MySql(driver) => driver.query_drop(sql).await.map_err(name_mysql_error),
        }
    }

    fn format_save(&self, side: Side, key: &str, payload: u64) -> String {
        let values = format!("'{key}', 'orders', 'Placed', '{payload}'");
        match (side, self) {
            (Side::Plain, _) => {
                format!("INSERT INTO outbox (k, topic, type, body) VALUES ({values})")
            }
            (Side::Append, Self::Postgres(_)) => format!("SELECT postrider.append_json({values})"),
            (Side::Append, Self::MySql(_)) => format!("CALL postrider_append_json({values})"),
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Workload<'a> {
    pub(super) url: &'a str,
    pub(super) side: Side,
    pub(super) load: Load,
    pub(super) neighbour: Neighbour,
}

impl Workload<'_> {
    /// Writes before, during and after `disturb`, which returns the neighbour's own errors.
    pub(super) fn run(self, disturb: impl FnOnce() -> Vec<String>) -> Tally {
        let is_over = &AtomicBool::new(false);
        let began = Instant::now();
        std::thread::scope(|scope| {
            let start = |number| {
                scope.spawn(move || {
                    let runtime =
                        tokio::runtime::Builder::new_current_thread().enable_all().build();
                    let writing = self.write(number, began, is_over);
                    tokio::task::LocalSet::new().block_on(&runtime.expect("a runtime"), writing)
                })
            };
            let writers = Vec::from_iter((0..WRITERS as u64).map(start));
            // The neighbour comes between two bursts.
            std::thread::sleep(BURST_EVERY * 5 / 2);
            let mut total = Tally { errors: disturb(), ..Tally::default() };
            std::thread::sleep(BURST_EVERY * 2);
            is_over.store(true, Ordering::SeqCst);
            for writer in writers {
                let tally = writer.join().expect("the writer ends");
                total.calls += tally.calls;
                total.errors.extend(tally.errors);
                total.slowest_commit = total.slowest_commit.max(tally.slowest_commit);
                total.committed.extend(tally.committed);
            }
            total
        })
    }

    async fn write(self, number: u64, began: Instant, is_over: &AtomicBool) -> Tally {
        let rng = StdRng::seed_from_u64(number);
        let next_payload = (number + 10 * self.load as u64) << 32;
        let mut writer =
            Writer { workload: self, number, rng, next_payload, tally: Tally::default() };
        let mut connection = None;
        while !is_over.load(Ordering::SeqCst) {
            let pause = match self.load {
                Load::Idle => {
                    let passed = began.elapsed().as_micros() % BURST_EVERY.as_micros();
                    BURST_EVERY - Duration::from_micros(passed as u64)
                }
                Load::Busy => Duration::from_millis(writer.rng.random_range(0..40)),
            };
            tokio::time::sleep(pause).await;
            let result = writer.save_order(&mut connection).await;
            if result.is_err() || self.neighbour == Neighbour::ConnectionLimit {
                connection = None;
            }
            writer.tally.errors.extend(result.err());
        }
        writer.tally
    }
}

struct Writer<'a> {
    workload: Workload<'a>,
    number: u64,
    rng: StdRng,
    next_payload: u64,
    tally: Tally,
}

impl Writer<'_> {
    async fn save_order(&mut self, connection: &mut Option<Connection>) -> Result<(), String> {
        let Workload { url, side, neighbour, .. } = self.workload;
        let connection = match connection {
            Some(open) => open,
            None => connection.insert(Connection::open(url).await?),
        };
        let payloads = self.next_payload..self.next_payload + self.rng.random_range(1..4);
        self.next_payload = payloads.end;
        let mut statements =
            vec!["BEGIN".to_owned(), "INSERT INTO orders (total) VALUES (1)".into()];
        for payload in payloads.clone() {
            let key = format!("{}-{}", self.number, self.rng.random_range(0..20));
            statements.push(connection.format_save(side, &key, payload));
        }
        let is_rolled_back = self.rng.random_ratio(1, 10);
        for statement in statements {
            self.tally.calls += 1;
            connection.run(&statement).await?;
        }
        let is_slow = neighbour == Neighbour::TimeOuts && self.number == 0;
        // In a burst, every writer has saved its events before the first one commits.
        let thinking = if self.workload.load == Load::Idle { 100 } else { 0 };
        tokio::time::sleep(Duration::from_millis(if is_slow { 1_500 } else { thinking })).await;
        self.tally.calls += 1;
        if is_rolled_back {
            return connection.run("ROLLBACK").await;
        }
        let asked = Instant::now();
        let committed = connection.run("COMMIT").await;
        self.tally.slowest_commit = self.tally.slowest_commit.max(asked.elapsed());
        committed.map(|()| self.tally.committed.extend(payloads))
    }
}
