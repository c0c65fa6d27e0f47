//! Moves events whose `not_before` time has come into the outbox.
//!
//! Invariant: a move and a cancellation both delete the event's row under SQLite's only write lock,
//! so only one of them finds the row.

use async_trait::async_trait;
use postrider_core::store::{RowDecoder, to_duration, to_timestamp};
use postrider_core::{
    EventId, Key, LaterCounts, LaterEvent, LaterEvents, Moved, Result, Timestamp, key_hash,
};
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, Row, params_from_iter};
use uuid::Uuid;

use crate::SqliteStore;
use crate::append::APPEND;
use crate::error::{map_error, sqlite_error};
use crate::row::RowCells;
use crate::script::SEED;
use crate::statements::prepare;

const ACTION: &str = "move the events that are due";

/// One move ends after this many bytes, because the application's writes wait for its lock.
const MAX_MOVE_BYTES: usize = 4 * 1024 * 1024;

/// Deletes and returns the earliest due event, under the write lock. The columns are the parameters
/// 2 to 8 of [`APPEND`].
const TAKE_NEXT: &str = "DELETE FROM main.postrider_later
    WHERE number = (SELECT number FROM main.postrider_later
        WHERE not_before_ms <= ?1 ORDER BY not_before_ms, number LIMIT 1)
    RETURNING id, key, topic, type, content_type, headers, payload";

/// Returns the earliest `not_before` time of the waiting events.
pub(crate) fn read_next_due_ms(tx: &Connection) -> Result<Option<i64>> {
    let sql = "SELECT min(not_before_ms) FROM main.postrider_later";
    prepare(tx, "look for events that are due", sql)?.read_row([], |row| row.get(0))
}

/// Appends a row of [`TAKE_NEXT`] and returns its size in bytes. The values are copied undecoded,
/// so that an unreadable event becomes a dead letter like any other.
fn append_row(tx: &Connection, row: &Row<'_>, now_ms: i64) -> rusqlite::Result<usize> {
    let key = row.get_ref(1)?.as_str().ok().and_then(|key| Key::new(key).ok());
    let mut values = vec![ValueRef::Integer(key.as_ref().map_or(0, key_hash).into())];
    for column in 0..7 {
        values.push(row.get_ref(column)?);
    }
    values.push(ValueRef::Integer(now_ms));
    let params = params_from_iter(values.iter().copied().map(ToSqlOutput::Borrowed));
    tx.prepare_cached(APPEND)?.execute(params)?;
    Ok(values.iter().map(|value| value.as_bytes().map_or(0, <[u8]>::len)).sum())
}

fn move_rows(tx: &Connection, limit: u32, now_ms: i64) -> Result<u64> {
    tx.execute_batch(&SEED).map_err(map_error(ACTION))?;
    let mut take = tx.prepare_cached(TAKE_NEXT).map_err(map_error(ACTION))?;
    let mut count = 0;
    let mut bytes = 0;
    while count < u64::from(limit) && bytes < MAX_MOVE_BYTES {
        // SQLite has deleted the row before it returns it, so its id is free for the outbox.
        let mut rows = take.query([now_ms]).map_err(map_error(ACTION))?;
        let Some(row) = rows.next().map_err(map_error(ACTION))? else { break };
        bytes += append_row(tx, row, now_ms).map_err(|error| {
            // If somebody has edited the row, the operator needs its id to correct or cancel it.
            let id = Uuid::from_bytes(row.get(0).unwrap_or_default());
            sqlite_error(&format!("move event {id} from postrider_later"), error)
        })?;
        // Step the DELETE to its end, so that an error in its last step is not lost.
        rows.next().map_err(map_error(ACTION))?;
        count += 1;
    }
    Ok(count)
}

#[async_trait]
impl LaterEvents for SqliteStore {
    async fn move_due(&self, limit: u32) -> Result<Moved> {
        let clock = self.inner.clock.clone();
        let mut events = 0;
        // Check with a read first, because an idle relay must not take the write lock.
        let mut next_ms = self.read_tx(|tx| read_next_due_ms(tx)).await?;
        if next_ms.is_some_and(|due_ms| due_ms <= clock.wall_ms()) {
            let moving = self.write_tx(move |tx| {
                let count = move_rows(tx, limit, clock.wall_ms())?;
                Ok((count, read_next_due_ms(tx)?))
            });
            (events, next_ms) = moving.await?;
            self.ring();
        }
        let now_ms = self.inner.clock.wall_ms();
        Ok(Moved { events, next_due_in: next_ms.map(|due_ms| to_duration(due_ms - now_ms)) })
    }

    async fn count_later(&self) -> Result<LaterCounts> {
        let now_ms = self.inner.clock.wall_ms();
        self.read_tx(move |tx| {
            let sql = "SELECT count(*) FROM main.postrider_later";
            let waiting: i64 =
                prepare(tx, "count the events for later", sql)?.read_row([], |row| row.get(0))?;
            let next_ms = read_next_due_ms(tx)?;
            Ok(LaterCounts {
                waiting: waiting.unsigned_abs(),
                next_due_at: next_ms.map(to_timestamp),
                overdue: to_duration(next_ms.map_or(0, |due_ms| now_ms - due_ms)),
            })
        })
        .await
    }

    async fn find_later(&self, id: EventId) -> Result<Option<LaterEvent>> {
        self.read_tx(move |tx| {
            let sql =
                "SELECT not_before_ms, key, topic, type FROM main.postrider_later WHERE id = ?1";
            prepare(tx, "find the event for later", sql)?
                .find_row([id.as_uuid().as_bytes()], |row| {
                    Ok(RowDecoder::default().read_later(&RowCells(row)))
                })?
                .transpose()
        })
        .await
    }

    async fn list_later(&self, key: &Key) -> Result<Vec<(EventId, Timestamp)>> {
        let sql = "SELECT id, not_before_ms FROM (SELECT id, not_before_ms, key
            FROM main.postrider_later ORDER BY 2 LIMIT 10000) WHERE key = ?1 ORDER BY 2 LIMIT 50";
        let key = key.clone();
        let rows = self.read_tx(move |tx| {
            prepare(tx, "list events for later", sql)?
                .read_all([key.as_str()], |row| Ok(RowDecoder::read_due_time(&RowCells(row))))
        });
        rows.await?.into_iter().collect()
    }
}
