//! Seeded schedules of faults beside an application that deletes the rows of its adopted table.
//!
//! `POSTRIDER_SCHEDULES` is the number of schedules of a long test.
//!
//! Invariant: each committed row arrives, first in the order of its key and always under one id.
//! In the end, retention has deleted every kept row.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use postrider_servers::postgres::{Database, Options, Server, Version};
use postrider_store_postgres::tokio_postgres::{self, NoTls};
use serde_json::Value as Json;

use crate::harness::{Delivery, Home, Receiver, RunningProcess, eventually};

const FEED: &str = "postgres-feed";
const LOG: &str = "postgres-wal";
const WRITERS: usize = 4;
/// A schedule mostly waits, so several run at once.
const THREADS: usize = 2;

/// The update locks the key, so its events commit in the order of `n`. Half of the rows are deleted
/// in their own transaction.
const WRITE: &str = "DO $$ DECLARE k integer := floor(random() * 8); n integer; place tid; BEGIN
    UPDATE counter AS c SET last = c.last + 1 WHERE c.key = k RETURNING c.last INTO n;
    INSERT INTO box (key, payload) VALUES (k, json_build_object('k', k, 'n', n))
        RETURNING ctid INTO place;
    DELETE FROM box WHERE ctid = place AND random() < 0.5;
END $$";
const DROP_SLOT: &str = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
const CUT_OFF: &str =
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'courier'";

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillRelay,
    Truncate,
    LoseSlot,
    FailReceiver,
    CutOff,
}

const FAULTS: [Fault; 5] =
    [Fault::KillRelay, Fault::Truncate, Fault::LoseSlot, Fault::FailReceiver, Fault::CutOff];

struct Schedule {
    home: Home,
    receiver: Receiver,
    database: Database,
    is_writing: AtomicBool,
    _server: Server,
}

impl Schedule {
    /// The seed chooses the type of the ids, and whether the table gets the added columns.
    fn install(kind: &str, seed: u64) -> Self {
        // Roles and slots belong to the server, so the schedule has its own.
        let server = Options::new(Version::V15).launch().expect("a server");
        let database = server.create_database().expect("a database");
        let (home, receiver) = (Home::new(), Receiver::start());
        let configure = |kind: &str, url: &str, outbox: &str| {
            let file = format!(
                "[source]\nkind = '{kind}'\nurl = '{url}'\noutbox = '{outbox}'\n[relay]\n\
                 lease_ttl = '3s'\nretention = '0s'\nprune_every = '1s'\n[admin]\nlisten = 'off'\n\
                 [[sink]]\nkind = 'webhook'\nurl = 'http://{}/'\nallow_private = true\n\
                 unsigned = true\nfrom = 'oldest'\n",
                receiver.address
            );
            home.write("postrider.toml", file);
        };
        configure(FEED, &database.url(), "outbox");
        home.postrider(&["init"]).expect(0);
        let id = ["uuid DEFAULT gen_random_uuid()", "bigserial"][(seed % 2) as usize];
        let add_columns = seed % 3 != 2;
        let sql = format!(
            r#"CREATE TABLE box (id {id}, n bigserial PRIMARY KEY, key text, topic text DEFAULT 't',
                type text DEFAULT 'T', payload json);
            CREATE TABLE counter AS SELECT key, 0 AS last FROM generate_series(0, 7) AS key;
            SELECT postrider.adopt_table('box', '{{"number": "n"}}', {add_columns});
            CREATE ROLE courier LOGIN REPLICATION; SELECT postrider.grant_relay('courier')"#
        );
        database.psql(&sql).expect("adopted");
        configure(kind, &database.url(), "box");
        home.postrider(&["init"]).expect(0);
        configure(kind, &database.url_as("courier", None), "box");
        Self { home, receiver, database, is_writing: AtomicBool::new(true), _server: server }
    }

    /// Runs a statement of the application again and again. It must never fail.
    fn repeat(&self, sql: &str, pause: Duration) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let connected = tokio_postgres::connect(&self.database.url(), NoTls).await;
            let (client, task) = connected.expect("connected");
            tokio::runtime::Handle::current().spawn(task);
            while self.is_writing.load(Ordering::Relaxed) {
                client.batch_execute(sql).await.expect(sql);
                tokio::time::sleep(pause).await;
            }
        });
    }

    fn start_relay(&self) -> RunningProcess {
        let relay = RunningProcess::spawn(self.home.command(&["run"]));
        relay.wait_for_line("delivering");
        relay
    }

    fn cause(&self, fault: Fault, relay: RunningProcess, lasting: Duration) -> RunningProcess {
        let truncate = || self.database.psql("TRUNCATE box").expect("truncated");
        match fault {
            Fault::KillRelay | Fault::LoseSlot => {
                drop(relay);
                std::thread::sleep(lasting);
                if matches!(fault, Fault::LoseSlot) {
                    truncate();
                    eventually("the slot is dropped", || self.database.psql(DROP_SLOT).ok());
                }
                return self.start_relay();
            }
            Fault::Truncate => drop(truncate()),
            Fault::FailReceiver => {
                self.receiver.set_answer(503, "");
                self.receiver.refuse_bodies_with(Some(""));
                std::thread::sleep(lasting);
                self.receiver.refuse_bodies_with(None);
            }
            Fault::CutOff => drop(self.database.psql(CUT_OFF).expect("ended")),
        }
        relay
    }

    /// Panics if `status` takes the application's ordinary work for a fault of the table.
    fn expect_quiet_guards(&self) {
        let status = self.home.postrider(&["status"]).expect(0);
        for alarm in ["not kept for delivery", "was reset", "would skip rows"] {
            assert!(!status.out.contains(alarm), "{}", status.out);
        }
    }

    /// Returns how many different events have arrived. Panics if one is out of order, or if ids
    /// and events do not pair up.
    fn check_arrivals(&self) -> u64 {
        let (mut ids, mut last) = (HashMap::new(), HashMap::new());
        for Delivery { id, body, .. } in self.receiver.accepted() {
            let event: Json = serde_json::from_str(&body).expect("JSON");
            if let Some(first) = ids.insert(body, id.clone()) {
                assert_eq!(first, id, "{event} has two ids");
                continue;
            }
            let number = last.entry(event["k"].to_string()).or_insert(0);
            *number += 1;
            assert_eq!(event["n"], *number, "an event before {event} is missing or late");
        }
        assert_eq!(HashSet::<_>::from_iter(ids.values()).len(), ids.len(), "events share an id");
        ids.len() as u64
    }

    fn count(&self, sql: &str) -> u64 {
        self.database.psql(sql).expect("counted").parse().expect("a number")
    }
}

/// Stops the application also if a step panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// Causes each fault once, in an order and with pauses that follow from the seed.
fn play(kind: &str, seed: u64) {
    let schedule = Schedule::install(kind, seed);
    let mut state = seed;
    let mut pick = |bound: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % bound
    };
    let mut faults = Vec::from(FAULTS);
    let mut relay = schedule.start_relay();
    let _relay = std::thread::scope(|scope| {
        let _stop = StopOnDrop(&schedule.is_writing);
        for _ in 0..WRITERS {
            scope.spawn(|| schedule.repeat(WRITE, Duration::from_millis(40)));
        }
        scope.spawn(|| schedule.repeat("DELETE FROM box", Duration::from_millis(150)));
        while !faults.is_empty() {
            let before = schedule.receiver.accepted().len();
            eventually("events flow", || {
                (schedule.receiver.accepted().len() > before).then_some(())
            });
            schedule.expect_quiet_guards();
            std::thread::sleep(Duration::from_millis(pick(600)));
            let fault = faults.remove(pick(faults.len() as u64) as usize);
            relay = schedule.cause(fault, relay, Duration::from_millis(200 + pick(800)));
        }
        relay
    });
    let written = schedule.count("SELECT sum(last) FROM counter");
    eventually("every event arrives", || {
        std::thread::sleep(Duration::from_millis(200));
        (schedule.check_arrivals() == written).then_some(())
    });
    eventually("retention deletes the kept rows", || {
        std::thread::sleep(Duration::from_millis(200));
        (schedule.count("SELECT count(*) FROM postrider.box_kept") == 0).then_some(())
    });
    eprintln!("{kind}, seed {seed}: {written} events, none missing or out of order");
}

fn play_many(kind: &str) {
    let count = std::env::var("POSTRIDER_SCHEDULES").map_or(20, |it| it.parse().expect("a number"));
    let next = AtomicU64::new(0);
    let work = || {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        seeds.take_while(|seed| *seed < count).for_each(|seed| play(kind, seed));
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work))));
}

#[test]
#[ignore = "needs: postgres"]
fn no_deleted_row_is_lost_on_the_feed() {
    play(FEED, 0);
}

#[test]
#[ignore = "needs: postgres"]
fn no_deleted_row_is_lost_on_the_log() {
    play(LOG, 1);
}

#[test]
#[ignore = "slow, needs: postgres"]
fn schedules_on_the_feed_lose_no_deleted_row() {
    play_many(FEED);
}

#[test]
#[ignore = "slow, needs: postgres"]
fn schedules_on_the_log_lose_no_deleted_row() {
    play_many(LOG);
}
