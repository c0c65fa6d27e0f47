//! Keeps the list of keys that a consumer may hold, for tables with `find_deletes`.
//!
//! Invariant: a key is added to the list before its row is handed out, and is removed only after
//! its delete is checkpointed. A key that stays too long causes a needless delete, never a wrong
//! one.
//!
//! # How deleted rows are found
//!
//! With the setting `find_deletes`, the stream writes each event's key and position to the table
//! `change_key` before it passes the event on to the sink. A snapshot sends every existing row, and
//! so records a new position for its key. So after the snapshot, a key whose position is older than
//! the snapshot belongs to a deleted row.
//!
//! The stream sends a delete for such a key, and forgets the key only after the checkpoint has
//! passed that delete. A crash can therefore repeat a delete, but cannot lose one.

use std::collections::{HashMap, VecDeque};

use postrider_core::{ConsumerName, Position, Result};
use postrider_postgres_session::log::WalPosition;
use postrider_postgres_session::{Param, ReadCell, only_row};
use postrider_store_postgres::tables::Database;
use tokio_postgres::types::Type;

use crate::session::checkpoints::durably;

/// The most keys that one statement removes or compares.
pub(crate) const KEYS_AT_ONCE: usize = 8_192;

/// SQL for whether the last event of key `k`, a row of `change_key`, lies before a position. A key
/// from another cluster counts as older.
macro_rules! is_before {
    ($position:literal) => {
        concat!(
            "(k.position < ",
            $position,
            " OR substr(k.position, 1, 8) <> substr(",
            $position,
            ", 1, 8))"
        )
    };
}

const ADD: &str = concat!(
    "WITH added AS (
        INSERT INTO {schema}.change_key AS k (outbox, consumer, relation, hash, key, position)
        SELECT {outbox_text}, $1, g.relation, sha256(convert_to(g.key, 'UTF8')), g.key, g.position
        FROM unnest($2::oid[], $3::text[], $4::bytea[]) AS g (relation, key, position)
        ON CONFLICT (outbox, consumer, relation, hash) DO UPDATE SET position = excluded.position
        WHERE ",
    is_before!("excluded.position"),
    ") SELECT ",
    durably!()
);

/// Removes deleted keys from the list. A key that was inserted again after its delete stays. The
/// lateral join forces one index lookup for each key, whatever the statistics say.
const REMOVE: &str = concat!(
    "DELETE FROM {schema}.change_key WHERE ctid = ANY (ARRAY(
        SELECT f.ctid
        FROM unnest($2::oid[], $3::text[], $4::bytea[]) AS g (relation, key, position),
        LATERAL (SELECT k.ctid FROM {schema}.change_key AS k
            WHERE k.outbox = {outbox_text} AND k.consumer = $1 AND k.relation = g.relation
                AND k.hash = sha256(convert_to(g.key, 'UTF8')) AND ",
    is_before!("g.position"),
    " LIMIT 1) AS f))"
);

/// Deletes up to `$3` keys of table `$2`, or of any table if `$2` is NULL.
const CLEAR: &str = "WITH gone AS (DELETE FROM {schema}.change_key WHERE ctid = ANY (ARRAY(
        SELECT k.ctid FROM {schema}.change_key AS k
        WHERE k.outbox = {outbox_text} AND k.consumer = $1 AND ($2::oid IS NULL OR k.relation = $2)
            AND ($4::bytea IS NULL OR k.position < $4) LIMIT $3)) RETURNING 1)
    SELECT count(*) FROM gone";

/// Moves up to `$4` keys from table `$2` to table `$3`. Their new position belongs to no cluster,
/// so they count as older than any snapshot.
const MOVE: &str = "WITH gone AS (DELETE FROM {schema}.change_key WHERE ctid = ANY (ARRAY(
        SELECT k.ctid FROM {schema}.change_key AS k
        WHERE k.outbox = {outbox_text} AND k.consumer = $1 AND k.relation = $2 LIMIT $4))
        RETURNING hash, key),
    moved AS (INSERT INTO {schema}.change_key (outbox, consumer, relation, hash, key, position)
        SELECT {outbox_text}, $1, $3, hash, key, int8send(0) FROM gone ON CONFLICT DO NOTHING)
    SELECT count(*) FROM gone";

/// Examines the next `$4` keys after the hash `$3`. Returns the last hash, and the keys older than
/// position `$5`. Keys older than `$6` date from before the table's key columns changed, and are
/// deleted instead of returned.
const COMPARE: &str = concat!(
    "WITH page AS MATERIALIZED (SELECT k.ctid, k.hash, k.key, ",
    is_before!("$5"),
    " AS is_old, coalesce(k.position < $6, false) AS is_former
        FROM {schema}.change_key AS k
        WHERE k.outbox = {outbox_text} AND k.consumer = $1 AND k.relation = $2 AND k.hash > $3
        ORDER BY k.hash LIMIT $4),
    gone AS (DELETE FROM {schema}.change_key
        WHERE ctid = ANY (ARRAY(SELECT ctid FROM page WHERE is_old AND is_former)))
    SELECT (SELECT hash FROM page ORDER BY hash DESC LIMIT 1),
        ARRAY(SELECT key FROM page WHERE is_old AND NOT is_former)"
);

type KeyEntry = (u32, String, WalPosition);

/// The unwritten changes to the list of row keys that one consumer holds, which the setting
/// `find_deletes` keeps in `change_key`.
#[derive(Default)]
pub(crate) struct KeyList {
    added: HashMap<(u32, String), WalPosition>,
    removed: VecDeque<KeyEntry>,
}

impl KeyList {
    pub(crate) fn add(&mut self, table: u32, key: &[u8], position: WalPosition) {
        self.added.insert((table, String::from_utf8_lossy(key).into_owned()), position);
    }

    pub(crate) fn remove(&mut self, table: u32, key: &[u8], position: WalPosition) {
        self.removed.push_back((table, String::from_utf8_lossy(key).into_owned(), position));
    }

    /// Writes the added keys, and the removals up to the checkpoint `durable`.
    pub(crate) async fn write(
        &mut self,
        store: &Database,
        consumer: &ConsumerName,
        durable: Option<WalPosition>,
    ) -> Result<()> {
        let added =
            self.added.drain().map(|((table, key), position)| (table, key, position)).collect();
        write_keys(store, consumer, ADD, added).await?;
        let is_due = |at: &WalPosition| {
            durable.is_some_and(|durable| durable.system == at.system && at.key() <= durable.key())
        };
        let due = self.removed.partition_point(|(.., at)| is_due(at)).min(KEYS_AT_ONCE);
        write_keys(store, consumer, REMOVE, self.removed.drain(..due).collect()).await
    }
}

async fn write_keys(
    store: &Database,
    consumer: &ConsumerName,
    sql: &str,
    keys: Vec<KeyEntry>,
) -> Result<()> {
    if keys.is_empty() {
        return Ok(());
    }
    let positions = keys.iter().map(|(.., at)| at.encode()).collect::<Result<Vec<_>>>()?;
    let positions: Vec<&[u8]> = positions.iter().map(Position::as_bytes).collect();
    let (tables, keys): (Vec<u32>, Vec<&str>) = keys.iter().map(|one| (one.0, &*one.1)).unzip();
    let params: [Param<'_>; 4] = [
        (&consumer.as_str(), Type::TEXT),
        (&tables, Type::OID_ARRAY),
        (&keys, Type::TEXT_ARRAY),
        (&positions, Type::BYTEA_ARRAY),
    ];
    store.query("write the list of keys", sql, &params).await.map(drop)
}

/// Removes the keys of one table, or of all tables, from the list that `find_deletes` keeps. With
/// `before`, it removes only keys whose last event lies before that position.
pub(crate) async fn clear(
    store: &Database,
    consumer: &ConsumerName,
    table: Option<u32>,
    before: Option<&Position>,
) -> Result<()> {
    let limit = 16 * KEYS_AT_ONCE as i64;
    let before = before.map(Position::as_bytes);
    let params: [Param<'_>; 4] = [
        (&consumer.as_str(), Type::TEXT),
        (&table, Type::OID),
        (&limit, Type::INT8),
        (&before, Type::BYTEA),
    ];
    loop {
        let rows = store.query("clear the list of keys", CLEAR, &params).await?;
        if only_row(&rows)?.cell::<i64>(0)? < limit {
            return Ok(());
        }
    }
}

/// Moves the keys that `find_deletes` has stored for a table to the new `oid` that a restore has
/// given it. A call can be repeated.
pub(crate) async fn move_to_table(
    store: &Database,
    consumer: &ConsumerName,
    from: u32,
    to: u32,
) -> Result<()> {
    let limit = 4 * KEYS_AT_ONCE as i64;
    let params: [Param<'_>; 4] = [
        (&consumer.as_str(), Type::TEXT),
        (&from, Type::OID),
        (&to, Type::OID),
        (&limit, Type::INT8),
    ];
    loop {
        let rows = store.query("move the list of keys", MOVE, &params).await?;
        if only_row(&rows)?.cell::<i64>(0)? < limit {
            return Ok(());
        }
    }
}

/// Returns the next keys that have had no event since the position `since`, and the hash at which
/// to continue.
pub(crate) async fn find_untouched(
    store: &Database,
    (consumer, table): (&ConsumerName, u32),
    after: &[u8],
    since: Option<&Position>,
    key_since: Option<&Position>,
) -> Result<(Vec<String>, Option<Vec<u8>>)> {
    let since = since.map(Position::as_bytes);
    let key_since = key_since.map(Position::as_bytes);
    let params: [Param<'_>; 6] = [
        (&consumer.as_str(), Type::TEXT),
        (&table, Type::OID),
        (&after, Type::BYTEA),
        (&(KEYS_AT_ONCE as i64), Type::INT8),
        (&since, Type::BYTEA),
        (&key_since, Type::BYTEA),
    ];
    let rows = store.query("compare the list of keys", COMPARE, &params).await?;
    Ok((only_row(&rows)?.cell(1)?, only_row(&rows)?.cell(0)?))
}
