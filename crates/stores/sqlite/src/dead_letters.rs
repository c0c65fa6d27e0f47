//! Stores dead letters, each with its whole event, so that retention may delete the original.
//!
//! Invariant: numbers only grow, and a key's dead letters leave in the order of their numbers.

use async_trait::async_trait;
use postrider_core::store::{CountedBy, RowDecoder, StateChange, encode_headers, to_i64};
use postrider_core::{
    AttemptLog, BatchLimit, ConsumerName, DeadLetter, DeadLetterFilter, DeadLetterHead,
    DeadLetterId, DeadLetterState, DeadLetters, HeldLease, Key, NewDeadLetter, PartitionId,
    Position, Result,
};
use rusqlite::{Connection, Params, Transaction, params_from_iter};

use crate::SqliteStore;
use crate::checkpoints;
use crate::error::map_error;
use crate::positions::timestamp_to_ms;
use crate::row::RowCells;
use crate::statements::prepare;

const COLUMNS: &str = "d.number, d.consumer, d.partition, d.position, d.state, d.reason, \
     d.attempts, d.parked_ms, d.updated_ms, d.at_ms, d.malformed, d.id, d.key, d.topic, d.type, \
     d.content_type, d.headers, d.payload";

const HEAD: &str = "d.number, d.consumer, d.state, d.reason, d.attempts, d.parked_ms, \
     d.updated_ms, d.id, d.key, d.type";

const PARK: &str = "INSERT INTO main.postrider_dead_letter
        (consumer, partition, position, state, reason, attempts, parked_ms, updated_ms, at_ms,
         malformed, id, key, topic, type, content_type, headers, payload, attempt_log)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15, ?16, ?17)
    ON CONFLICT (consumer, partition, position) DO NOTHING";

fn insert(
    tx: &Connection,
    consumer: &str,
    partition: &str,
    letter: &NewDeadLetter,
    now_ms: i64,
) -> Result<usize> {
    let entry = &letter.entry;
    let event = entry.event();
    let mut statement = prepare(tx, "park a dead letter", PARK)?;
    statement.execute(rusqlite::params![
        consumer,
        partition,
        entry.position().as_bytes(),
        letter.state.as_str(),
        letter.reason,
        letter.attempts,
        now_ms,
        timestamp_to_ms(entry.appended_at()),
        entry.malformed_reason(),
        event.map(|event| event.id().as_uuid().into_bytes()),
        entry.key().map(Key::as_str),
        event.map(|event| event.topic().as_str()),
        event.map(|event| event.event_type().as_str()),
        event.map(|event| event.content_type().as_str()),
        event.and_then(|event| encode_headers(event.headers())),
        entry.payload(),
        letter.log.encode(),
    ])
}

/// Returns a filter as a SQL clause over `d`, and its values.
fn build_clause(filter: &DeadLetterFilter) -> (String, Vec<String>) {
    let mut text = String::from("1 = 1");
    let mut values = Vec::new();
    if !filter.ids.is_empty() {
        // The ids are passed as one JSON array, because SQLite limits the number of parameters.
        let numbers: Vec<i64> = filter.ids.iter().map(|id| to_i64(id.get())).collect();
        let numbers = serde_json::to_string(&numbers).expect("numbers always serialise");
        text.push_str(" AND d.number IN (SELECT value FROM json_each(?))");
        values.push(numbers);
    }
    let mut also = |sql: &str, value: Option<&str>| {
        if let Some(value) = value {
            text.push_str(sql);
            values.push(value.to_owned());
        }
    };
    also(" AND d.consumer = ?", filter.consumer.as_ref().map(ConsumerName::as_str));
    also(" AND d.key = ?", filter.key.as_ref().map(Key::as_str));
    also(" AND d.state = ?", filter.state.map(DeadLetterState::as_str));
    (text, values)
}

fn build_page_clause(
    filter: &DeadLetterFilter,
    after: Option<DeadLetterId>,
    limit: usize,
) -> (String, Vec<String>) {
    let (clause, values) = build_clause(filter);
    let after = after.map_or(0, |id| to_i64(id.get()));
    (format!("{clause} AND d.number > {after} ORDER BY d.number LIMIT {}", to_i64(limit)), values)
}

impl SqliteStore {
    /// Changes the state of the matching dead letters, under the write lock, and returns how many.
    async fn change_state(&self, filter: &DeadLetterFilter, change: StateChange) -> Result<u64> {
        let (clause, values) = build_clause(filter);
        let [first, second] = change.from.map(DeadLetterState::as_str);
        let to = change.to.as_str();
        let readable = if change.spares_malformed() { "AND d.malformed IS NULL" } else { "" };
        let now_ms = self.inner.clock.wall_ms();
        let sql = format!(
            "UPDATE main.postrider_dead_letter AS d SET state = '{to}', updated_ms = {now_ms}
             WHERE d.state IN ('{first}', '{second}') {readable} AND {clause}"
        );
        let changed = self.transaction(move |tx| {
            tx.execute(&sql, params_from_iter(values))
                .map_err(map_error("change the dead letters' state"))
        });
        Ok(changed.await? as u64)
    }
}

fn discard(tx: &Transaction<'_>, filter: &DeadLetterFilter, now_ms: i64) -> Result<u64> {
    let action = "drop the dead letters";
    let (clause, values) = build_clause(filter);
    let sql = format!(
        "DELETE FROM main.postrider_dead_letter AS d WHERE {clause} RETURNING consumer, partition"
    );
    let mut dropped: Vec<(String, String)> =
        prepare(tx, action, &sql)?.read_all(params_from_iter(values), |row| row.try_into())?;
    dropped.sort_unstable();
    for group in dropped.chunk_by(|a, b| a == b) {
        let (consumer, partition) = &group[0];
        checkpoints::count(tx, consumer, partition, 0, group.len() as u64, now_ms)?;
    }
    Ok(dropped.len() as u64)
}

/// Selects the dead letters that may be sent again: for each key, those before its first parked one
/// and not beyond the checkpoint. Leaves out unreadable letters, and keys that still have a waiting
/// or requeued letter up to number `?4`, the end of the previous page.
const RELEASED: &str = "d.consumer = ?1 AND d.partition = ?2 AND d.state IN ('waiting', 'requeued')
        AND d.malformed IS NULL AND d.number > ?4
        AND d.position <= (SELECT c.position FROM main.postrider_checkpoint c
            WHERE c.consumer = ?1 AND c.partition = ?2)
        AND NOT EXISTS (SELECT 1 FROM main.postrider_dead_letter p
            WHERE p.consumer = ?1 AND p.partition = ?2 AND p.key = d.key AND p.state = 'parked'
                AND p.number < d.number)
        AND NOT EXISTS (SELECT 1 FROM main.postrider_dead_letter e
            WHERE e.consumer = ?1 AND e.partition = ?2 AND e.key = d.key
                AND e.state IN ('waiting', 'requeued') AND e.number <= ?4)
    ORDER BY d.number LIMIT ?3";

/// Reads the dead letters that `tail` selects, up to `max_bytes` but at least one.
fn select(
    tx: &Connection,
    action: &'static str,
    tail: &str,
    params: impl Params,
    max_bytes: usize,
) -> Result<Vec<DeadLetter>> {
    let sql = format!("SELECT {COLUMNS} FROM main.postrider_dead_letter d WHERE {tail}");
    let mut statement = tx.prepare_cached(&sql).map_err(map_error(action))?;
    let mut rows = statement.query(params).map_err(map_error(action))?;
    let mut decoder = RowDecoder::default();
    let mut page: Vec<DeadLetter> = Vec::new();
    let mut bytes = 0usize;
    while let Some(row) = rows.next().map_err(map_error(action))? {
        let letter = decoder.read_dead_letter(&RowCells(row))?;
        bytes = bytes.saturating_add(letter.entry.cost_bytes());
        if !page.is_empty() && bytes > max_bytes {
            break;
        }
        page.push(letter);
    }
    Ok(page)
}

#[async_trait]
impl DeadLetters for SqliteStore {
    async fn park(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        letters: &[NewDeadLetter],
    ) -> Result<u64> {
        let consumer = consumer.clone();
        let letters = letters.to_vec();
        self.write_fenced(lease, move |tx, lease, now_ms| {
            let consumer = consumer.as_str();
            let partition = lease.partition().as_str();
            // This creates the consumer's checkpoint row, which holds back retention.
            checkpoints::count(tx, consumer, partition, 0, 0, now_ms)?;
            let mut added = 0;
            for letter in &letters {
                added += insert(tx, consumer, partition, letter, now_ms)? as u64;
            }
            Ok(added)
        })
        .await
    }

    async fn blocked_keys(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        keys: &[Key],
    ) -> Result<Vec<Key>> {
        let consumer = consumer.clone();
        let partition = partition.clone();
        let keys = keys.to_vec();
        self.read_tx(move |tx| {
            let action = "look up the blocked keys";
            let sql =
                "SELECT 1 FROM main.postrider_dead_letter WHERE consumer = ?1 AND partition = ?2
                    AND state IN ('parked', 'waiting', 'requeued') LIMIT 1";
            let mut any = prepare(tx, action, sql)?;
            if !any.has_row((consumer.as_str(), partition.as_str()))? {
                return Ok(Vec::new());
            }
            let sql = "SELECT 1 FROM main.postrider_dead_letter
                WHERE consumer = ?1 AND partition = ?2 AND key = ?3
                    AND state IN ('parked', 'waiting', 'requeued') LIMIT 1";
            let mut one = prepare(tx, action, sql)?;
            let mut blocked = Vec::new();
            for key in keys {
                let values = (consumer.as_str(), partition.as_str(), key.as_str());
                if one.has_row(values)? {
                    blocked.push(key);
                }
            }
            Ok(blocked)
        })
        .await
    }

    async fn count_blocking(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<u64> {
        let consumer = consumer.clone();
        let partition = partition.clone();
        self.read_tx(move |tx| {
            let sql = "SELECT count(*) FROM main.postrider_dead_letter
                WHERE consumer = ?1 AND partition = ?2
                    AND state IN ('parked', 'waiting', 'requeued')";
            prepare(tx, "count the blocking dead letters", sql)?
                .read_row((consumer.as_str(), partition.as_str()), |row| row.get(0))
                .map(i64::unsigned_abs)
        })
        .await
    }

    async fn released(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        after: Option<DeadLetterId>,
        limit: BatchLimit,
    ) -> Result<Vec<DeadLetter>> {
        let consumer = consumer.clone();
        let partition = partition.clone();
        self.read_tx(move |tx| {
            let action = "read the dead letters that are ready to be sent";
            let most = to_i64(limit.records.max(1));
            let values = (
                consumer.as_str(),
                partition.as_str(),
                most,
                to_i64(after.map_or(0, DeadLetterId::get)),
            );
            select(tx, action, RELEASED, values, limit.bytes)
        })
        .await
    }

    async fn resolve(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        ids: &[DeadLetterId],
        counted_by: CountedBy,
    ) -> Result<()> {
        let is_counted = counted_by == CountedBy::Removal;
        let consumer = consumer.clone();
        let ids = ids.to_vec();
        self.write_fenced(lease, move |tx, lease, now_ms| {
            let consumer = consumer.as_str();
            let partition = lease.partition().as_str();
            let sql = "DELETE FROM main.postrider_dead_letter
                WHERE number = ?1 AND consumer = ?2 AND partition = ?3";
            let mut statement = prepare(tx, "remove the delivered dead letters", sql)?;
            let mut published = 0;
            for id in ids {
                let gone = statement.execute((to_i64(id.get()), consumer, partition));
                published += gone? as u64;
            }
            let published = if is_counted { published } else { 0 };
            checkpoints::count(tx, consumer, partition, published, 0, now_ms)
        })
        .await
    }

    async fn refuse(
        &self,
        lease: &HeldLease,
        id: DeadLetterId,
        state: DeadLetterState,
        reason: &str,
        attempts: u32,
        log: &AttemptLog,
    ) -> Result<()> {
        state.check_refused()?;
        let reason = reason.to_owned();
        let log = log.encode();
        self.write_fenced(lease, move |tx, lease, now_ms| {
            let number = to_i64(id.get());
            let partition = lease.partition().as_str();
            // If an operator has skipped the letter meanwhile, it stays skipped.
            let sql = "UPDATE main.postrider_dead_letter SET
                    state = CASE state WHEN 'skipped' THEN state ELSE ?3 END,
                    reason = ?4, attempts = min(attempts + ?5, 4294967295), updated_ms = ?6,
                    attempt_log = ifnull(?7, attempt_log)
                WHERE number = ?1 AND partition = ?2";
            prepare(tx, "park the dead letter again", sql)?
                .execute((number, partition, state.as_str(), reason, attempts, now_ms, log))
                .map(drop)
        })
        .await
    }

    async fn list(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>> {
        let (tail, values) = build_page_clause(filter, after, limit);
        self.read_tx(move |tx| {
            select(tx, "read the dead letters", &tail, params_from_iter(values), usize::MAX)
        })
        .await
    }

    async fn count(&self, filter: &DeadLetterFilter) -> Result<u64> {
        let (clause, values) = build_clause(filter);
        self.read_tx(move |tx| {
            let sql = format!("SELECT count(*) FROM main.postrider_dead_letter d WHERE {clause}");
            tx.query_row(&sql, params_from_iter(values), |row| row.get(0))
                .map(i64::unsigned_abs)
                .map_err(map_error("count the dead letters"))
        })
        .await
    }

    async fn list_heads(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterHead>> {
        let (tail, values) = build_page_clause(filter, after, limit);
        self.read_tx(move |tx| {
            let sql = format!("SELECT {HEAD} FROM main.postrider_dead_letter d WHERE {tail}");
            let heads = prepare(tx, "list the dead letters", &sql)?
                .read_all(params_from_iter(values), |row| {
                    Ok(RowDecoder::default().read_head(&RowCells(row)))
                })?;
            heads.into_iter().collect()
        })
        .await
    }

    async fn attempt_log(&self, id: DeadLetterId) -> Result<AttemptLog> {
        self.read_tx(move |tx| {
            let sql = "SELECT attempt_log FROM main.postrider_dead_letter WHERE number = ?1";
            let log = prepare(tx, "read the dead letter's attempts", sql)?
                .find_row([to_i64(id.get())], |row| {
                    Ok(AttemptLog::decode(row.get_ref(0)?.as_str().ok()))
                })?;
            Ok(log.unwrap_or_default())
        })
        .await
    }

    async fn requeue(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.change_state(filter, StateChange::REQUEUE).await
    }

    async fn skip(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.change_state(filter, StateChange::SKIP).await
    }

    async fn discard(&self, filter: &DeadLetterFilter) -> Result<u64> {
        let filter = filter.clone();
        let now_ms = self.inner.clock.wall_ms();
        self.transaction(move |tx| discard(tx, &filter, now_ms)).await
    }

    async fn at(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<Option<DeadLetter>> {
        let values = (consumer.to_string(), partition.to_string(), position.as_bytes().to_vec());
        self.read_tx(move |tx| {
            let tail = "d.consumer = ? AND d.partition = ? AND d.position = ?";
            Ok(select(tx, "read the dead letters", tail, values, usize::MAX)?.pop())
        })
        .await
    }
}
