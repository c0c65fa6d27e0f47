//! Turns a local time of an adopted table into an instant, with the server's own time zone data.
//!
//! Invariant: from 1970 to 2100 the instant is that of `AT TIME ZONE`, also for a time that a
//! change of the clocks skips or repeats. Later times keep the last offset.

use postrider_core::Result;
use postrider_postgres_session::{Connections, ReadCell};
use tokio_postgres::types::Type;

/// Lists the first UTC offset of zone `$1` and each change, as the local time and the offset in
/// seconds. It finds the days on which the offset changes, and then the minute. It takes no locks.
const CHANGES: &str = "WITH day AS (
        SELECT d, d - timezone('UTC', timezone($1, d)) AS shift
        FROM generate_series(timestamp '1969-12-30', '2100-01-01', '1 day') AS d
    ), pair AS (SELECT d, shift, lag(shift) OVER (ORDER BY d) AS before FROM day)
    SELECT extract(epoch FROM (SELECT min(m)
            FROM generate_series(d - interval '1 day', d, '1 minute') AS m
            WHERE m - timezone('UTC', timezone($1, m)) = shift))::bigint,
        extract(epoch FROM shift)::bigint
    FROM pair WHERE shift IS DISTINCT FROM before ORDER BY d";

/// A time zone's UTC offsets, in ascending order of time. Each pair is the local time from which an
/// offset holds, in seconds since 1970, and that offset in seconds. Empty for UTC.
#[derive(Debug, Clone, Default)]
pub(crate) struct ZoneOffsets(Vec<(i64, i64)>);

impl ZoneOffsets {
    /// Asks the server for the offsets of a zone.
    pub(crate) async fn load(connections: &Connections, zone: &str) -> Result<Self> {
        let rows = connections.query("read a time zone", CHANGES, &[(&zone, Type::TEXT)]).await?;
        let changes = rows.iter().map(|row| Ok((row.cell(0)?, row.cell(1)?)));
        changes.collect::<Result<_>>().map(Self)
    }

    /// Returns the instant of a local time; `None` beyond the year 9999.
    pub(crate) fn to_instant(&self, local: jiff::civil::DateTime) -> Option<jiff::Timestamp> {
        let as_utc = jiff::tz::Offset::UTC.to_timestamp(local).ok()?;
        let after = self.0.partition_point(|(from, _)| *from <= as_utc.as_second());
        let offset = self.0.get(after.saturating_sub(1)).map_or(0, |(_, offset)| *offset);
        as_utc.checked_sub(jiff::SignedDuration::from_secs(offset)).ok()
    }
}
