//! Writes seals, which prove that a mirror's copy and the source's database share one history.
//!
//! Invariant: a database gets a seal only if it has the checkpoint that is being copied.

use std::sync::Arc;

use postrider_core::{ConsumerName, Error, HeldLease, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::{Param, ReadCell, only_row};
use postrider_store_postgres::tables::fence;
use tokio_postgres::types::Type;
use uuid::Uuid;

use super::entry::{MirrorEntry, Seal};
use super::facts::Owner;
use super::{Mirror, find_state};
use crate::shared::{SharedTracker, Wal};

/// The most seals that the database keeps for earlier writes to a mirror, whose outcome may be
/// unknown.
const MAX_SEALS: usize = 8;

/// Stores the seals `$6` of consumer `$5`, if the lease is held and the stored checkpoint is at or
/// after `$7`. The lease alone is not enough: an older copy of the database may have the same lease
/// without that checkpoint. All mirrors share the row, so the statement keeps the seals that begin
/// with another mirror's prefix (`$8`), under the row's lock.
const SEAL: &str = concat!(
    "WITH ",
    fence!(),
    ", stands AS MATERIALIZED (
        SELECT FROM {schema}.checkpoint AS c
        WHERE c.outbox = {outbox_text} AND c.consumer = $5 AND c.partition = 'wal'
            AND substring(c.position FOR 11) = substring($7::bytea FOR 11)
            AND substring(c.position FROM 12) >= substring($7::bytea FROM 12)),
    sealed AS (
        INSERT INTO {schema}.wal_seal AS w (outbox, consumer, seals)
        SELECT {outbox_text}, $5, $6::text[]::uuid[] FROM fence CROSS JOIN stands
        ON CONFLICT (outbox, consumer) DO UPDATE SET seals = excluded.seals
            || ARRAY(SELECT s FROM unnest(w.seals) AS s
                WHERE left(s::text, 8) = ANY ($8) AND s <> ALL (excluded.seals)))
    SELECT (SELECT count(*) FROM fence), current_database()::text,
        (SELECT f.identity::text FROM {schema}.feed AS f WHERE f.outbox = {outbox_text}),
        (extract(epoch FROM clock_timestamp()) * 1000)::bigint,
        (SELECT count(*) FROM stands), pg_current_wal_insert_lsn()::text"
);

impl Mirror {
    /// Writes the seal of the checkpoint in `entry` to the source's database. It keeps the earlier
    /// seals that the mirror may still hold, because the write to the mirror can fail.
    pub(super) async fn write_seal(
        &self,
        wal: &Wal,
        consumer: &ConsumerName,
        tracker: &Arc<SharedTracker>,
        lease: &HeldLease,
        entry: &MirrorEntry,
    ) -> Result<(Seal, Owner)> {
        let seal = entry.seal;
        let mut seals = vec![seal.to_string()];
        if let Some(state) = find_state(&mut self.consumers(), consumer, tracker) {
            seals.extend(state.seals.iter().map(Uuid::to_string));
            if state.seals.len() == MAX_SEALS {
                // The first seal stays, because it belongs to the last checkpoint that is known to
                // be in the mirror.
                state.seals.remove(1);
            }
            state.seals.push(seal);
        }
        let position = entry.position()?.encode()?;
        let params: [Param<'_>; 4] = [
            (&consumer.as_str(), Type::TEXT),
            (&seals, Type::TEXT_ARRAY),
            (&position.as_bytes(), Type::BYTEA),
            (&self.other_tags, Type::TEXT_ARRAY),
        ];
        let rows = wal.store.query_under("write a mirror's seal", lease, SEAL, &params).await?;
        let row = only_row(&rows)?;
        if row.cell::<i64>(4)? == 0 {
            return Err(Error::fenced(
                "can't write the mirror: the checkpoint is no longer in the database",
            ));
        }
        let identity: Option<String> = row.cell(2)?;
        let seal = Seal {
            identity: identity.ok_or_else(|| Error::permanent("the outbox no longer exists"))?,
            written_ms: row.cell::<i64>(3)?.unsigned_abs(),
            insert_lsn: Lsn::parse(row.cell(5)?)?,
        };
        Ok((seal, Owner::new(wal, row.cell(1)?)))
    }
}
