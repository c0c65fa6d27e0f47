//! Reads the source database's identity and history, to compare them with a mirror's copy.
//!
//! Invariant: all values come from one statement, and so from one server.

use postrider_core::{Error, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::{Param, ReadCell};
use tokio_postgres::types::Type;
use uuid::Uuid;

use crate::shared::Wal;

/// Reads a [`SourceInfo`], with the seals of consumer `$1`.
const FACTS: &str = "SELECT f.identity::text, current_database()::text, s.system_identifier,
        ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer,
        ARRAY(SELECT unnest(w.seals)::text FROM {schema}.wal_seal AS w
            WHERE w.outbox = {outbox_text} AND w.consumer = $1),
        (SELECT t.system FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1),
        coalesce((SELECT t.floor FROM {schema}.{outbox_tick} AS t
            WHERE t.system = s.system_identifier ORDER BY t.own DESC LIMIT 1), 0),
        (extract(epoch FROM clock_timestamp()) * 1000)::bigint, pg_current_wal_insert_lsn()::text
    FROM {schema}.feed AS f, pg_control_system() AS s WHERE f.outbox = {outbox_text}";

/// The database, schema and outbox that a mirror belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(super) database: String,
    pub(super) schema: String,
    pub(super) outbox: String,
}

impl Owner {
    pub(super) fn new(wal: &Wal, database: &str) -> Self {
        let names = wal.store.names();
        Self {
            database: database.to_owned(),
            schema: names.schema().to_owned(),
            outbox: names.outbox().to_owned(),
        }
    }
}

/// The identity, timeline and seals of the source's database.
pub(super) struct SourceInfo {
    pub(super) owner: Owner,
    pub(super) identity: String,
    pub(super) system: u64,
    pub(super) timeline: u32,
    pub(super) seals: Vec<String>,
    /// The system identifier in the newest tick. Just after a dump is restored, it is the old
    /// cluster's.
    pub(super) tick_system: Option<u64>,
    pub(super) restored_seq: i64,
    /// The database's current time, in milliseconds since 1970.
    pub(super) now_ms: u64,
    /// The current end of the database's log.
    pub(super) insert_lsn: Lsn,
}

impl SourceInfo {
    pub(super) async fn read(wal: &Wal, consumer: &str) -> Result<Self> {
        let params: [Param<'_>; 1] = [(&consumer, Type::TEXT)];
        let rows = wal.store.query("check the outbox", FACTS, &params).await?;
        let row = rows.first().ok_or_else(|| Error::permanent("the outbox no longer exists"))?;
        Ok(Self {
            identity: row.cell(0)?,
            owner: Owner::new(wal, row.cell(1)?),
            system: row.cell::<i64>(2)?.cast_unsigned(),
            timeline: row.cell::<i32>(3)?.cast_unsigned(),
            seals: row.cell(4)?,
            tick_system: row.cell::<Option<i64>>(5)?.map(i64::cast_unsigned),
            restored_seq: row.cell(6)?,
            now_ms: row.cell::<i64>(7)?.unsigned_abs(),
            insert_lsn: Lsn::parse(row.cell(8)?)?,
        })
    }

    pub(super) fn has(&self, seal: Uuid) -> bool {
        self.seals.contains(&seal.to_string())
    }
}
