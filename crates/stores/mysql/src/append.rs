//! Appends events in a transaction of the store, such as that of a batch of documents, by the
//! installed procedures.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postrider_core::store::{check_append_count, encode_headers, split_by_bytes};
use postrider_core::{Event, EventId, NewEvent, Result, key_hash};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::connections::Session;
use crate::row::values;

/// The most bytes of events in one statement, well below any default of `max_allowed_packet`.
const STATEMENT_BYTES: usize = 1 << 20;
/// The number of rows in `postrider_key_locks`. A key's hash selects one row, called its slot.
const SLOTS: u32 = 65_536;
/// The size of the range of slots that one call of `postrider_lock_keys` covers. In the largest
/// batch, about 800 keys fall into such a range.
const SLOTS_PER_CALL: u32 = 512;

/// Appends the events in order. A large batch takes several calls, so after an error the caller
/// must roll the transaction back.
pub(crate) async fn append(session: &mut Session<'_>, events: &[NewEvent]) -> Result<()> {
    check_append_count(events)?;
    let identify = |new: &NewEvent| new.clone().identified(|| EventId::from_uuid(Uuid::now_v7()));
    let events: Vec<Event> = events.iter().map(identify).collect();
    let parts = split_by_bytes(&events, STATEMENT_BYTES, Event::cost_bytes);
    if parts.len() > 1 {
        for keys in format_keys(&events) {
            session.query("CALL postrider_lock_keys(?)", values![keys]).await?;
        }
    }
    for part in parts {
        let (sql, arguments) = build_call(part);
        session.query(sql, arguments).await?;
    }
    Ok(())
}

/// Returns one argument for each call of `postrider_lock_keys`. To avoid deadlocks, the procedure
/// locks keys in the order of a hash that begins with the slot. Each call therefore gets one range
/// of slots, in ascending order.
fn format_keys(events: &[Event]) -> Vec<String> {
    let keys = events.iter().filter(|event| event.not_before().is_none()).map(Event::key);
    let mut ranges = BTreeMap::<u32, BTreeSet<&str>>::new();
    for key in keys {
        ranges.entry(key_hash(key) % SLOTS / SLOTS_PER_CALL).or_default().insert(key.as_str());
    }
    let encode = |keys: BTreeSet<&str>| keys.iter().map(|key| json!({ "key": key })).collect();
    ranges.into_values().map(encode).map(|keys: Value| keys.to_string()).collect()
}

fn format_due_time(event: &Event) -> Option<String> {
    // This uses a civil date and time, because jiff's `Timestamp` ends a day before the end of the
    // year 9999.
    let since = std::time::Duration::from_millis(event.not_before()?.as_millis());
    Some(format!("{}Z", jiff::civil::date(1970, 1, 1).at(0, 0, 0, 0).saturating_add(since)))
}

/// Returns the statement that appends the events, and its arguments. A single event's payload is
/// sent as bytes, so that a large payload does not grow by base64.
fn build_call(events: &[Event]) -> (&'static str, Vec<mysql_async::Value>) {
    if let [event] = events {
        let arguments = values![
            event.key().as_str(),
            event.topic().as_str(),
            event.event_type().as_str(),
            &event.payload()[..],
            event.content_type().as_str(),
            encode_headers(event.headers()),
            event.id().to_string(),
            format_due_time(event)
        ];
        return ("CALL postrider_append(?, ?, ?, ?, ?, ?, ?, 'fail', ?)", arguments);
    }
    let encode = |event: &Event| {
        json!({
            "id": event.id(),
            "key": event.key(),
            "topic": event.topic(),
            "type": event.event_type(),
            "content_type": event.content_type(),
            "headers": encode_headers(event.headers()),
            "base64": STANDARD.encode(event.payload()),
            "not_before": format_due_time(event),
        })
    };
    let events = events.iter().map(encode).collect::<Value>().to_string();
    ("CALL postrider_append_many(?, 'fail')", values![events])
}
