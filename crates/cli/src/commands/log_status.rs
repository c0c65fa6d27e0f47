//! Formats the state of PostgreSQL's replication slots and checkpoint mirrors for `status`.
//!
//! Invariant: an unknown figure is never shown as a number.

use std::io;

use postrider_adapter::text::{escape, format_duration, format_size};
use postrider_adapter::{LogConsumer, LogMirror, LogStatus, MirrorConsumer};
use serde_json::{Value as Json, json};

use crate::output::{Cell, Output, TextStyle};

/// Returns the status as JSON.
pub(super) fn to_json(log: &LogStatus, mirrors: &[LogMirror]) -> Json {
    let consumers = log.consumers.iter().map(consumer_to_json);
    json!({
        "slot": log.slot,
        "state": log.state,
        "detail": log.detail,
        "reader": log.reader,
        "walStatus": log.wal_status,
        "head": log.head,
        "retainedBytes": log.retained_bytes,
        "safeBytes": log.safe_bytes,
        "lagBytes": log.lag_bytes,
        "lostInSeconds": log.lost_in.map(|left| left.as_secs()),
        "consumers": consumers.collect::<Vec<_>>(),
        "mirrors": mirrors.iter().map(mirror_to_json).collect::<Vec<_>>(),
    })
}

fn consumer_to_json(one: &LogConsumer) -> Json {
    let mut document = json!({
        "consumer": one.name,
        "place": one.place,
        "lagBytes": one.lag_bytes,
        "next": name_next_source(one.catches_up),
    });
    if let Some(slot) = &one.slot {
        let snapshots = slot.snapshots.iter().map(|one| {
            json!({
                "table": one.table,
                "rows": one.rows,
                "estimatedRows": one.estimated_rows,
                "error": one.error,
            })
        });
        document["slot"] = json!(slot.name);
        document["state"] = json!(slot.state);
        document["retainedBytes"] = json!(slot.retained_bytes);
        document["safeBytes"] = json!(slot.safe_bytes);
        document["snapshots"] = snapshots.collect();
    }
    document
}

fn mirror_to_json(mirror: &LogMirror) -> Json {
    let consumers = mirror.consumers.iter().map(|one| {
        json!({
            "consumer": one.name,
            "place": one.place,
            "ageSeconds": one.age.as_secs(),
        })
    });
    json!({
        "name": mirror.name,
        "place": mirror.place,
        "trouble": mirror.problem,
        "consumers": consumers.collect::<Vec<_>>(),
    })
}

/// Returns where a consumer reads next: the outbox table during a catch-up, else the WAL stream.
fn name_next_source(catches_up: bool) -> &'static str {
    if catches_up { "table" } else { "stream" }
}

/// Prints the status as text.
///
/// # Errors
/// When the output can't be written.
pub(super) fn print(log: &LogStatus, mirrors: &[LogMirror], output: Output) -> io::Result<()> {
    output.print_line("")?;
    let style = choose_style(log.state);
    let mut text = format!("slot {}: {}", escape(&log.slot), output.paint(style, log.state));
    if let Some(pid) = log.reader {
        text += &format!(", read by server process {pid}");
    }
    if let Some(bytes) = log.retained_bytes {
        text += &format!("; the server retains {} of WAL for it", format_size(bytes));
    }
    if let Some(bytes) = log.lag_bytes {
        text += &format!(", {} not yet acknowledged", format_size(bytes));
    }
    if let Some(bytes) = log.safe_bytes {
        text += &format!("; the slot will be lost after another {} of WAL", format_size(bytes));
        if let Some(left) = log.lost_in {
            text += &format!(", in {} at the current rate", format_duration(left));
        }
    }
    output.print_line(text)?;
    for mirror in mirrors {
        output.print_line(describe_mirror(mirror))?;
    }
    let rows = log.consumers.iter().map(|one| {
        vec![
            Cell::plain(&one.name),
            Cell::plain(&one.place),
            Cell::plain(format_bytes(one.lag_bytes)),
            Cell::plain(name_next_source(one.catches_up)),
        ]
    });
    output.print_section(&["SINK", "POSITION", "BEHIND", "NEXT FROM"], &Vec::from_iter(rows))
}

/// Returns the WAL lag and the number of unfinished snapshots, for a source with a slot per sink.
pub(super) fn summarise(log: &LogStatus) -> String {
    let snapshots: usize = log.consumers.iter().map(|one| one.snapshots().len()).sum();
    format!("WAL lag {}, snapshots {snapshots}", format_bytes(log.lag_bytes))
}

/// Prints each sink's own slot and its unfinished snapshots.
///
/// # Errors
/// When the output can't be written.
pub(super) fn print_sinks(log: &LogStatus, output: Output) -> io::Result<()> {
    let mut slots = Vec::new();
    let mut snapshots = Vec::new();
    for one in &log.consumers {
        let Some(slot) = &one.slot else { continue };
        let state = Cell::styled(slot.state, choose_style(slot.state));
        let mut row = vec![Cell::plain(&one.name), Cell::plain(&slot.name), state];
        row.push(Cell::plain(&one.place));
        let sizes = [one.lag_bytes, slot.retained_bytes, slot.safe_bytes];
        row.extend(sizes.map(format_bytes).map(Cell::plain));
        slots.push(row);
        snapshots.extend(slot.snapshots.iter().map(|snapshot| {
            let names = [&one.name, &snapshot.table].map(Cell::plain);
            [names, [snapshot.rows, snapshot.estimated_rows].map(Cell::number)].concat()
        }));
    }
    let of_slots = ["SINK", "SLOT", "STATE", "POSITION", "BEHIND", "LOG KEPT", "LOST AFTER"];
    output.print_section(&of_slots, &slots)?;
    output.print_section(&["SINK", "SNAPSHOT OF", "ROWS SENT", "OF ABOUT"], &snapshots)
}

fn choose_style(state: &str) -> TextStyle {
    if matches!(state, "active" | "idle") { TextStyle::Good } else { TextStyle::Warn }
}

fn format_bytes(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "-".to_owned(), format_size)
}

fn describe_mirror(mirror: &LogMirror) -> String {
    let consumer = |one: &MirrorConsumer| {
        format!("{} at {}, written {} ago", one.name, one.place, format_duration(one.age))
    };
    let list = match (&mirror.problem, mirror.consumers.as_slice()) {
        (Some(_), _) => "can't be read".to_owned(),
        (None, []) => "nothing yet".to_owned(),
        (None, all) => all.iter().map(consumer).collect::<Vec<_>>().join("; "),
    };
    escape(&format!("mirror {} ({}): {list}", mirror.name, mirror.place)).into_owned()
}
