//! Appends events in a transaction of the store, such as that of a batch of documents.
//!
//! Invariant: the first statement is a write, so it takes SQLite's only write lock before `seq` and
//! `at_ms` are chosen. The order of writing is therefore the order of the feed.

use postrider_core::store::{check_append_count, encode_headers, to_i64};
use postrider_core::{Error, EventId, NewEvent, Result, key_hash};
use rusqlite::Transaction;
use uuid::Uuid;

use crate::error::{is_duplicate, is_unseeded, map_error};
use crate::script::SEED;

/// Inserts an event under the write lock. Its `seq` is one above the largest, whose row is never
/// deleted. Its `at_ms` is never below the previous event's, and its partition belongs to the
/// current generation.
pub(crate) const APPEND: &str = "INSERT INTO main.postrider_outbox
        (partition, id, key, topic, type, content_type, headers, payload, at_ms)
    VALUES ((SELECT first_partition + ?1 % partition_count FROM main.postrider_state),
        ?2, ?3, ?4, ?5, ?6, ?7, ?8,
        max(?9, ifnull((SELECT at_ms FROM main.postrider_outbox ORDER BY seq DESC LIMIT 1), 0)))";

/// Inserts an event that waits for its `not_before` time, under the write lock, unless the outbox
/// has its id. It takes the parameters of [`APPEND`], with the due time as the last.
const APPEND_LATER: &str = "INSERT INTO main.postrider_later
        (id, key, topic, type, content_type, headers, payload, not_before_ms)
    SELECT ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9
    WHERE ?1 IS NOT NULL AND NOT EXISTS (SELECT 1 FROM main.postrider_outbox WHERE id = ?2)";

/// Returns the statement for an event, and its last parameter.
fn choose_statement(event: &NewEvent, now_ms: i64) -> (&'static str, i64) {
    event.not_before().map_or((APPEND, now_ms), |due| (APPEND_LATER, to_i64(due.as_millis())))
}

/// Appends the events in order. After an error, the caller must roll the transaction back.
pub(crate) fn append_at(tx: &Transaction<'_>, events: &[NewEvent], now_ms: i64) -> Result<()> {
    check_append_count(events)?;
    let action = "append events";
    let mut ordinary = tx.prepare_cached(APPEND).map_err(map_error(action))?;
    for event in events {
        let id = event.id().unwrap_or_else(|| EventId::from_uuid(Uuid::now_v7()));
        let (sql, time_ms) = choose_statement(event, now_ms);
        let event = event.clone().identified(|| id);
        let later = event.not_before().map(|_| tx.prepare_cached(sql));
        let mut later = later.transpose().map_err(map_error(action))?;
        let statement = later.as_mut().unwrap_or(&mut ordinary);
        let mut insert = || {
            statement.execute((
                key_hash(event.key()),
                id.as_uuid().as_bytes().as_slice(),
                event.key().as_str(),
                event.topic().as_str(),
                event.event_type().as_str(),
                event.content_type().as_str(),
                encode_headers(event.headers()),
                event.payload().as_ref(),
                time_ms,
            ))
        };
        let inserted = match insert() {
            Err(error) if is_unseeded(&error) => tx.execute_batch(&SEED).and_then(|()| insert()),
            inserted => inserted,
        };
        let is_new = match inserted {
            Err(error) if is_duplicate(&error) => false,
            inserted => inserted.map_err(map_error(action))? > 0,
        };
        if !is_new {
            return Err(duplicate_error(id));
        }
    }
    Ok(())
}

fn duplicate_error(id: EventId) -> Error {
    Error::permanent(format!("event {id} was appended before"))
        .with_remedy("give each event its own id")
}
