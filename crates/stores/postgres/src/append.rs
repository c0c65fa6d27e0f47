//! Appending events inside the caller's own transaction.
//!
//! What lives here: the statements, and sending them by `tokio-postgres`. What does not: `sqlx`
//! (`append_sqlx.rs`), the order of locks, transaction id and seq (`routines/append.sql`).
//! Invariant: a call takes all its key locks before it draws the first seq; what needs no server to
//! be refused is refused before any I/O.

use std::collections::HashSet;

use postrider_core::store::{check_append_count, encode_headers, split_by_bytes};
use postrider_core::{Event, EventId, NewEvent, OnDuplicate, Result};
use postrider_postgres_session::{Param, ReadCell, Session, only_row};
use tokio_postgres::types::Type;
use uuid::Uuid;

use crate::error::{append_error, failed};
use crate::names::Names;

/// Returns the choice as the SQL functions take it.
pub(crate) fn to_sql(on_duplicate: OnDuplicate) -> &'static str {
    match on_duplicate {
        OnDuplicate::Fail => "fail",
        OnDuplicate::Ignore => "ignore",
    }
}

/// One event: locks its key until the transaction ends, then inserts.
pub(crate) const APPEND_ONE: &str =
    "SELECT {schema}.{outbox_append_one}($1, $2, $3, $4, $5, $6, $7::pg_catalog.json, $8, $9)";

/// Several events: locks their keys in one order for all writers until the transaction ends, then
/// inserts in the order given.
const APPEND_ALL: &str = "SELECT {schema}.{outbox_append_all}($1, $2, $3, $4, $5, $6, $7, $8, $9)";

/// The same with a time for each event. An older schema lacks the function, and so refuses.
const APPEND_ALL_AT: &str = "SELECT {schema}.{outbox_append_all_at}($1, $2, $3, $4, $5, $6, $7, $8,
    $9, $10::pg_catalog.timestamptz[])";

/// Locks the waiting event until the transaction ends, and waits for a move of it.
pub(crate) const CANCEL: &str = "SELECT {schema}.{outbox_cancel}($1)";

pub(crate) const CANCEL_ACTION: &str = "cancel the event";

/// Takes the locks of the keys, for events that go in several statements.
pub(crate) const LOCK_KEYS: &str = "SELECT {schema}.{outbox_lock_keys}($1)";

/// Most bytes in one statement (32 MiB): a server takes 1 GiB, but holds it several times over.
const MAX_STATEMENT_BYTES: usize = 32 * 1024 * 1024;

/// What an event costs of a statement beside its payload, in bytes: an estimate of its texts.
const EVENT_BYTES: usize = 256;

/// An event with its id, and whether the caller gave that.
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

/// Returns the distinct keys of the events that are not for later.
pub(crate) fn distinct_keys(events: &[IdentifiedEvent]) -> Vec<&str> {
    let immediate = events.iter().filter(|e| e.event.not_before().is_none());
    let keys: HashSet<&str> = immediate.map(|e| e.event.key().as_str()).collect();
    keys.into_iter().collect()
}

pub(crate) fn collect_ids(events: &[IdentifiedEvent]) -> Vec<EventId> {
    events.iter().map(|e| e.event.id()).collect()
}

/// What [`APPEND_ALL`] takes, column by column.
pub(crate) struct Columns<'a> {
    pub(crate) ids: Vec<Uuid>,
    pub(crate) given: Vec<bool>,
    pub(crate) keys: Vec<&'a str>,
    pub(crate) topics: Vec<&'a str>,
    pub(crate) types: Vec<&'a str>,
    pub(crate) content_types: Vec<&'a str>,
    pub(crate) headers: Vec<Option<String>>,
    pub(crate) payloads: Vec<&'a [u8]>,
    /// The last parameter, if any event is for later.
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

/// Appends in one round trip, unless the events are too large for one statement or the session
/// prepares it first.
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
