//! A writer on SQLite: an application of one thread.
//!
//! Invariant: an event and its row of truth are written in one transaction or not at all.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_app::Outbox;
use postrider_core::{ContentType, EventId, EventType, Headers, Key, NewEvent, Topic};
use postrider_store_sqlite::rusqlite::{Connection, Transaction, TransactionBehavior};
use rand::RngExt;
use rand::rngs::StdRng;
use uuid::Uuid;

use super::{LARGEST, TOPIC, choose_types, generate_payload, pick_key};
use crate::fixture::WRITER_HEADER;
use crate::fixture::sqlite::connect;
use crate::writer::volume::Volume;

/// No broker refuses a payload of this many bytes.
const ACCEPTED_BYTES: usize = 4_000;
/// Brokers refuse this many, which still share a request to Kafka with their neighbours.
const REFUSED_BYTES: usize = 45_000;

/// A writer's task.
#[derive(Debug, Clone, Copy)]
pub struct WriterTask<'a> {
    /// Where it writes.
    pub database: &'a Path,
    /// Its own name, for the events' headers.
    pub name: &'a str,
    /// How long.
    pub length: Duration,
    /// The largest payload, in bytes.
    pub largest: usize,
    /// Whether each transaction writes a chain for one key.
    pub busy_keys: bool,
}

/// Writes until the time is over. Refusals of the database (locked, full) undo a transaction and
/// nothing else.
///
/// # Errors
/// When the database can't be opened.
pub fn run(task: WriterTask<'_>, mut rng: StdRng) -> Result<()> {
    let mut connection = connect(task.database)?;
    let begun = Instant::now();
    let mut number = 0u64;
    let volume = Volume::from_output()?;
    while volume.needs_more(begun, task.length) {
        number += 1;
        // A full disk or a lock that lasts: the application would tell its user, and go on.
        volume.add(run_transaction(&mut connection, task, number, &mut rng).unwrap_or(0));
        let pause = if number.is_multiple_of(40) { 60 } else { rng.random_range(1..12) };
        // Chains have ten times the events.
        let pause = if task.busy_keys { pause * 10 } else { pause };
        std::thread::sleep(Duration::from_millis(pause));
    }
    Ok(())
}

/// One business transaction; sometimes held open for a while, sometimes rolled back. Returns how
/// many events it has committed.
fn run_transaction(
    connection: &mut Connection,
    task: WriterTask<'_>,
    number: u64,
    rng: &mut StdRng,
) -> Result<u64> {
    // The append takes the write lock by itself; other applications begin with a read.
    let behavior = if rng.random_bool(0.5) {
        TransactionBehavior::Immediate
    } else {
        TransactionBehavior::Deferred
    };
    let tx = connection.transaction_with_behavior(behavior)?;
    let events = if task.busy_keys {
        append_chain(&tx, task, number, rng)?
    } else {
        let events = if rng.random_bool(0.02) { 40 } else { rng.random_range(1..=4) };
        for _ in 0..events {
            append_event(&tx, &pick_key(rng), task.name, task.largest, 0, rng)?;
        }
        events
    };
    if rng.random_bool(0.2) {
        let longest = if rng.random_bool(0.05) { 150 } else { 15 };
        std::thread::sleep(Duration::from_millis(rng.random_range(1..longest)));
    }
    if rng.random_bool(0.1) {
        return tx.rollback().context("roll back").map(|()| 0);
    }
    tx.commit().context("commit").map(|()| events)
}

/// Three keys flow through all faults. A chain with a refused event gets a key of its own, because
/// that key then waits until the broker is healed.
fn append_chain(
    tx: &Transaction<'_>,
    task: WriterTask<'_>,
    transaction: u64,
    rng: &mut StdRng,
) -> Result<u64> {
    let events = rng.random_range(4..=60);
    let refused = rng.random_bool(0.1).then(|| rng.random_range(1..events - 1));
    let key = match refused {
        Some(_) => format!("refused {transaction}"),
        None => format!("busy {}", rng.random_range(0..3)),
    };
    for at in 0..events {
        let padding = if refused == Some(at) { REFUSED_BYTES } else { 0 };
        append_event(tx, &key, task.name, ACCEPTED_BYTES, padding, rng)?;
    }
    Ok(events)
}

/// One event and its row of truth.
fn append_event(
    tx: &Transaction<'_>,
    key: &str,
    writer: &str,
    largest: usize,
    padding: usize,
    rng: &mut StdRng,
) -> Result<EventId> {
    let id = Uuid::now_v7();
    let json = rng.random_bool(0.3);
    let (event_type, content_type) = choose_types(json);
    let mut payload = generate_payload(id, json, largest, rng);
    payload.resize(payload.len() + padding, b' ');
    if rng.random_bool(0.15) {
        let headers = format!("{{\"{WRITER_HEADER}\":\"{writer}\"}}");
        tx.prepare_cached(
            "INSERT INTO postrider_append (id, key, topic, type, content_type, headers, payload)
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)",
        )?
        .execute((
            id.as_bytes(),
            key,
            TOPIC,
            event_type,
            content_type,
            headers,
            &payload,
        ))?;
    } else {
        let mut headers = Headers::new();
        headers.insert(WRITER_HEADER, writer)?;
        let key = Key::new(key)?;
        let topic = Topic::new(TOPIC)?;
        let event = NewEvent::builder(key, topic, EventType::new(event_type)?)
            .id(EventId::from_uuid(id))
            .headers(headers)
            .payload(ContentType::new(content_type)?, payload.clone())
            .build()?;
        Outbox::new().append_blocking(tx, &[event])?;
    }
    tx.prepare_cached(
        "INSERT INTO fault_truth
             (id, key, topic, type, content_type, writer, payload, partition, seq)
         SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7, partition, seq FROM postrider_outbox WHERE id = ?1",
    )?
    .execute((id.as_bytes(), key, TOPIC, event_type, content_type, writer, &payload))?;
    Ok(EventId::from_uuid(id))
}

/// Commits one event with its row of truth.
///
/// # Errors
/// The database's.
pub fn commit_event(connection: &mut Connection, key: &str, rng: &mut StdRng) -> Result<EventId> {
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let id = append_event(&tx, key, "load", LARGEST, 0, rng)?;
    tx.commit().context("commit")?;
    Ok(id)
}

/// Holds the write lock for a while, as a neighbour's long transaction does.
///
/// # Errors
/// When the lock can't be taken.
pub fn hold_lock(database: &Path, length: Duration) -> Result<()> {
    let mut connection = connect(database)?;
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    std::thread::sleep(length);
    tx.rollback().context("let go of the lock")
}
