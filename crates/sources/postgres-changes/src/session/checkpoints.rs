//! Loads and stores a consumer's position and its state for each table.
//!
//! Invariant: one statement checks the lease, and writes both a position and the state up to that
//! position.

use std::collections::BTreeMap;

use postrider_core::store::to_i64;
use postrider_core::{
    ConsumerName, ConsumerProgress, Error, HeldLease, Position, Result, Tally, lock,
};
use postrider_postgres_session::log::WalPosition;
use postrider_postgres_session::{Param, ReadCell, only_row};
use postrider_store_postgres::tables::{Database, fence, parse_progress, progress_columns};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::catalog::parse_row;
use crate::session::state::TableState;
use crate::shared::{Progress, StateUpdate};

/// SQL that makes the statement's commit wait for the disk, whatever the database's default is.
macro_rules! durably {
    () => {
        "CASE WHEN current_setting('synchronous_commit') = 'off'
            THEN set_config('synchronous_commit', 'local', true) END"
    };
}
pub(crate) use durably;

/// Reads a consumer's state in one statement, so that all parts are consistent. The first row has
/// the slot, the position, and whether [`ALLOW_SNAPSHOT`] ran since that position was written.
const LOAD: &str = "SELECT s.state ->> 'slot', 0::oid, c.position,
        coalesce(s.state ->> 'snapshot_after' = extract(epoch FROM c.updated_at)::text, false)
    FROM (SELECT) AS one
    LEFT JOIN {schema}.change_state AS s
        ON s.outbox = {outbox_text} AND s.consumer = $1 AND s.relation = 0
    LEFT JOIN {schema}.checkpoint AS c
        ON c.outbox = {outbox_text} AND c.consumer = $1 AND c.partition = 'wal'
    UNION ALL
    SELECT s.state::text, s.relation, NULL, NULL FROM {schema}.change_state AS s
    WHERE s.outbox = {outbox_text} AND s.consumer = $1 AND s.relation <> 0
    ORDER BY 2";

/// Allows a snapshot to replace the changes after the checkpoint `$2`. The permission lasts until
/// the next checkpoint. It locks only the row that names the slot.
const ALLOW_SNAPSHOT: &str = concat!(
    "UPDATE {schema}.change_state AS s SET state = (s.state::jsonb
        || jsonb_build_object('snapshot_after', extract(epoch FROM c.updated_at)::text))::json
    FROM {schema}.checkpoint AS c
    WHERE s.outbox = {outbox_text} AND s.consumer = $1 AND s.relation = 0
        AND c.outbox = s.outbox AND c.consumer = $1 AND c.partition = 'wal' AND c.position = $2
    RETURNING ",
    durably!()
);

/// Moves the checkpoint. It locks the lease's row against a take-over, then the checkpoint's row.
/// It refuses a position of another cluster or timeline, or beyond the end of the log. It also
/// refuses if the stored position is below `$11`, which was durable before. Each of these means
/// that another copy of the database answers.
///
/// `$1` to `$4` are the lease, and the others are listed in [`advance`]. A position's first eight
/// bytes identify its cluster, and those from the twelfth on give its order in the log.
const ADVANCE: &str = concat!(
    "WITH ",
    fence!(),
    ", place AS MATERIALIZED (
        SELECT s.system_identifier = $8 AND $10::text::pg_lsn <= pg_current_wal_insert_lsn()
            AND ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer = $9
            AND ($11::bytea IS NULL OR EXISTS (SELECT FROM {schema}.checkpoint AS c
                WHERE c.outbox = {outbox_text} AND c.consumer = $5 AND c.partition = $2
                    AND substring(c.position FROM 12) >= substring($11 FROM 12))) AS known
        FROM pg_control_system() AS s),
    moved AS (
        INSERT INTO {schema}.checkpoint AS c
            (outbox, consumer, partition, position, published, lease_group, filtered)
        SELECT {outbox_text}, $5, $2, $6, $7, $1, $15
        FROM fence CROSS JOIN place WHERE place.known
        ON CONFLICT (outbox, consumer, partition) DO UPDATE SET position = excluded.position,
            published = c.published + CASE WHEN c.position = excluded.position
                THEN 0 ELSE excluded.published END,
            filtered = c.filtered + CASE WHEN c.position = excluded.position
                THEN 0 ELSE excluded.filtered END,
            lease_group = excluded.lease_group, updated_at = clock_timestamp()
        WHERE c.position IS NULL
            OR substring(c.position FOR 8) <> substring(excluded.position FOR 8)
            OR substring(c.position FROM 12) <= substring(excluded.position FROM 12)
        RETURNING 1),
    given AS (SELECT g.* FROM moved, unnest($12::oid[], $13::text[]) AS g (relation, state)),
    written AS (
        INSERT INTO {schema}.change_state (outbox, consumer, relation, state)
        SELECT {outbox_text}, $5, relation, state::json FROM given WHERE state IS NOT NULL
        ON CONFLICT (outbox, consumer, relation) DO UPDATE SET state = excluded.state),
    forgotten AS (
        DELETE FROM {schema}.change_state AS s USING given
        WHERE s.outbox = {outbox_text} AND s.consumer = $5 AND s.relation = given.relation
            AND given.state IS NULL),
    taken AS (DELETE FROM {schema}.snapshot_request AS r USING moved WHERE r.id = ANY ($14))
    SELECT (SELECT count(*) FROM fence), (SELECT known FROM place), (SELECT count(*) FROM moved), ",
    durably!()
);

const PROGRESS: &str = concat!(
    "SELECT ",
    progress_columns!(),
    " FROM {schema}.checkpoint AS c
    WHERE c.outbox = {outbox_text} AND c.partition = 'wal' AND c.position IS NOT NULL
    ORDER BY c.consumer"
);

/// Everything that the database stores for a consumer.
pub(crate) struct StoredState {
    pub(crate) position: Option<WalPosition>,
    /// The name of the consumer's replication slot.
    pub(crate) slot: Option<String>,
    /// Whether `init` has allowed a snapshot to replace the changes after the checkpoint.
    pub(crate) is_snapshot_allowed: bool,
    pub(crate) tables: BTreeMap<u32, TableState>,
}

pub(crate) async fn load(store: &Database, consumer: &ConsumerName) -> Result<StoredState> {
    let rows =
        store.query("read the checkpoint", LOAD, &[(&consumer.as_str(), Type::TEXT)]).await?;
    let first = only_row(&rows)?;
    let position = first.cell::<Option<&[u8]>>(2)?.map(Position::from_bytes).transpose()?;
    let tables = rows.iter().skip(1).map(|row| Ok((row.cell(1)?, parse_row(row)?)));
    Ok(StoredState {
        position: position.as_ref().map(WalPosition::decode).transpose()?,
        slot: first.cell(0)?,
        is_snapshot_allowed: first.cell(3)?,
        tables: tables.collect::<Result<_>>()?,
    })
}

/// Allows one snapshot of all tables, unless the checkpoint is no longer at `position`.
pub(crate) async fn allow_snapshot(
    store: &Database,
    consumer: &ConsumerName,
    position: WalPosition,
) -> Result<()> {
    let position = position.encode()?;
    let params: [Param<'_>; 2] =
        [(&consumer.as_str(), Type::TEXT), (&position.as_bytes(), Type::BYTEA)];
    store.query("allow a snapshot", ALLOW_SNAPSHOT, &params).await.map(drop)
}

/// Moves the checkpoint, and writes the state updates that were queued before its position.
///
/// # Cancellation
/// A dropped call may or may not have taken effect. It can be repeated.
pub(crate) async fn advance(
    store: &Database,
    (lease, consumer): (&HeldLease, &ConsumerName),
    progress: &Progress,
    position: &Position,
    tally: Tally,
) -> Result<()> {
    let to = WalPosition::decode(position)?;
    let is_due = |(after, _): &(WalPosition, StateUpdate)| after.key() < to.key();
    let mut requests = Vec::new();
    let (ids, states): (Vec<u32>, Vec<Option<String>>) = {
        let updates = lock(&progress.updates);
        let mut tables = BTreeMap::new();
        for (_, update) in updates.iter().take_while(|update| is_due(update)) {
            match update {
                StateUpdate::Table(id, state) => drop(tables.insert(*id, state)),
                StateUpdate::RequestTaken(id) => requests.push(*id),
            }
        }
        let format = |state| serde_json::to_string(state).expect("the state has text keys");
        tables.into_iter().map(|(id, state)| (id, state.as_ref().map(format))).unzip()
    };
    let from = progress.durable.borrow().filter(|from| from.system == to.system);
    let from = from.map(|from| from.encode()).transpose()?;
    let from = from.as_ref().map(Position::as_bytes);
    let own: [Param<'_>; 11] = [
        (&consumer.as_str(), Type::TEXT),         // $5
        (&position.as_bytes(), Type::BYTEA),      // $6
        (&to_i64(tally.published), Type::INT8),   // $7
        (&to.system.cast_signed(), Type::INT8),   // $8
        (&to.timeline.cast_signed(), Type::INT4), // $9
        (&to.lsn.to_string(), Type::TEXT),        // $10
        (&from, Type::BYTEA),                     // $11
        (&ids, Type::OID_ARRAY),                  // $12
        (&states, Type::TEXT_ARRAY),              // $13
        (&requests, Type::UUID_ARRAY),            // $14
        (&to_i64(tally.filtered), Type::INT8),    // $15
    ];
    let rows = store.query_under("move the checkpoint", lease, ADVANCE, &own).await?;
    if !only_row(&rows)?.cell::<bool>(1)? {
        return Err(Error::fenced(format!(
            "position {position} is unknown to this database, which is another copy after a \
             restore or failover; reading restarts at the stored checkpoint"
        )));
    }
    if only_row(&rows)?.cell::<i64>(2)? == 0 {
        return Err(Error::fenced(format!(
            "the checkpoint of {consumer} is already beyond {position}; reading restarts at the \
             checkpoint"
        )));
    }
    lock(&progress.updates).retain(|update| !is_due(update));
    progress.durable.send_replace(Some(to));
    Ok(())
}

/// Returns each consumer's checkpoint. It reports no backlog, because changes in the log can't be
/// counted.
pub(crate) async fn list_progress(store: &Database) -> Result<Vec<ConsumerProgress>> {
    let read = |row: &Row| parse_progress(row, 0);
    store.query("read the consumers' progress", PROGRESS, &[]).await?.iter().map(read).collect()
}
