//! Finds the replication slots that an earlier configuration has left behind.
//!
//! Invariant: a slot is only reported, never dropped, because a stopped reader may still need it.

use postrider_core::{Notice, Result};
use postrider_postgres_session::log::{SLOT_SUFFIX, format_drop_sql};
use postrider_postgres_session::{Param, ReadCell};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::{PostgresStore, codes};

/// Lists this database's slots that keep log and have no reader, except those in `$1`. Takes no
/// lock.
///
/// A slot with one of the outbox's default names, which `postgres-wal` builds in `slot_name.rs`, is
/// listed at once. Any other slot may belong to a source that is just restarting, so it is listed
/// only once it keeps more log than `max_wal_size`.
const UNUSED_SLOTS: &str = "SELECT s.slot_name::text,
        pg_size_pretty(pg_current_wal_lsn() - s.restart_lsn)
    FROM pg_replication_slots AS s, lower(regexp_replace('postrider_' || {outbox_text},
        '[^A-Za-z0-9]', '_', 'g') COLLATE \"C\") AS plain
    WHERE s.database = current_database() AND s.plugin = 'pgoutput' AND NOT s.active
        AND s.restart_lsn IS NOT NULL AND s.wal_status <> 'lost' AND s.slot_name::text <> ALL ($1)
        AND (s.wal_status <> 'reserved' OR s.slot_name::text IN (plain, CASE WHEN length(plain) > 50
            THEN left(plain, 41) || '_' || left(md5(plain), 8) ELSE plain END || {suffix}))
    ORDER BY 1 LIMIT 20";

/// Returns a notice for each slot that fills the server's disk, and is not among the source's `own`
/// slots. Returns nothing if the role may not list slots.
pub async fn list_unused_slots(store: &PostgresStore, own: &[String]) -> Result<Vec<Notice>> {
    let sql = UNUSED_SLOTS.replace("{suffix}", SLOT_SUFFIX);
    let params: [Param<'_>; 1] = [(&own, Type::TEXT_ARRAY)];
    let rows = store.query_often("look for unused slots", &sql, &params).await.unwrap_or_default();
    rows.iter().map(describe_slot).collect()
}

fn describe_slot(row: &Row) -> Result<Notice> {
    let slot: &str = row.cell(0)?;
    let kept: &str = row.cell(1)?;
    let problem = format!(
        "replication slot {slot} has no reader and this source does not use it, so the server's \
         log grows ({kept} so far)"
    );
    Ok(codes::SLOT_UNUSED.notice(problem).with_remedy(format!(
        "if another group, source or program needs the slot, start that reader, and only if none \
         does, run this as a superuser or a role with REPLICATION: {};",
        format_drop_sql(slot)
    )))
}
