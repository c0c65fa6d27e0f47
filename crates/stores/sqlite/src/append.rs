//! Appends events inside the caller's own transaction, with `rusqlite` or `sqlx`.
//!
//! Invariant: the first statement is a write, so it takes SQLite's only write lock before `seq` and
//! `at_ms` are chosen. The order of writing is therefore the order of the feed.

use postrider_core::store::{check_append_count, encode_headers, to_i64};
use postrider_core::{Error, EventId, NewEvent, OnDuplicate, Result, key_hash};
use rusqlite::Connection;
use uuid::Uuid;

use crate::error::{is_duplicate, is_unseeded, map_error, sqlite_error};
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

pub(crate) fn append_at(
    tx: &Connection,
    events: &[NewEvent],
    on_duplicate: OnDuplicate,
    now_ms: i64,
) -> Result<Vec<EventId>> {
    check_append_count(events)?;
    if tx.is_autocommit() {
        return Err(Error::permanent(
            "append was called outside a transaction: the transaction was already committed or \
             rolled back",
        ));
    }
    if events.len() < 2 {
        // A single event needs no savepoint, because SQLite undoes a failed statement by itself.
        return insert_all(tx, events, on_duplicate, now_ms);
    }
    let action = "append events";
    tx.execute_batch("SAVEPOINT postrider_append").map_err(map_error(action))?;
    let appended = insert_all(tx, events, on_duplicate, now_ms);
    let end = match &appended {
        Ok(_) => "RELEASE postrider_append",
        Err(_) => "ROLLBACK TO postrider_append; RELEASE postrider_append",
    };
    match tx.execute_batch(end) {
        Ok(()) => appended,
        // Some failures (a full disk) make SQLite roll back the whole transaction by itself.
        Err(_) if tx.is_autocommit() && appended.is_err() => appended,
        Err(error) => Err(sqlite_error(action, error)),
    }
}

fn insert_all(
    tx: &Connection,
    events: &[NewEvent],
    on_duplicate: OnDuplicate,
    now_ms: i64,
) -> Result<Vec<EventId>> {
    let action = "append events";
    let mut ordinary = tx.prepare_cached(APPEND).map_err(map_error(action))?;
    let mut ids = Vec::with_capacity(events.len());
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
        // SQLite undoes only the statement that met a duplicate, so the transaction goes on.
        let is_new = match inserted {
            Err(error) if is_duplicate(&error) => false,
            inserted => inserted.map_err(map_error(action))? > 0,
        };
        if !is_new && on_duplicate == OnDuplicate::Fail {
            return Err(duplicate_error(id));
        }
        ids.push(id);
    }
    Ok(ids)
}

fn duplicate_error(id: EventId) -> Error {
    Error::permanent(format!("event {id} was appended before; give each event its own id"))
}

#[cfg(feature = "sqlx")]
pub(crate) async fn append_sqlx(
    tx: &mut sqlx::SqliteConnection,
    events: &[NewEvent],
    on_duplicate: OnDuplicate,
    now_ms: i64,
) -> Result<Vec<EventId>> {
    use sqlx::Connection as _;

    use crate::error::convert_sqlx_error;
    check_append_count(events)?;
    let action = "append events";
    // This is a savepoint that is rolled back when dropped, so a failure appends no event at all.
    let mut part = tx.begin().await.map_err(|error| convert_sqlx_error(action, error))?;
    let mut ids = Vec::with_capacity(events.len());
    for event in events {
        let id = event.id().unwrap_or_else(|| EventId::from_uuid(Uuid::now_v7()));
        let (sql, time_ms) = choose_statement(event, now_ms);
        let event = event.clone().identified(|| id);
        let insert = || {
            sqlx::query(sql)
                .bind(i64::from(key_hash(event.key())))
                .bind(id.as_uuid().as_bytes().as_slice())
                .bind(event.key().as_str())
                .bind(event.topic().as_str())
                .bind(event.event_type().as_str())
                .bind(event.content_type().as_str())
                .bind(encode_headers(event.headers()))
                .bind(event.payload().as_ref())
                .bind(time_ms)
        };
        let mut inserted = insert().execute(&mut *part).await;
        let cause = inserted.as_ref().err().and_then(sqlx::Error::as_database_error);
        if cause.is_some_and(|cause| cause.kind() == sqlx::error::ErrorKind::NotNullViolation) {
            let seeded = sqlx::query(SEED.as_str()).execute(&mut *part).await;
            seeded.map_err(|error| convert_sqlx_error(action, error))?;
            inserted = insert().execute(&mut *part).await;
        }
        let is_new = match inserted {
            Ok(done) => done.rows_affected() > 0,
            Err(sqlx::Error::Database(cause)) if cause.is_unique_violation() => false,
            Err(error) => return Err(convert_sqlx_error(action, error)),
        };
        if !is_new && on_duplicate == OnDuplicate::Fail {
            return Err(duplicate_error(id));
        }
        ids.push(id);
    }
    part.commit().await.map_err(|error| convert_sqlx_error(action, error))?;
    Ok(ids)
}
