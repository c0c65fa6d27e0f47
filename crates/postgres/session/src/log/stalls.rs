//! Notices that the server holds back a slot's log, or that a slot does not follow its sinks.
//!
//! Invariant: a server process that works, or that waits for more log or for its reader, is never
//! reported. So idle servers, large transactions, and slow or paused sinks raise nothing.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use postrider_core::Notice;
use postrider_postgres_connect::codes;
use postrider_postgres_replication::Lsn;
use tokio_postgres::types::Type;

use crate::connections::Connections;
use crate::statement::{Param, ReadCell};

/// A relay checks every 10 s, so it reports what three checks in a row have found.
const STALLED_AFTER: Duration = Duration::from_secs(15);

/// Returns a row if something holds up slot `$1`, whose slowest sink is at `$2`. The columns are
/// the problem, its remedy, a value that changes with any progress, whether a standby has been away
/// for `$3` seconds, and whether the log still flows. Takes no locks.
const OBSTACLE: &str = "SELECT o.* FROM pg_replication_slots AS r, LATERAL (
        SELECT format('gets no log, because the server waits for the standby of slot %s', m[1]),
            'start or repair that standby, or remove its slot from synchronized_standby_slots',
            concat(p.restart_lsn), is_away, false, 1 AS priority, p.restart_lsn AS reached
        FROM regexp_matches(lower(current_setting('synchronized_standby_slots', true)),
            '[[:alnum:]_]+', 'g') AS m
        LEFT JOIN pg_replication_slots AS p ON p.slot_name::text = m[1],
        LATERAL (SELECT p.active IS NOT TRUE AND coalesce(extract(epoch FROM now()
            - (to_jsonb(p) ->> 'inactive_since')::timestamptz) > $3, true) AS is_away) AS away
        WHERE to_jsonb(r) ->> 'failover' = 'true' AND (is_away OR r.active_pid IN
            (SELECT pid FROM pg_stat_activity WHERE wait_event = 'WaitForStandbyConfirmation'))
        UNION ALL SELECT format('gets no log, because server process %s waits for %s (%s)', a.pid,
                a.wait_event_type, a.wait_event),
            format('end what blocks it, such as the sessions in pg_blocking_pids(%s)', a.pid),
            '', false, false, 2, NULL
        FROM pg_stat_activity AS a WHERE a.pid = r.active_pid
            AND a.wait_event_type NOT IN ('IO', 'LWLock') AND a.wait_event !~ '^(WalSender|Client)'
        UNION ALL SELECT 'does not advance although its sinks do',
            'end the oldest transaction in pg_stat_activity, or else restart the relay',
            r.confirmed_flush_lsn::text, false, true, 3, NULL
        WHERE $2::pg_lsn - r.confirmed_flush_lsn > pg_size_bytes(current_setting('max_wal_size'))
    ) AS o WHERE r.slot_name = $1 AND r.database = current_database()
        AND r.confirmed_flush_lsn IS NOT NULL
    ORDER BY o.priority, o.is_away DESC, o.reached NULLS FIRST, 1 LIMIT 1";

/// Remembers what holds up each slot, since when, and where its slowest sink was then.
#[derive(Default)]
pub struct StallWatch(Mutex<HashMap<String, (String, Instant, Lsn)>>);

impl StallWatch {
    /// Returns the slot's lasting problem. `sink` is the checkpoint of its slowest sink. Returns
    /// `None` after an error, because the role may lack the right to see server processes.
    pub async fn check(&self, connections: &Connections, slot: &str, sink: Lsn) -> Option<Notice> {
        let place = sink.to_string();
        let seconds = STALLED_AFTER.as_secs_f64();
        let params: [Param<'_>; 3] =
            [(&slot, Type::TEXT), (&place, Type::TEXT), (&seconds, Type::FLOAT8)];
        let rows =
            connections.query_often("check the slot's progress", OBSTACLE, &params).await.ok()?;
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let before = seen.remove(slot);
        let row = rows.first()?;
        let problem: &str = row.cell(0).ok()?;
        let remedy: &str = row.cell(1).ok()?;
        let state = [problem, row.cell::<&str>(2).ok()?].concat();
        let same = before.filter(|(known, ..)| *known == state);
        let (state, since, sink_then) = same.unwrap_or((state, Instant::now(), sink));
        seen.insert(slot.to_owned(), (state, since, sink_then));
        let is_standby_away: bool = row.cell(3).ok()?;
        let is_flowing: bool = row.cell(4).ok()?;
        let is_lasting = since.elapsed() >= STALLED_AFTER && (!is_flowing || sink > sink_then);
        (is_standby_away || is_lasting).then(|| {
            codes::SLOT_STALLED
                .notice(format!("replication slot {slot} {problem}"))
                .with_remedy(remedy)
        })
    }
}
