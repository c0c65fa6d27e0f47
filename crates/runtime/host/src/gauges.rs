//! The metrics that come from the database: lag, dead letters, slots and mirrors.
//!
//! # Metrics
//!
//! - `postrider_rows_unaccounted`: PostgreSQL only: about how many rows cannot be read until you
//!   act, after a restarted sequence, a swapped table or new row security; `status` has the remedy
//! - `postrider_pending_events{sink, partition}`: records beyond the checkpoint; on PostgreSQL,
//!   exact up to 100,000
//! - `postrider_lag_seconds{sink, partition}`: age of the oldest pending event; the partition's
//!   holder reports at least its time without progress
//! - `postrider_paused{sink, partition}`: 1 while the sink is paused there; a paused key does not
//!   count
//! - `postrider_dead_letters{sink, partition}`: dead letters that are kept
//! - `postrider_dropped_events{sink, partition}`: dead letters that a person deleted
//! - `postrider_confirmed_events{sink, partition}`: events confirmed since the consumer began
//! - `postrider_later_events`: events that wait for their time; above 10,000 it may be an estimate
//! - `postrider_later_overdue_seconds`: how long ago the earliest of them was due; 0 if none is
//! - `postrider_retention_behind`: 1 while this relay prunes, and is over an hour behind
//! - `postrider_table_entries_differ`: `postgres-changes` only: 1 if the relay's `[[source.table]]`
//!   entries are not those of the last `init` or `reload`
//! - `postrider_wal_slot_state`: 0 active, 1 idle, 2 missing, 3 forming, 4 lost, 5 foreign
//! - `postrider_wal_retained_bytes`: log that the server keeps for the slot
//! - `postrider_wal_safe_bytes`: log that can be written before the slot is lost; NaN without a
//!   limit
//! - `postrider_wal_lost_in_seconds`: time until the slot is lost, at the current rate
//! - `postrider_wal_lag_bytes{sink}`: log beyond the checkpoint
//! - `postrider_wal_mirror_behind_seconds{sink, mirror}`: how long a mirror's copy of the
//!   checkpoint has been out of date
//! - `postrider_wal_catch_ups_total`: times that the relay began to read the table instead of the
//!   log
//! - `postrider_wal_reconnects_total`: connections to the log that were lost or failed
//! - `postrider_wal_unknown_messages_total`: messages in the log that this version does not know
//! - `postrider_snapshot_tables{sink}`: `postgres-changes` only: snapshots that are running or
//!   waiting
//! - `postrider_snapshot_sent_rows{sink}`: rows that unfinished snapshots have delivered
//! - `postrider_snapshot_estimated_rows{sink}`: estimated total of rows in unfinished snapshots
//! - `postrider_tables_blocked`: `postgres-changes` only: tables and partitions whose updates fail
//!   because they are published
//! - `postrider_tables_not_captured{reason}`: `postgres-changes` only: tables that an entry matches
//!   and that are not captured; `unpublished` or `unsupported`

use std::collections::HashMap;
use std::time::Duration;

use postrider_adapter::{Log, LogConsumer, LogStatus, RowCounter, rank_state};
use postrider_core::{Clock, ConsumerProgress};
use postrider_relay::SystemClock;
use tokio_util::sync::CancellationToken;

use crate::error::log_notice;
use crate::progress::describe_idle_filters;
use crate::running::{Label, RunningRelay};

/// How often the database is asked for lag; counting a long backlog is not free.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

/// Updates the metrics that come from the database, until `stop`. While nothing is pending, it
/// waits at least twice `idle_poll`, which is long on a database that charges for each request.
pub(crate) async fn watch_progress(
    relay: RunningRelay,
    idle_poll: Duration,
    stop: CancellationToken,
) {
    let mut interval = tokio::time::interval(PROGRESS_EVERY);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut had_answer = true;
    let mut had_log_status = true;
    let mut shown = Gauges::new();
    let mut log_shown = Gauges::new();
    let mut unaccounted = 0;
    let mut idle_filters = 0;
    while stop.run_until_cancelled(interval.tick()).await.is_some() {
        if let Some(log) = &relay.opened.log {
            record_mirror(&relay, &**log);
        }
        // Only the first failure is logged, because the relay reports outages itself.
        let progress = relay.read_progress().await;
        match &progress {
            Ok(rows) => record_progress(&relay, rows, &mut shown).await,
            Err(error) if had_answer => tracing::warn!(
                event = "lag_unknown",
                error = error.chain(),
                code = error.code_id(),
                "cannot read the lag from the database; retrying"
            ),
            Err(_) => {}
        }
        had_answer = progress.is_ok();
        relay.read_parked().await;
        idle_filters = log_idle_filters(&relay, idle_filters);
        if had_answer && let Some(log) = &relay.opened.log {
            let status = log.read_status().await;
            let had_status = std::mem::replace(&mut had_log_status, status.is_ok());
            match status {
                Ok(status) => record_log(&relay, status, &mut log_shown),
                Err(error) if had_status => tracing::warn!(
                    event = "wal_status_unknown",
                    error = error.chain(),
                    code = error.code_id(),
                    "cannot read the state of the replication slot; retrying"
                ),
                Err(_) => {}
            }
        }
        if let Some(rows) = &relay.opened.rows {
            unaccounted = record_unaccounted(&relay, &**rows, unaccounted).await;
        }
        let known = relay.progress.borrow().clone();
        if !known.rows.is_empty() && known.list_sink_rows().all(|row| row.pending == 0) {
            stop.run_until_cancelled(tokio::time::sleep(2 * idle_poll)).await;
        }
    }
}

/// Logs the filters that have let no event through, if there are more of them than `before`.
/// Returns their number.
fn log_idle_filters(relay: &RunningRelay, before: usize) -> usize {
    let progress = relay.progress.borrow();
    let notices = describe_idle_filters(&progress.rows, &progress.filtered);
    if notices.len() > before {
        notices.iter().for_each(log_notice);
    }
    notices.len()
}

/// Updates the consumers' gauges.
async fn record_progress(relay: &RunningRelay, progress: &[ConsumerProgress], shown: &mut Gauges) {
    let now = SystemClock.now();
    let mut gauges = Gauges::new();
    let controls = relay.status.watch_controls().borrow().clone();
    for one in progress {
        let labels = vec![
            ("sink", one.consumer.as_str().to_owned()),
            ("partition", one.partition.as_str().to_owned()),
        ];
        let age = one.oldest_pending_at.map_or(Duration::ZERO, |oldest| now.since(oldest));
        // An adopted table may have no timestamps. Its pending events are at least as old as the
        // time without progress.
        let stall = relay.status.record_progress(one);
        let lag = if one.pending > 0 { age.max(stall) } else { age }.as_secs_f64();
        let is_paused =
            controls.iter().any(|a| a.control.is_pause_of(&one.consumer, &one.partition));
        let mut values = vec![
            ("postrider_paused", f64::from(is_paused)),
            ("postrider_dead_letters", to_f64(one.parked)),
            ("postrider_dropped_events", to_f64(one.dropped)),
            ("postrider_confirmed_events", to_f64(one.checkpoint.published)),
        ];
        // A source that captures table changes can't count its pending events, and a zero would say
        // that none is pending.
        if relay.opened.tables.is_none() {
            values.push(("postrider_pending_events", to_f64(one.pending)));
            values.push(("postrider_lag_seconds", lag));
        }
        gauges.extend(values.into_iter().map(|(name, value)| ((name, labels.clone()), value)));
    }
    let (waiting, overdue) = match relay.progress.borrow().later {
        Some(later) => (to_f64(later.waiting), later.overdue.as_secs_f64()),
        None if relay.opened.source.later_events().is_some() => (f64::NAN, f64::NAN),
        None => (0.0, 0.0),
    };
    set_gauge(relay, "postrider_later_events", &[], waiting);
    set_gauge(relay, "postrider_later_overdue_seconds", &[], overdue);
    set_gauge(relay, "postrider_retention_behind", &[], relay.status.is_pruning_behind().into());
    replace_gauges(relay, shown, gauges);
    if let Some(tables) = &relay.opened.tables
        && let Ok(is_stored) = tables.has_stored_entries().await
    {
        set_gauge(relay, "postrider_table_entries_differ", &[], f64::from(!is_stored));
    }
}

/// Updates the log's gauges.
fn record_log(relay: &RunningRelay, status: LogStatus, shown: &mut Gauges) {
    set_gauge(relay, "postrider_wal_slot_state", &[], to_f64(rank_state(status.state) as u64));
    // An unknown amount is NaN, such as the safe size of a slot that has no limit.
    let bytes = |bytes: Option<u64>| bytes.map_or(f64::NAN, to_f64);
    set_gauge(relay, "postrider_wal_retained_bytes", &[], bytes(status.retained_bytes));
    set_gauge(relay, "postrider_wal_safe_bytes", &[], bytes(status.safe_bytes));
    let lost_in = status.lost_in.map_or(f64::NAN, |left| left.as_secs_f64());
    set_gauge(relay, "postrider_wal_lost_in_seconds", &[], lost_in);
    let lags = status.consumers.iter().map(|one| {
        (("postrider_wal_lag_bytes", vec![("sink", one.name.clone())]), bytes(one.lag_bytes))
    });
    let snapshots = status.consumers.iter().flat_map(measure_snapshots);
    replace_gauges(relay, shown, lags.chain(snapshots).collect());
    for (name, count) in [
        ("postrider_wal_catch_ups_total", status.catch_ups),
        ("postrider_wal_reconnects_total", Some(status.reconnects)),
        ("postrider_wal_unknown_messages_total", status.unknown_messages),
    ] {
        count.inspect(|count| metrics::counter!(name, &relay.labels).absolute(*count));
    }
    let problems = status.tables.iter().flat_map(|tables| tables.problems.clone());
    relay.status.record_source_problems(problems.collect());
    if let (Some(tables), Some(_)) = (&status.tables, &relay.opened.tables) {
        set_gauge(relay, "postrider_tables_blocked", &[], to_f64(tables.blocked as u64));
        let left_out = [("unpublished", tables.unpublished), ("unsupported", tables.unsupported)];
        for (reason, count) in left_out {
            let labels = [("reason", reason.to_owned())];
            set_gauge(relay, "postrider_tables_not_captured", &labels, to_f64(count as u64));
        }
    }
    relay.log.send_replace(Some(status));
}

/// Returns the gauges of a sink's unfinished snapshots, if its source takes snapshots.
fn measure_snapshots(sink: &LogConsumer) -> Gauges {
    let Some(slot) = &sink.slot else { return Gauges::new() };
    let all = || slot.snapshots.iter();
    let values = [
        ("postrider_snapshot_tables", all().count() as u64),
        ("postrider_snapshot_sent_rows", all().map(|one| one.rows).sum()),
        ("postrider_snapshot_estimated_rows", all().map(|one| one.estimated_rows).sum()),
    ];
    values.map(|(name, value)| ((name, vec![("sink", sink.name.clone())]), to_f64(value))).into()
}

/// Updates the gauge of outbox rows that the relay cannot read, as after a restarted sequence, and
/// returns their count. Returns `before` if the database does not answer, which the relay logs
/// itself.
async fn record_unaccounted(relay: &RunningRelay, counter: &dyn RowCounter, before: u64) -> u64 {
    let Ok(rows) = counter.count_unaccounted().await else { return before };
    if before == 0 && rows > 0 {
        tracing::warn!(
            event = "outbox_rows_unreadable",
            rows,
            "the relay cannot read some rows of the outbox; undo a reset of its sequence, a swap \
             of its table or new row security, as postrider status describes"
        );
    }
    set_gauge(relay, "postrider_rows_unaccounted", &[], to_f64(rows));
    rows
}

/// Updates the mirrors' gauges. This needs no database.
fn record_mirror(relay: &RunningRelay, log: &dyn Log) {
    for mirror in log.list_mirror_states() {
        for (sink, behind) in mirror.behind {
            let labels = [("sink", sink), ("mirror", mirror.name.clone())];
            set_gauge(relay, "postrider_wal_mirror_behind_seconds", &labels, behind.as_secs_f64());
        }
    }
}

/// The values of gauges, by name and labels.
type Gauges = HashMap<(&'static str, Vec<Label>), f64>;

/// Sets the gauges in `new`, and sets the other gauges in `shown` to zero. The recorder cannot
/// forget a gauge, so the last lag of a removed consumer would raise an alert for ever.
fn replace_gauges(relay: &RunningRelay, shown: &mut Gauges, new: Gauges) {
    let gone = shown.keys().filter(|key| !new.contains_key(*key)).map(|key| (key, &0.0));
    for ((name, labels), value) in gone.chain(&new) {
        set_gauge(relay, name, labels, *value);
    }
    *shown = new;
}

fn set_gauge(relay: &RunningRelay, name: &'static str, labels: &[Label], value: f64) {
    metrics::gauge!(name, &[labels, &relay.labels].concat()).set(value);
}

/// Converts a count for a metric. Counts beyond 2^53 lose their last digits.
#[expect(clippy::cast_precision_loss, reason = "a metric is a float")]
pub fn to_f64(count: u64) -> f64 {
    count as f64
}
