//! The application: writers that commit and roll back until they are stopped.
//!
//! Invariant: each writer has keys of its own, so its order of commits is that of its keys.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_core::EventId;
use postrider_store_mysql::mysql_async;
use postrider_store_postgres::tokio_postgres;
use rand::RngExt;
use rand::rngs::StdRng;
use uuid::Uuid;

use super::choices::Choices;
use super::judge::{Sighting, format_payload};
use crate::routing::session::{Address, Session};

/// Writer 0 commits single rows quickly. The others hold longer transactions, and roll some back.
pub(super) const WRITERS: u64 = 3;
const KEYS_PER_WRITER: u64 = 16;
/// On a busy machine a schedule lasts longer, and must not grow with that.
const MAX_QUICK_ROWS: u64 = 600;
/// MySQL's deadlock, which is its failure to serialise.
const DEADLOCK: u16 = 1213;

pub(super) struct Writer<'a> {
    choices: &'a Choices,
    session: Session,
    number: u64,
    drafts: u64,
    rng: StdRng,
    pub committed: Vec<Sighting>,
}

impl<'a> Writer<'a> {
    pub(super) fn connect(
        choices: &'a Choices,
        address: &Address,
        number: u64,
        rng: StdRng,
    ) -> Result<Self> {
        let mut session = address.connect()?;
        match address {
            Address::Sqlite(_) => {
                session.execute("PRAGMA busy_timeout = 60000; PRAGMA synchronous = OFF")?;
            }
            Address::Mysql(_) => {
                let level = choices.get("isolation");
                session.execute(&format!("SET SESSION TRANSACTION ISOLATION LEVEL {level}"))?;
            }
            // The level is the database's default, so the relay gets it too.
            Address::Postgres(_) => {}
        }
        Ok(Self { choices, session, number, drafts: 0, rng, committed: Vec::new() })
    }

    /// Writes until `stop` is set, or a write fails otherwise than by a conflict.
    pub(super) fn run(&mut self, stop: &AtomicBool) -> Result<()> {
        // SQLite's one lock must be free most of the time, because its waiters only poll.
        let pause_ms = if self.choices.get("source") == "sqlite" { 10 } else { 2 };
        while !stop.load(Ordering::Relaxed) {
            let written = if self.number == 0 { self.write_row() } else { self.write_several() };
            match written {
                Err(error) if is_conflict(&error) => self.session.execute("ROLLBACK")?,
                other => other.context("append")?,
            }
            let is_quick = self.number == 0 && self.drafts < MAX_QUICK_ROWS;
            sleep(Duration::from_millis(if is_quick { pause_ms } else { 15 * pause_ms }));
        }
        Ok(())
    }

    /// Commits one event by a single statement.
    pub(super) fn write_row(&mut self) -> Result<()> {
        let (event, mut sql) = self.draft();
        // MySQL's procedures refuse an append outside a transaction.
        if self.choices.get("source") == "mysql" {
            sql = format!("BEGIN; {sql}; COMMIT");
        }
        self.session.execute(&sql)?;
        self.committed.push(event);
        Ok(())
    }

    fn write_several(&mut self) -> Result<()> {
        let is_sqlite = self.choices.get("source") == "sqlite";
        self.session.execute(if is_sqlite { "BEGIN IMMEDIATE" } else { "BEGIN" })?;
        let mut events = Vec::new();
        for _ in 0..self.rng.random_range(1..=4) {
            let (event, sql) = self.draft();
            self.session.execute(&sql)?;
            events.push(event);
            // Later transactions commit meanwhile.
            sleep(Duration::from_millis(if is_sqlite { 0 } else { self.rng.random_range(0..15) }));
        }
        if self.rng.random_ratio(1, 4) {
            return self.session.execute("ROLLBACK");
        }
        self.session.execute("COMMIT")?;
        self.committed.extend(events);
        Ok(())
    }

    /// Returns the next event, and the statement that writes it.
    fn draft(&mut self) -> (Sighting, String) {
        self.drafts += 1;
        let number = self.drafts * WRITERS + self.number;
        let key = format!("key-{}-{}", self.number, self.rng.random_range(0..KEYS_PER_WRITER));
        let is_given = matches!(self.choices.get("id"), "given" | "text");
        let id = is_given.then(|| Uuid::from_u128(self.rng.random()));
        let sql = format_write(self.choices, number, &key, id);
        let id = id.filter(|_| !self.choices.has_rows()).map(EventId::from_uuid);
        (Sighting { id, number, key, payload: format_payload(number).into() }, sql)
    }
}

fn format_write(choices: &Choices, number: u64, key: &str, id: Option<Uuid>) -> String {
    let text = format_payload(number);
    let kind = choices.get("payload");
    let names = format!("'{key}', 'orders', 'Placed'");
    let media = match kind {
        "bytea" => "application/octet-stream",
        "text" => "text/plain",
        _ => "application/json",
    };
    let quoted = |absent: &str| id.map_or(absent.to_owned(), |id| format!("'{id}'"));
    match (choices.get("source"), choices.get("table")) {
        ("sqlite", _) => format!(
            "INSERT INTO postrider_append (key, topic, type, content_type, payload, id)
            VALUES ({names}, '{media}', CAST('{text}' AS {}), {})",
            if kind == "bytea" { "BLOB" } else { "TEXT" },
            id.map_or("NULL".to_owned(), |id| format!("x'{}'", id.simple())),
        ),
        ("mysql", _) if kind == "json" && id.is_none() => {
            format!("CALL postrider_append_json({names}, '{text}')")
        }
        ("mysql", _) => format!(
            "CALL postrider_append({names}, '{text}', '{media}', NULL, {}, NULL, NULL)",
            quoted("NULL")
        ),
        (_, "own") => {
            format!("SELECT postrider.append({names}, '{text}'::{kind}, id => {})", quoted("NULL"))
        }
        (_, "adopted") => format!(
            "INSERT INTO app (id, aggregateid, aggregatetype, type, payload)
            VALUES ({}, {names}, '{text}')",
            quoted("DEFAULT")
        ),
        _ => format!(
            "INSERT INTO app VALUES ({}, '{key}', {number}, '{text}')
            ON CONFLICT (key) DO UPDATE SET n = excluded.n, payload = excluded.payload",
            quoted("DEFAULT")
        ),
    }
}

/// Returns whether the server asks to repeat the transaction, as it may at a strict level.
fn is_conflict(error: &anyhow::Error) -> bool {
    let state = error.downcast_ref().and_then(tokio_postgres::Error::code);
    let mysql = error.downcast_ref::<mysql_async::Error>();
    state == Some(&tokio_postgres::error::SqlState::T_R_SERIALIZATION_FAILURE)
        || matches!(mysql, Some(mysql_async::Error::Server(error)) if error.code == DEADLOCK)
}
