//! Reads each partition's pages from the outbox.
//!
//! Invariant: a page, the head and the horizon are read from one snapshot. Rows are written only in
//! `seq` order, so no row can appear behind a reader.

use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use postrider_core::limits::{MAX_HEADERS_JSON_BYTES, MAX_PAYLOAD_BYTES};
use postrider_core::store::{RowDecoder, to_i64, to_timestamp};
use postrider_core::{
    BatchLimit, ConsumerName, Entry, Error, ErrorKind, Feed, FeedPage, LaterEvents, PartitionId,
    Position, Result, Timestamp,
};
use rusqlite::{Connection, Row};

use crate::SqliteStore;
use crate::error::map_error;
use crate::partitions::{self, Partition};
use crate::positions::{self, IF_EMPTIED};
use crate::row::RowCells;
use crate::row_position::{RowPosition, read_head};

/// Expands to the statement that reads a page. It reads a snapshot, and blocks no writer.
///
/// `octet_length` does not load a value, so a payload over ?4 bytes or headers over ?5 bytes never
/// enter memory. `substr` would load the whole value, so an oversized payload is parked without
/// even its first bytes. Without the `+` in `LIMIT +?3`, SQLite would compile the statement again
/// for each page.
macro_rules! select_page {
    ($partition:literal) => {
        concat!(
            "SELECT at_ms, seq, id, key, topic, type, content_type,
        CASE WHEN octet_length(headers) <= ?5 THEN headers END,
        CASE WHEN octet_length(payload) <= ?4 THEN payload END,
        CASE WHEN octet_length(payload) > ?4 THEN octet_length(payload)
            WHEN octet_length(headers) > ?5 THEN octet_length(headers) END
    FROM main.postrider_outbox WHERE ",
            $partition,
            " AND seq > ?2 ORDER BY seq LIMIT +?3"
        )
    };
}
const READ: &str = select_page!("partition = ?1");
const READ_WHOLE: &str = select_page!("?1 < 0");

/// The name under which all partitions are read as one.
const WHOLE: &str = "*";

/// Returns the partition of that name. [`WHOLE`], which reads all partitions as one, gets the
/// highest of their retention horizons, because it would have gaps below that position.
fn find_partition(tx: &Connection, id: &PartitionId) -> Result<Partition> {
    if id.as_str() != WHOLE {
        return partitions::find(tx, id);
    }
    let horizon = partitions::list_all(tx)?.iter().map(|one| one.horizon).max().unwrap_or_default();
    Ok(Partition { number: -1, index: 0, count: 1, generation: 0, ended: None, horizon })
}

/// A payload or headers above both this size (1 MiB) and the page's byte limit are read by one
/// reader at a time, under [`LARGE_READ`].
const LARGE_VALUE_BYTES: usize = 1 << 20;
/// Keeps the partitions from each loading a large event at the same moment.
static LARGE_READ: Mutex<()> = Mutex::new(());

/// Returns the parameters of [`READ`], which then leaves out values above `value_bytes`.
fn bind(partition: &Partition, after_seq: i64, rows: usize, value_bytes: usize) -> [i64; 5] {
    let payload = to_i64(value_bytes.min(MAX_PAYLOAD_BYTES));
    let headers = to_i64(value_bytes.min(MAX_HEADERS_JSON_BYTES));
    [partition.number, after_seq, to_i64(rows), payload, headers]
}

/// Returns an idle partition's position: its end if it has ended, else the outbox's head.
fn find_quiet_position(tx: &Connection, partition: &Partition) -> Result<RowPosition> {
    let position = match partition.ended {
        Some(end) => end,
        None => read_head(tx)?.unwrap_or_default(),
    };
    Ok(position.max(partition.horizon))
}

/// Returns the `seq` after which a page begins.
fn find_start(
    tx: &Connection,
    partition: &Partition,
    after: &Position,
    now_ms: i64,
) -> Result<i64> {
    let seq = positions::resolve(tx, partition, after, now_ms)?;
    if seq < partition.horizon.seq && positions::is_stale(tx, partition.horizon)? {
        return Err(Error::permanent(format!(
            "the retention horizon does not match any event in this outbox. {IF_EMPTIED}"
        )));
    }
    Ok(seq.max(partition.horizon.seq))
}

fn read_page(
    tx: &Connection,
    id: &PartitionId,
    after: &Position,
    limit: BatchLimit,
    now_ms: i64,
) -> Result<FeedPage> {
    let partition = find_partition(tx, id)?;
    let after_seq = find_start(tx, &partition, after, now_ms)?;
    let sql = if id.as_str() == WHOLE { READ_WHOLE } else { READ };
    let action = "read the feed";
    let most = limit.records.max(1);
    let mut entries: Vec<Entry> = Vec::with_capacity(most.min(4_096));
    let mut last = None;
    let mut bytes = 0usize;
    let mut reached_end = true;
    let mut decoder = RowDecoder::default();
    let mut statement = tx.prepare_cached(sql).map_err(map_error(action))?;
    let inline_bytes = limit.bytes.max(LARGE_VALUE_BYTES);
    let params = bind(&partition, after_seq, most, inline_bytes);
    let mut rows = statement.query(params).map_err(map_error(action))?;
    while let Some(row) = rows.next().map_err(map_error(action))? {
        let found = RowPosition {
            at_ms: row.get(0).map_err(map_error(action))?,
            seq: row.get(1).map_err(map_error(action))?,
        };
        let at = to_timestamp(found.at_ms);
        let mut decode =
            |row: &Row<'_>| decoder.read_bounded_entry(&RowCells(row), 2, found.to_position(), at);
        let left_out: Option<i64> = row.get(9).map_err(map_error(action))?;
        let entry = if left_out.is_none_or(|length| length <= to_i64(inline_bytes)) {
            decode(row)?
        } else if entries.is_empty() {
            let _turn = LARGE_READ.lock().unwrap_or_else(PoisonError::into_inner);
            let params = bind(&partition, after_seq, 1, usize::MAX);
            tx.query_row(sql, params, |row| Ok(decode(row))).map_err(map_error(action))??
        } else {
            reached_end = false;
            break;
        };
        let cost = entry.cost_bytes();
        if !entries.is_empty() && bytes.saturating_add(cost) > limit.bytes {
            reached_end = false;
            break;
        }
        bytes = bytes.saturating_add(cost);
        entries.push(entry);
        last = Some(found);
    }
    reached_end &= entries.len() < most;
    let position = match last {
        Some(found) => found.to_position(),
        None => pick_later(after, find_quiet_position(tx, &partition)?)?,
    };
    let has_ended = reached_end && partition.ended.is_some();
    let ended = has_ended.then(|| partitions::find_successors(tx, &partition)).transpose()?;
    Ok(FeedPage { entries, position, ended })
}

/// Returns the later position. `after` may name a time beyond the head, and the reader must not
/// move back from there.
fn pick_later(after: &Position, quiet: RowPosition) -> Result<Position> {
    let quiet = quiet.to_position();
    Ok(if quiet.to_ulid()? > after.to_ulid()? { quiet } else { after.clone() })
}

#[async_trait]
impl Feed for SqliteStore {
    fn identity(&self) -> String {
        self.inner.identity.clone()
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        let consumer = consumer.clone();
        let found = self.read_tx(move |tx| partitions::list_for_consumer(tx, &consumer)).await?;
        Ok(found.iter().map(Partition::id).collect())
    }

    fn whole(&self) -> Option<PartitionId> {
        PartitionId::new(WHOLE).ok()
    }

    async fn read(
        &self,
        partition: &PartitionId,
        after: &Position,
        limit: BatchLimit,
    ) -> Result<FeedPage> {
        let partition = partition.clone();
        let after = after.clone();
        let now_ms = self.inner.clock.wall_ms();
        let file = &self.inner.connections.file;
        match self.read_tx(move |tx| read_page(tx, &partition, &after, limit, now_ms)).await {
            Err(error) if error.kind() == ErrorKind::Permanent && file.is_recently_replaced() => {
                let text = "the database file was replaced; reading must restart from the new \
                     file's checkpoint";
                Err(Error::fenced(text).with_source(error))
            }
            read => read,
        }
    }

    async fn head(&self, partition: &PartitionId) -> Result<Position> {
        let id = partition.clone();
        self.read_tx(
            move |tx| Ok(find_quiet_position(tx, &find_partition(tx, &id)?)?.to_position()),
        )
        .await
    }

    async fn position_at(&self, partition: &PartitionId, time: Timestamp) -> Result<Position> {
        let id = partition.clone();
        self.read_tx(move |tx| {
            let horizon = partitions::find(tx, &id)?.horizon;
            let plain = RowPosition { at_ms: positions::timestamp_to_ms(time), seq: 0 };
            if time == Timestamp::default() {
                return Ok(Position::START);
            }
            if plain < horizon {
                let what = format!("time {} ms", plain.at_ms);
                return Err(positions::below_horizon_error(&what, horizon));
            }
            let head = read_head(tx)?.unwrap_or_default();
            // A time beyond the head gives the head. If the clock is set back, new events can still
            // get an earlier time, and the reader would skip them.
            Ok(if plain > head { head.to_position() } else { plain.to_position() })
        })
        .await
    }

    async fn changed(&self) {
        self.inner.wakeup.wait_for_change().await;
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        Some(Arc::new(self.clone()))
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus;

    use super::*;

    #[test]
    fn the_statement_of_a_page_is_compiled_once() -> rusqlite::Result<()> {
        let connection = Connection::open_in_memory()?;
        connection.execute_batch(
            "CREATE TABLE postrider_outbox
                (seq, partition, at_ms, id, key, topic, type, content_type, headers, payload)",
        )?;
        let mut statement = connection.prepare(READ)?;
        for rows in [1, 2, 3] {
            assert!(!statement.exists([0, 0, rows, 9, 9])?);
        }
        assert_eq!(statement.get_status(StatementStatus::RePrepare), 0);
        Ok(())
    }
}
