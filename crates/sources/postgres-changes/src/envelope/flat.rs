//! Builds events that are the row itself, as after Debezium's `ExtractNewRecordState`.
//!
//! Invariant: an unchanged large value is never null. No JSON member occurs twice.

use std::io::Write;

use super::{EventStamp, RowChange};
use crate::table::{Op, Table};

/// Appends the new row, or the known columns of a deleted row, with the JSON members that the flat
/// envelope adds, such as `__op`.
pub(super) fn write_flat(
    table: &Table,
    op: Op,
    change: RowChange<'_>,
    stamp: EventStamp<'_>,
    out: &mut Vec<u8>,
) -> std::io::Result<()> {
    let row = change.after.or(change.before).and_then(|row| row.strip_suffix(b"}"));
    let row = row.unwrap_or(b"{");
    out.extend_from_slice(row);
    out.extend((row.len() > 1).then_some(b','));
    write!(
        out,
        r#""__deleted":"{}","__op":"{}","__table":{},"__lsn":{},"__source_ts_ms":{}"#,
        matches!(op, Op::Delete | Op::Truncate),
        op.to_letter(),
        table.layout.table,
        stamp.position.lsn.0,
        stamp.origin.at_us / 1_000
    )?;
    if !change.unchanged.is_empty() {
        out.extend_from_slice(b",\"__unchanged\":[");
        out.extend_from_slice(change.unchanged);
        out.push(b']');
    }
    write!(out, "}}")
}

/// Appends a flat row with its schema. It has no `__unchanged`, which Debezium's rows lack too.
pub(super) fn write_flat_with_schema(
    table: &Table,
    op: Op,
    change: RowChange<'_>,
    stamp: EventStamp<'_>,
    out: &mut Vec<u8>,
) -> std::io::Result<()> {
    let partial = table.layout.format_partial_head(change.unchanged);
    out.extend_from_slice(partial.as_ref().unwrap_or(&table.layout.heads.value).as_bytes());
    write_flat(table, op, RowChange { unchanged: &[], ..change }, stamp, out)?;
    write!(out, "}}")
}
