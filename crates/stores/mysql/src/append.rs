//! Appends and cancels events in the application's transaction, by the installed procedures.
//!
//! A large batch takes several calls, which a savepoint undoes if one fails. Under REPEATABLE READ,
//! MySQL then keeps a gap lock that blocks other appends until the transaction ends.
//!
//! Invariant: a call that fails appends nothing, even if it needed several statements.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postrider_core::store::{check_append_count, encode_headers, split_by_bytes};
use postrider_core::{ConsumerName, Event, EventId, NewEvent, OnDuplicate, Result, key_hash};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::driver::{Argument, Call, OutboxTransaction};
use crate::store::MySqlStore;

const ACTION: &str = "append the events";
/// The most bytes of events in one statement, well below any default of `max_allowed_packet`.
const STATEMENT_BYTES: usize = 1 << 20;
/// The number of rows in `postrider_key_locks`. A key's hash selects one row, called its slot.
const SLOTS: u32 = 65_536;
/// The size of the range of slots that one call of `postrider_lock_keys` covers. In the largest
/// batch, about 800 keys fall into such a range.
const SLOTS_PER_CALL: u32 = 512;

/// Appends events in the caller's transaction. It holds no connection.
///
/// New code uses `postrider_app::Outbox` instead.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Outbox;

impl MySqlStore {
    /// Returns the handle for appending events.
    pub fn outbox(&self) -> Outbox {
        Outbox
    }
}

impl Outbox {
    /// Returns the outbox of whichever database a transaction uses, without opening a store.
    pub fn new() -> Self {
        Self
    }

    /// Appends events in the given order and returns their ids. Their keys stay locked until `tx`
    /// ends.
    ///
    /// # Errors
    /// `Permanent` for an id that was appended before, too many events, or no open transaction.
    /// `Transient` after a lock's timeout or a deadlock: retry the whole transaction.
    ///
    /// # Cancellation
    /// A dropped call may leave some of the events in the transaction: roll it back.
    pub async fn append(
        &self,
        tx: &mut impl OutboxTransaction,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        append(tx, events, OnDuplicate::Fail).await
    }

    /// Appends like [`append`](Self::append), with a choice for ids that were appended before.
    pub async fn append_with(
        &self,
        tx: &mut impl OutboxTransaction,
        events: &[NewEvent],
        on_duplicate: OnDuplicate,
    ) -> Result<Vec<EventId>> {
        append(tx, events, on_duplicate).await
    }

    /// Removes an event that waits for its `not_before` time, and frees its id. If this returns
    /// true and `tx` commits, the event is never published.
    ///
    /// # Errors
    /// `Transient` after a lock's timeout or a deadlock.
    pub async fn cancel(&self, tx: &mut impl OutboxTransaction, id: EventId) -> Result<bool> {
        tx.call("cancel the event", "CALL postrider_cancel(?)", vec![Argument::from_text(id)]).await
    }

    /// Records in `tx` that `consumer` handles the event, and returns whether it is the first time.
    /// It waits for another open handler of the same event.
    ///
    /// # Errors
    /// `Transient` after a lock's timeout or a deadlock.
    pub async fn first_time(
        &self,
        tx: &mut impl OutboxTransaction,
        consumer: &ConsumerName,
        id: EventId,
    ) -> Result<bool> {
        let arguments = vec![Argument::from_text(consumer), Argument::from_text(id)];
        tx.call("mark the event as handled", "CALL postrider_first_time(?, ?)", arguments).await
    }
}

async fn append(
    tx: &mut dyn Call,
    events: &[NewEvent],
    on_duplicate: OnDuplicate,
) -> Result<Vec<EventId>> {
    check_append_count(events)?;
    let identify = |new: &NewEvent| new.clone().identified(|| EventId::from_uuid(Uuid::now_v7()));
    let events: Vec<Event> = events.iter().map(identify).collect();
    let parts = split_by_bytes(&events, STATEMENT_BYTES, Event::cost_bytes);
    let is_split = parts.len() > 1;
    if is_split {
        for keys in format_keys(&events) {
            tx.call(ACTION, "CALL postrider_lock_keys(?)", vec![keys]).await?;
        }
        tx.call(ACTION, "SAVEPOINT postrider_parts", Vec::new()).await?;
    }
    for part in parts {
        let (sql, arguments) = build_call(part, on_duplicate);
        let result = tx.call(ACTION, sql, arguments).await;
        if result.is_err() && is_split {
            // The rollback to the savepoint fails only if the whole transaction is already gone.
            let _ = tx.call(ACTION, "ROLLBACK TO SAVEPOINT postrider_parts", Vec::new()).await;
        }
        result?;
    }
    Ok(events.iter().map(Event::id).collect())
}

/// Returns one argument for each call of `postrider_lock_keys`. To avoid deadlocks, the procedure
/// locks keys in the order of a hash that begins with the slot. Each call therefore gets one range
/// of slots, in ascending order.
fn format_keys(events: &[Event]) -> Vec<Argument> {
    let keys = events.iter().filter(|event| event.not_before().is_none()).map(Event::key);
    let mut ranges = BTreeMap::<u32, BTreeSet<&str>>::new();
    for key in keys {
        ranges.entry(key_hash(key) % SLOTS / SLOTS_PER_CALL).or_default().insert(key.as_str());
    }
    let encode = |keys: BTreeSet<&str>| keys.iter().map(|key| json!({ "key": key })).collect();
    ranges.into_values().map(encode).map(|keys: Value| Argument::from_text(keys)).collect()
}

fn format_due_time(event: &Event) -> Option<String> {
    // This uses a civil date and time, because jiff's `Timestamp` ends a day before the end of the
    // year 9999.
    let since = std::time::Duration::from_millis(event.not_before()?.as_millis());
    Some(format!("{}Z", jiff::civil::date(1970, 1, 1).at(0, 0, 0, 0).saturating_add(since)))
}

/// Returns the statement that appends the events, and its arguments. A single event's payload is
/// sent as bytes, so that a large payload does not grow by base64.
fn build_call(events: &[Event], on_duplicate: OnDuplicate) -> (&'static str, Vec<Argument>) {
    let on_duplicate = Argument::from_text(match on_duplicate {
        OnDuplicate::Fail => "fail",
        OnDuplicate::Ignore => "ignore",
    });
    if let [event] = events {
        let arguments = vec![
            Argument::from_text(event.key().as_str()),
            Argument::from_text(event.topic().as_str()),
            Argument::from_text(event.event_type().as_str()),
            Argument::Bytes(event.payload().to_vec()),
            Argument::from_text(event.content_type().as_str()),
            Argument::Text(encode_headers(event.headers())),
            Argument::from_text(event.id()),
            on_duplicate,
            Argument::Text(format_due_time(event)),
        ];
        return ("CALL postrider_append(?, ?, ?, ?, ?, ?, ?, ?, ?)", arguments);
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
    let events = Argument::from_text(events.iter().map(encode).collect::<Value>());
    ("CALL postrider_append_many(?, ?)", vec![events, on_duplicate])
}
