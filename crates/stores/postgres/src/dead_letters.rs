//! Stores dead letters, each with its whole event, so that retention may delete the original.
//!
//! Invariant: numbers only grow, and a key's letters leave in the order of their numbers. A relay
//! changes a letter only in the statement that checks its lease. A letter reads back as it was
//! written, an unreadable one with its bytes as found.

use std::collections::HashSet;

use async_trait::async_trait;
use postrider_core::store::{
    CountedBy, RowDecoder, StateChange, count_fitting, encode_headers, to_i64,
};
use postrider_core::{
    AttemptLog, BatchLimit, ConsumerName, DeadLetter, DeadLetterFilter, DeadLetterHead,
    DeadLetterId, DeadLetterState, DeadLetters, HeldLease, Key, NewDeadLetter, PartitionId,
    Position, Result,
};
use postrider_postgres_session::{Param, ReadCell, RowCells, only_row, to_column};
use postrider_transport::AnswerSize;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::PostgresStore;
use crate::leases::fence;

/// Expands to the columns of the dead letter `d`, in the order that [`read_dead_letters`] reads.
macro_rules! letter_columns {
    () => {
        "d.number, d.consumer, d.partition, d.position, d.state, d.reason, d.attempts::bigint,
            (extract(epoch FROM d.parked_at) * 1000)::bigint,
            (extract(epoch FROM d.updated_at) * 1000)::bigint, d.appended_ms, d.malformed,
            d.id, d.key, d.topic, d.type, d.content_type, d.headers::text, d.payload"
    };
}

/// Expands to the condition for a `DeadLetterFilter`: `$1` is the numbers, `$2` the consumer, `$3`
/// the key and `$4` the state. NULL matches any value.
macro_rules! matches_filter {
    () => {
        "d.outbox = {outbox_text} AND ($1::bigint[] IS NULL OR d.number = ANY ($1))
            AND ($2::text IS NULL OR d.consumer = $2) AND ($3::text IS NULL OR d.key = $3)
            AND ($4::text IS NULL OR d.state = $4)"
    };
}

/// Inserts dead letters, and numbers them in the given order. Locks the lease's row against a
/// take-over. It also creates the consumer's checkpoint row, which holds back retention.
///
/// An event from the write-ahead log has another position when a catch-up reads it from the table.
/// So in the partition `wal`, duplicates are recognised by their id.
const PARK: &str = concat!(
    "WITH ",
    fence!(),
    ", known AS (
        INSERT INTO {schema}.checkpoint (outbox, consumer, partition)
        SELECT {outbox_text}, $5, $2 FROM fence
        ON CONFLICT (outbox, consumer, partition) DO NOTHING),
    added AS (
        INSERT INTO {schema}.dead_letter
            (outbox, consumer, partition, position, state, reason, attempts, appended_ms,
                malformed, id, key, topic, type, content_type, headers, payload, attempt_log)
        SELECT {outbox_text}, $5, $2, n.position, n.state, n.reason, n.attempts, n.appended_ms,
            n.malformed, n.id, n.key, n.topic, n.type, n.content_type, n.headers::json, n.payload,
            n.attempt_log
        FROM fence CROSS JOIN unnest($6::bytea[], $7::text[], $8::text[], $9::integer[],
                $10::bigint[], $11::text[], $12::uuid[], $13::text[], $14::text[], $15::text[],
                $16::text[], $17::text[], $18::bytea[], $19::text[])
            WITH ORDINALITY AS n (position, state, reason, attempts, appended_ms, malformed, id,
                key, topic, type, content_type, headers, payload, attempt_log, place)
        WHERE NOT ($2 = 'wal' AND EXISTS (SELECT FROM {schema}.dead_letter AS d
            WHERE d.outbox = {outbox_text} AND d.consumer = $5 AND d.partition = 'wal'
                AND d.id = n.id))
        ORDER BY n.place
        ON CONFLICT (outbox, consumer, partition, position) DO NOTHING
        RETURNING 1)
    SELECT (SELECT count(*) FROM fence), (SELECT count(*) FROM added)"
);

/// Returns those of the keys `$3` whose later events must wait behind a dead letter. The row
/// comparison and the `ORDER BY` over the whole index force one index lookup for each key, however
/// many letters it has.
const BLOCKED: &str = "SELECT k.key FROM unnest($3::text[]) AS k (key)
    CROSS JOIN LATERAL (SELECT FROM {schema}.dead_letter AS d
        WHERE (d.outbox, d.consumer, d.partition, d.key, d.number)
                > ({outbox_text}, $1, $2, k.key, 0)
            AND (d.outbox, d.consumer, d.partition, d.key, d.number)
                <= ({outbox_text}, $1, $2, k.key, 9223372036854775807)
            AND d.state <> 'skipped'
        ORDER BY d.outbox, d.consumer, d.partition, d.key, d.number LIMIT 1) AS d";

const BLOCKING: &str = "SELECT count(*) FROM {schema}.dead_letter AS d
    WHERE d.outbox = {outbox_text} AND d.consumer = $1 AND d.partition = $2
        AND d.state <> 'skipped'";

/// Reads the dead letters that may be sent again: for each key, those before its first parked
/// letter and not beyond the checkpoint. Positions compare bytewise. Unreadable letters are left
/// out, and so are keys that still have an unskipped letter up to number `$5`, the end of the
/// previous page.
///
/// It returns at most `$3` letters and `$4` bytes of payloads and headers, but always the first
/// letter. The sizes are known without reading the payloads.
///
/// The table can fill within seconds, and until it is analysed, the planner would answer a join
/// with a scan for each letter. So each key's first parked letter comes from a map that is built
/// once, and its first unskipped letter from one forced index lookup.
///
/// During a catch-up, no letter of the partition `wal` is returned. The checkpoint is then already
/// at the catch-up's end, so it is beyond letters whose events the catch-up has yet to read. After
/// a dump was restored into another cluster, older letters have the old cluster's id in the first 8
/// bytes of their positions. They can't be compared with the checkpoint, and are returned once the
/// catch-up has ended.
const RELEASED: &str = concat!(
    "SELECT ",
    letter_columns!(),
    " FROM (SELECT f.number, f.bytes, sum(f.bytes) OVER (ORDER BY f.number) AS total
        FROM (SELECT d.number, octet_length(d.payload)::bigint
                + coalesce(octet_length(d.headers::text), 0) AS bytes
            FROM {schema}.dead_letter AS d
            WHERE d.outbox = {outbox_text} AND d.consumer = $1 AND d.partition = $2
                AND d.state IN ('waiting', 'requeued') AND d.malformed IS NULL AND d.number > $5
                AND EXISTS (SELECT FROM {schema}.checkpoint AS c
                    WHERE c.outbox = {outbox_text} AND c.consumer = $1 AND c.partition = $2
                        AND (d.position <= c.position OR $2 = 'wal'
                            AND substr(d.position, 1, 8) <> substr(c.position, 1, 8))
                        AND NOT {is_catching_up})
                AND coalesce(d.number < ((SELECT jsonb_object_agg(p.key, p.number)
                    FROM (SELECT p.key, min(p.number) AS number FROM {schema}.dead_letter AS p
                        WHERE p.outbox = {outbox_text} AND p.consumer = $1 AND p.partition = $2
                            AND p.state = 'parked' AND p.key IS NOT NULL
                        GROUP BY p.key) AS p) ->> d.key)::bigint, true)
                AND ($5 = 0 OR $5 < (SELECT e.number FROM {schema}.dead_letter AS e
                    WHERE (e.outbox, e.consumer, e.partition, e.key, e.number)
                            > ({outbox_text}, $1, $2, d.key, 0)
                        AND e.state <> 'skipped'
                    ORDER BY e.outbox, e.consumer, e.partition, e.key, e.number LIMIT 1))
            ORDER BY d.number LIMIT $3) AS f) AS page
    JOIN {schema}.dead_letter AS d ON d.number = page.number
    WHERE page.total <= $4 OR page.total = page.bytes
    ORDER BY d.number"
);

/// The condition of [`RELEASED`] for the partition `wal`. Only a full installation has its table.
const IS_CATCHING_UP: &str = "EXISTS (SELECT FROM {schema}.wal_recovery AS r
    WHERE r.outbox = {outbox_text} AND r.consumer = $1)";

/// Deletes delivered dead letters, and counts them as published if `$7` is true. Locks the lease's
/// row against a take-over. Only deleted rows count, so a repeated call counts nothing twice.
const RESOLVE: &str = concat!(
    "WITH ",
    fence!(),
    ", gone AS (
        DELETE FROM {schema}.dead_letter AS d USING fence
        WHERE d.number = ANY ($6) AND d.outbox = {outbox_text} AND d.consumer = $5
            AND d.partition = $2
        RETURNING 1),
    counted AS (
        INSERT INTO {schema}.checkpoint AS c (outbox, consumer, partition, published)
        SELECT {outbox_text}, $5, $2, (SELECT count(*) FROM gone WHERE $7) FROM fence
        ON CONFLICT (outbox, consumer, partition) DO UPDATE
            SET published = c.published + excluded.published)
    SELECT count(*) FROM fence"
);

/// Records another failed delivery of a dead letter. Locks the lease's row against a take-over. If
/// an operator has skipped the letter meanwhile, it stays skipped.
const REFUSE: &str = concat!(
    "WITH ",
    fence!(),
    ", refused AS (
        UPDATE {schema}.dead_letter AS d
        SET state = CASE d.state WHEN 'skipped' THEN d.state ELSE $6 END, reason = $7,
            attempts = least(d.attempts + $8::bigint, 2147483647)::integer,
            attempt_log = coalesce($9, d.attempt_log), updated_at = clock_timestamp()
        FROM fence
        WHERE d.number = $5 AND d.outbox = {outbox_text} AND d.partition = $2)
    SELECT count(*) FROM fence"
);

const LIST: &str = concat!(
    "SELECT ",
    letter_columns!(),
    " FROM {schema}.dead_letter AS d WHERE ",
    matches_filter!(),
    " AND d.number > $5 ORDER BY d.number LIMIT $6"
);

/// Locks nothing.
const LIST_HEADS: &str = concat!(
    "SELECT d.number, d.consumer, d.state, d.reason, d.attempts::bigint,
        (extract(epoch FROM d.parked_at) * 1000)::bigint,
        (extract(epoch FROM d.updated_at) * 1000)::bigint, d.id, d.key, d.type
    FROM {schema}.dead_letter AS d WHERE ",
    matches_filter!(),
    " AND d.number > $5 ORDER BY d.number LIMIT $6"
);

/// Locks nothing.
const ATTEMPT_LOG: &str =
    "SELECT attempt_log FROM {schema}.dead_letter WHERE outbox = {outbox_text} AND number = $1";

/// Locks nothing.
const COUNT: &str =
    concat!("SELECT count(*) FROM {schema}.dead_letter AS d WHERE ", matches_filter!());

/// Moves the matching letters from one of the states `$5` to the state `$6`. `$7` spares the
/// malformed ones. The server checks each row again under its lock, so a concurrent change by a
/// relay or an operator is respected.
const CHANGE_STATE: &str = concat!(
    "WITH changed AS (
        UPDATE {schema}.dead_letter AS d SET state = $6, updated_at = clock_timestamp()
        WHERE d.state = ANY ($5) AND (d.malformed IS NULL OR NOT $7) AND ",
    matches_filter!(),
    " RETURNING 1)
    SELECT count(*) FROM changed"
);

/// Deletes the matching letters and counts them as dropped. If two calls run at once, only one of
/// them deletes and counts a given letter. All calls lock the checkpoint rows in the same order.
const DISCARD: &str = concat!(
    "WITH gone AS (
        DELETE FROM {schema}.dead_letter AS d WHERE ",
    matches_filter!(),
    " RETURNING d.consumer, d.partition),
    counted AS (
        INSERT INTO {schema}.checkpoint AS c (outbox, consumer, partition, dropped)
        SELECT {outbox_text}, consumer, partition, count(*) FROM gone GROUP BY 2, 3 ORDER BY 2, 3
        ON CONFLICT (outbox, consumer, partition) DO UPDATE
            SET dropped = c.dropped + excluded.dropped)
    SELECT count(*) FROM gone"
);

const AT: &str = concat!(
    "SELECT ",
    letter_columns!(),
    " FROM {schema}.dead_letter AS d
    WHERE d.outbox = {outbox_text} AND d.consumer = $1 AND d.partition = $2 AND d.position = $3"
);

/// Replaces NUL, which PostgreSQL's `text` can't hold but a broker's error message may contain.
fn replace_nul(reason: &str) -> String {
    reason.replace('\0', "\u{fffd}")
}

fn clamp_attempts(attempts: u32) -> i32 {
    i32::try_from(attempts).unwrap_or(i32::MAX)
}

fn read_dead_letters(rows: &[Row]) -> Result<Vec<DeadLetter>> {
    let mut decoder = RowDecoder::default();
    rows.iter().map(|row| decoder.read_dead_letter(&RowCells(row))).collect()
}

impl PostgresStore {
    /// Runs a statement that uses `matches_filter`; `own` are its parameters from `$5` on.
    async fn query_matching(
        &self,
        action: &'static str,
        sql: &str,
        filter: &DeadLetterFilter,
        own: &[Param<'_>],
    ) -> Result<Vec<Row>> {
        let numbers = to_column(&filter.ids, |id| to_i64(id.get()));
        let params: [Param<'_>; 4] = [
            (&(!numbers.is_empty()).then_some(numbers), Type::INT8_ARRAY),
            (&filter.consumer.as_ref().map(ConsumerName::as_str), Type::TEXT),
            (&filter.key.as_ref().map(Key::as_str), Type::TEXT),
            (&filter.state.map(DeadLetterState::as_str), Type::TEXT),
        ];
        self.query(action, sql, &[&params, own].concat()).await
    }

    async fn change_state(&self, filter: &DeadLetterFilter, change: StateChange) -> Result<u64> {
        let from = change.from.map(DeadLetterState::as_str);
        let to = change.to.as_str();
        let own: [Param<'_>; 3] = [
            (&from.as_slice(), Type::TEXT_ARRAY),
            (&to, Type::TEXT),
            (&change.spares_malformed(), Type::BOOL),
        ];
        let rows = self
            .query_matching("change the dead letters' state", CHANGE_STATE, filter, &own)
            .await?;
        Ok(only_row(&rows)?.cell::<i64>(0)?.unsigned_abs())
    }
}

#[async_trait]
impl DeadLetters for PostgresStore {
    async fn park(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        letters: &[NewDeadLetter],
    ) -> Result<u64> {
        let entries = to_column(letters, |letter| &letter.entry);
        let events = to_column(letters, |letter| letter.entry.event());
        let params: [Param<'_>; 15] = [
            (&consumer.as_str(), Type::TEXT),
            (&to_column(&entries, |entry| entry.position().as_bytes()), Type::BYTEA_ARRAY),
            (&to_column(letters, |letter| letter.state.as_str()), Type::TEXT_ARRAY),
            (&to_column(letters, |letter| replace_nul(&letter.reason)), Type::TEXT_ARRAY),
            (&to_column(letters, |letter| clamp_attempts(letter.attempts)), Type::INT4_ARRAY),
            (
                &to_column(&entries, |entry| to_i64(entry.appended_at().as_millis())),
                Type::INT8_ARRAY,
            ),
            (&to_column(&entries, |one| one.malformed_reason().map(replace_nul)), Type::TEXT_ARRAY),
            (&to_column(&events, |&event| Some(*event?.id().as_uuid())), Type::UUID_ARRAY),
            (&to_column(&entries, |entry| entry.key().map(Key::as_str)), Type::TEXT_ARRAY),
            (&to_column(&events, |&event| Some(event?.topic().as_str())), Type::TEXT_ARRAY),
            (&to_column(&events, |&event| Some(event?.event_type().as_str())), Type::TEXT_ARRAY),
            (&to_column(&events, |&event| Some(event?.content_type().as_str())), Type::TEXT_ARRAY),
            (&to_column(&events, |&event| encode_headers(event?.headers())), Type::TEXT_ARRAY),
            (&to_column(&entries, |entry| entry.payload()), Type::BYTEA_ARRAY),
            (&to_column(letters, |letter| letter.log.encode()), Type::TEXT_ARRAY),
        ];
        let rows = self.query_under("park dead letters", lease, PARK, &params).await?;
        Ok(only_row(&rows)?.cell::<i64>(1)?.unsigned_abs())
    }

    async fn blocked_keys(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        keys: &[Key],
    ) -> Result<Vec<Key>> {
        let texts: Vec<&str> = keys.iter().map(Key::as_str).collect();
        let params: [Param<'_>; 3] = [
            (&consumer.as_str(), Type::TEXT),
            (&partition.as_str(), Type::TEXT),
            (&texts, Type::TEXT_ARRAY),
        ];
        let rows = self.query("look up the blocked keys", BLOCKED, &params).await?;
        let blocked: HashSet<&str> =
            rows.iter().map(|row| row.cell::<&str>(0)).collect::<Result<_>>()?;
        Ok(keys.iter().filter(|key| blocked.contains(key.as_str())).cloned().collect())
    }

    async fn count_blocking(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<u64> {
        let params: [Param<'_>; 2] =
            [(&consumer.as_str(), Type::TEXT), (&partition.as_str(), Type::TEXT)];
        let rows = self.query("count the blocking dead letters", BLOCKING, &params).await?;
        Ok(only_row(&rows)?.cell::<i64>(0)?.unsigned_abs())
    }

    async fn released(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        after: Option<DeadLetterId>,
        limit: BatchLimit,
    ) -> Result<Vec<DeadLetter>> {
        let params: [Param<'_>; 5] = [
            (&consumer.as_str(), Type::TEXT),
            (&partition.as_str(), Type::TEXT),
            (&to_i64(limit.records.max(1)), Type::INT8),
            (&to_i64(limit.bytes.max(1)), Type::INT8),
            (&after.map_or(0, |id| to_i64(id.get())), Type::INT8),
        ];
        let is_catching_up = if partition.as_str() == "wal" { IS_CATCHING_UP } else { "false" };
        let sql = RELEASED.replace("{is_catching_up}", is_catching_up);
        let read = self.query("read the dead letters that are ready to send", &sql, &params);
        let rows = AnswerSize::for_page(limit.bytes).apply_to(read).await?;
        let mut letters = read_dead_letters(&rows)?;
        letters.truncate(count_fitting(&letters, limit.bytes, |letter| letter.entry.cost_bytes()));
        Ok(letters)
    }

    async fn resolve(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        ids: &[DeadLetterId],
        counted_by: CountedBy,
    ) -> Result<()> {
        let is_counted = counted_by == CountedBy::Removal;
        let numbers: Vec<i64> = ids.iter().map(|id| to_i64(id.get())).collect();
        let params: [Param<'_>; 3] = [
            (&consumer.as_str(), Type::TEXT),
            (&numbers, Type::INT8_ARRAY),
            (&is_counted, Type::BOOL),
        ];
        self.query_under("remove the delivered dead letters", lease, RESOLVE, &params)
            .await
            .map(drop)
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
        let params: [Param<'_>; 5] = [
            (&to_i64(id.get()), Type::INT8),
            (&state.as_str(), Type::TEXT),
            (&replace_nul(reason), Type::TEXT),
            (&i64::from(attempts), Type::INT8),
            (&log.encode(), Type::TEXT),
        ];
        self.query_under("park the dead letter again", lease, REFUSE, &params).await.map(drop)
    }

    async fn attempt_log(&self, id: DeadLetterId) -> Result<AttemptLog> {
        let params: [Param<'_>; 1] = [(&to_i64(id.get()), Type::INT8)];
        let rows = self.query("read a dead letter's attempts", ATTEMPT_LOG, &params).await?;
        Ok(AttemptLog::decode(rows.first().map_or(Ok(None), |row| row.cell(0))?))
    }

    async fn list_heads(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterHead>> {
        let after = after.map_or(0, |id| to_i64(id.get()));
        let limit = to_i64(limit);
        let own: [Param<'_>; 2] = [(&after, Type::INT8), (&limit, Type::INT8)];
        let read = self.query_matching("read the dead letters", LIST_HEADS, filter, &own);
        let rows = AnswerSize::Unbounded.apply_to(read).await?;
        let mut decoder = RowDecoder::default();
        rows.iter().map(|row| decoder.read_head(&RowCells(row))).collect()
    }

    async fn list(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>> {
        let after = after.map_or(0, |id| to_i64(id.get()));
        let limit = to_i64(limit);
        let own: [Param<'_>; 2] = [(&after, Type::INT8), (&limit, Type::INT8)];
        let read = self.query_matching("read the dead letters", LIST, filter, &own);
        read_dead_letters(&AnswerSize::Unbounded.apply_to(read).await?)
    }

    async fn count(&self, filter: &DeadLetterFilter) -> Result<u64> {
        let rows = self.query_matching("count the dead letters", COUNT, filter, &[]).await?;
        Ok(only_row(&rows)?.cell::<i64>(0)?.unsigned_abs())
    }

    async fn requeue(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.change_state(filter, StateChange::REQUEUE).await
    }

    async fn skip(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.change_state(filter, StateChange::SKIP).await
    }

    async fn discard(&self, filter: &DeadLetterFilter) -> Result<u64> {
        let rows = self.query_matching("drop the dead letters", DISCARD, filter, &[]).await?;
        Ok(only_row(&rows)?.cell::<i64>(0)?.unsigned_abs())
    }

    async fn at(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<Option<DeadLetter>> {
        let params: [Param<'_>; 3] = [
            (&consumer.as_str(), Type::TEXT),
            (&partition.as_str(), Type::TEXT),
            (&position.as_bytes(), Type::BYTEA),
        ];
        let read = self.query("read a dead letter", AT, &params);
        Ok(read_dead_letters(&AnswerSize::Unbounded.apply_to(read).await?)?.pop())
    }
}
