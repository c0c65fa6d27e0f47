//! Reads the state of a replication slot, and drops it.

use postrider_core::{Error, Notice, Result};
use postrider_postgres_replication::Lsn;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connections::Connections;
use crate::quote::quote_literal;
use crate::statement::ReadCell;

/// SQL for the suffix of a slot's default name: `_db` and the database's OID. The OID survives a
/// rename and a failover, and a copy of the database gets another OID.
pub const SLOT_SUFFIX: &str =
    "(SELECT '_db' || d.oid FROM pg_database AS d WHERE d.datname = current_database())";

/// The state of a slot on the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotState {
    /// The slot does not exist.
    Missing,
    /// The slot is being created, and waits for older open transactions.
    Forming,
    /// The slot can be read.
    Ready {
        /// The slot's `confirmed_flush_lsn`, at which its stream starts.
        confirmed: Lsn,
        /// The id of the server process that is reading the slot, if any.
        reader: Option<i32>,
    },
    /// The server has invalidated the slot. The text gives the reason.
    Lost(String),
    /// The slot belongs to another program or database. The text gives the reason and the remedy.
    Foreign(Notice),
}

const SLOT_STATE: &str = "SELECT s.slot_type, coalesce(s.plugin, ''), coalesce(s.database, ''),
        current_database()::text, s.active_pid, coalesce(s.wal_status, ''),
        s.restart_lsn::text, s.confirmed_flush_lsn::text,
        coalesce(to_jsonb(s) ->> 'invalidation_reason', ''), s.temporary
    FROM pg_replication_slots AS s WHERE s.slot_name = $1";

fn parse_state(name: &str, row: &Row) -> Result<SlotState> {
    let kind: &str = row.cell(0)?;
    let plugin: &str = row.cell(1)?;
    let database: &str = row.cell(2)?;
    let own: &str = row.cell(3)?;
    let foreign = |why: String| {
        let problem = format!("replication slot {name} is not Postrider's: {why}");
        SlotState::Foreign(Notice::from(problem).with_remedy("set `slot` to another name"))
    };
    if kind != "logical" {
        return Ok(foreign(format!("it is {kind}")));
    }
    if plugin != "pgoutput" {
        return Ok(foreign(format!("its plugin is {plugin}")));
    }
    if database != own {
        return Ok(foreign(format!("it belongs to database {database}")));
    }
    if row.cell(9)? {
        return Ok(foreign("it is temporary".to_owned()));
    }
    let status: &str = row.cell(5)?;
    let reason: &str = row.cell(8)?;
    let lsn = |number| row.cell::<Option<&str>>(number)?.map(Lsn::parse).transpose();
    let restart = lsn(6)?;
    let confirmed = lsn(7)?;
    let lost = || match reason {
        "" => SlotState::Lost(format!("wal_status {status}")),
        _ => SlotState::Lost(reason.to_owned()),
    };
    Ok(match (restart, confirmed) {
        _ if status == "lost" || !reason.is_empty() => lost(),
        (Some(_), Some(confirmed)) => SlotState::Ready { confirmed, reader: row.cell(4)? },
        (None, Some(_)) => lost(),
        (_, None) => SlotState::Forming,
    })
}

/// Reads the state of the slot.
pub async fn read_slot_state(connections: &Connections, slot: &str) -> Result<SlotState> {
    let rows =
        connections.query_often("check the slot", SLOT_STATE, &[(&slot, Type::TEXT)]).await?;
    rows.first().map_or(Ok(SlotState::Missing), |row| parse_state(slot, row))
}

/// Checks that the slot has not passed `start`. Another process could move it before the stream
/// began, and the server would then silently start at the later LSN.
pub async fn check_slot_unmoved(connections: &Connections, slot: &str, start: Lsn) -> Result<()> {
    match read_slot_state(connections, slot).await? {
        SlotState::Ready { confirmed, .. } if confirmed <= start => Ok(()),
        _ => Err(Error::transient(format!("another process moved replication slot {slot}"))),
    }
}

/// Returns a statement that drops this database's slot. The server refuses it while the slot is
/// read, and it does nothing in another database.
pub fn format_drop_sql(slot: &str) -> String {
    format!(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = {} \
         AND database = current_database()",
        quote_literal(slot)
    )
}

/// Drops this database's slot, unless it is gone already.
pub async fn drop_slot(connections: &Connections, slot: &str) -> Result<()> {
    connections.query("drop the slot", &format_drop_sql(slot), &[]).await.map(drop)
}
