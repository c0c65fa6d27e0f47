//! Writes seals, which prove that a mirror's copy and the source's database share one history.
//!
//! What lives here: writing it, and what the database then tells. What does not: what a seal proves
//! at the next start (`adopt.rs`).
//! Invariant: a database that has not the checkpoint which is copied gets no seal, so that a seal
//! never vouches for a copy of another history.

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

/// So many seals in a row may be of copies of which it is not known whether they were written.
const MAX_SEALS: usize = 8;

/// Also checks the lease, and that the checkpoint which is copied stands here or further on: an
/// older copy of the files may have the same lease, and has not that checkpoint. Tells whose
/// checkpoint it is, and up to where the log then is. All mirrors share the row: under its lock,
/// the seals with the others' tags (`$8`) are kept.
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
    /// Writes the seal of `kept` to the source's database, beside those that the mirror may have.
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
                // Never the first.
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
