//! Appends events inside the caller's own transaction, through `tokio-postgres`.
//!
//! Invariant: a call takes all its key locks before it draws its first sequence number. Input that
//! can be refused without the server is refused before any I/O.
//!
//! Two shortcuts do not pay. Inserting directly into a segment skips the parent table's lock, by
//! which `lock_all` keeps writers out. One `INSERT … SELECT` that also locks the key saves little
//! when it is prepared, and costs far more when it is not.

use std::collections::HashSet;

use postrider_core::store::{check_append_count, encode_headers, split_by_bytes};
use postrider_core::{Event, EventId, NewEvent, OnDuplicate, Result};
use postrider_postgres_session::{Param, ReadCell, Session, only_row};
use tokio_postgres::types::Type;
use uuid::Uuid;

use crate::error::{append_error, failed};
use crate::names::Names;

/// Returns `on_duplicate` as the text that the SQL functions expect.
pub(crate) fn to_sql(on_duplicate: OnDuplicate) -> &'static str {
    match on_duplicate {
        OnDuplicate::Fail => "fail",
        OnDuplicate::Ignore => "ignore",
    }
}

/// Appends one event. Locks its key until the transaction ends.
pub(crate) const APPEND_ONE: &str =
    "SELECT {schema}.{outbox_append_one}($1, $2, $3, $4, $5, $6, $7::pg_catalog.json, $8, $9)";

/// Appends several events in the given order. First locks their keys until the transaction ends, in
/// an order that is the same for all writers.
const APPEND_ALL: &str = "SELECT {schema}.{outbox_append_all}($1, $2, $3, $4, $5, $6, $7, $8, $9)";

/// Like [`APPEND_ALL`], with a due time for each event. An older schema lacks this function, so it
/// refuses such events instead of publishing them early.
const APPEND_ALL_AT: &str = "SELECT {schema}.{outbox_append_all_at}($1, $2, $3, $4, $5, $6, $7, $8,
    $9, $10::pg_catalog.timestamptz[])";

/// Cancels an event that waits for its `not_before` time, and locks its row until the transaction
/// ends. Waits if a relay is moving the event into the outbox.
pub(crate) const CANCEL: &str = "SELECT {schema}.{outbox_cancel}($1)";

pub(crate) const CANCEL_ACTION: &str = "cancel the event";

/// Locks all keys in advance, for an append that needs several statements.
pub(crate) const LOCK_KEYS: &str = "SELECT {schema}.{outbox_lock_keys}($1)";

/// The size limit of one statement (32 MiB). The server accepts 1 GiB, but keeps several copies of
/// a statement in memory.
const MAX_STATEMENT_BYTES: usize = 32 * 1024 * 1024;

/// The estimated size of an event without its payload, in bytes.
const EVENT_BYTES: usize = 256;

/// An event with its id. `given` is true if the caller chose the id.
pub(crate) struct IdentifiedEvent {
    pub(crate) event: Event,
    pub(crate) given: bool,
}

/// Gives a new id to each event that has none.
pub(crate) fn assign_ids(events: &[NewEvent]) -> Vec<IdentifiedEvent> {
    let identify = |event: &NewEvent| IdentifiedEvent {
        given: event.id().is_some(),
        event: event.clone().identified(|| EventId::from_uuid(Uuid::now_v7())),
    };
    events.iter().map(identify).collect()
}

/// Splits the events into parts that each fit one statement.
pub(crate) fn split_events(events: &[IdentifiedEvent]) -> Vec<&[IdentifiedEvent]> {
    split_by_bytes(events, MAX_STATEMENT_BYTES, |new| new.event.payload().len() + EVENT_BYTES)
}

/// Returns the distinct keys of the events that have no `not_before` time.
pub(crate) fn distinct_keys(events: &[IdentifiedEvent]) -> Vec<&str> {
    let immediate = events.iter().filter(|e| e.event.not_before().is_none());
    let keys: HashSet<&str> = immediate.map(|e| e.event.key().as_str()).collect();
    keys.into_iter().collect()
}

pub(crate) fn collect_ids(events: &[IdentifiedEvent]) -> Vec<EventId> {
    events.iter().map(|e| e.event.id()).collect()
}

/// The parameters of [`APPEND_ALL`]: one array for each column.
pub(crate) struct Columns<'a> {
    pub(crate) ids: Vec<Uuid>,
    pub(crate) given: Vec<bool>,
    pub(crate) keys: Vec<&'a str>,
    pub(crate) topics: Vec<&'a str>,
    pub(crate) types: Vec<&'a str>,
    pub(crate) content_types: Vec<&'a str>,
    pub(crate) headers: Vec<Option<String>>,
    pub(crate) payloads: Vec<&'a [u8]>,
    /// The due times for [`APPEND_ALL_AT`]. `None` if no event has a `not_before` time.
    pub(crate) times: Option<Vec<Option<String>>>,
}

impl<'a> Columns<'a> {
    pub(crate) fn from_events(events: &'a [IdentifiedEvent]) -> Self {
        let each = || events.iter().map(|e| &e.event);
        Self {
            ids: each().map(|event| *event.id().as_uuid()).collect(),
            given: events.iter().map(|e| e.given).collect(),
            keys: each().map(|event| event.key().as_str()).collect(),
            topics: each().map(|event| event.topic().as_str()).collect(),
            types: each().map(|event| event.event_type().as_str()).collect(),
            content_types: each().map(|event| event.content_type().as_str()).collect(),
            headers: each().map(|event| encode_headers(event.headers())).collect(),
            payloads: each().map(|event| event.payload().as_ref()).collect(),
            times: each().any(|event| event.not_before().is_some()).then(|| {
                each().map(|event| event.not_before().map(|time| time.to_string())).collect()
            }),
        }
    }

    pub(crate) fn format_sql(&self, names: &Names) -> String {
        names.fill(if self.times.is_some() { APPEND_ALL_AT } else { APPEND_ALL })
    }
}

/// Appends events in one round trip. It takes more if the events are too large for one statement,
/// or if the session must first prepare the statement.
pub(crate) async fn append_in(
    session: Session<'_>,
    names: &Names,
    events: &[NewEvent],
    on_duplicate: OnDuplicate,
) -> Result<Vec<EventId>> {
    check_append_count(events)?;
    let events = assign_ids(events);
    match &events[..] {
        [] => {}
        [IdentifiedEvent { event, given }] if event.not_before().is_none() => {
            let id = *event.id().as_uuid();
            let params: [Param<'_>; 9] = [
                (&id, Type::UUID),
                (given, Type::BOOL),
                (&event.key().as_str(), Type::TEXT),
                (&event.topic().as_str(), Type::TEXT),
                (&event.event_type().as_str(), Type::TEXT),
                (&event.content_type().as_str(), Type::TEXT),
                (&encode_headers(event.headers()), Type::TEXT),
                (&event.payload().as_ref(), Type::BYTEA),
                (&to_sql(on_duplicate), Type::TEXT),
            ];
            session.query(&names.fill(APPEND_ONE), &params).await.map_err(append_error)?;
        }
        _ => {
            let parts = split_events(&events);
            if parts.len() > 1 {
                let sql = names.fill(LOCK_KEYS);
                let keys = distinct_keys(&events);
                session.query(&sql, &[(&keys, Type::TEXT_ARRAY)]).await.map_err(append_error)?;
            }
            for part in parts {
                let columns = Columns::from_events(part);
                let params: [Param<'_>; 10] = [
                    (&columns.ids, Type::UUID_ARRAY),
                    (&columns.given, Type::BOOL_ARRAY),
                    (&columns.keys, Type::TEXT_ARRAY),
                    (&columns.topics, Type::TEXT_ARRAY),
                    (&columns.types, Type::TEXT_ARRAY),
                    (&columns.content_types, Type::TEXT_ARRAY),
                    (&columns.headers, Type::TEXT_ARRAY),
                    (&columns.payloads, Type::BYTEA_ARRAY),
                    (&to_sql(on_duplicate), Type::TEXT),
                    (&columns.times, Type::TEXT_ARRAY),
                ];
                let params = &params[..9 + usize::from(columns.times.is_some())];
                session.query(&columns.format_sql(names), params).await.map_err(append_error)?;
            }
        }
    }
    Ok(collect_ids(&events))
}

pub(crate) async fn cancel_in(session: Session<'_>, names: &Names, id: EventId) -> Result<bool> {
    let params: [Param<'_>; 1] = [(id.as_uuid(), Type::UUID)];
    let rows = session.query(&names.fill(CANCEL), &params).await.map_err(failed(CANCEL_ACTION))?;
    only_row(&rows)?.cell(0)
}
