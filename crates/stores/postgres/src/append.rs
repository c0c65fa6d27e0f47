//! Appends the events of a document batch or a probe, inside an open transaction.
//!
//! Invariant: a call takes all its key locks before it draws its first sequence number. Input that
//! can be refused without the server is refused before any I/O.
//!
//! Two shortcuts do not pay. Inserting directly into a segment skips the parent table's lock, by
//! which `lock_all` keeps writers out. One `INSERT … SELECT` that also locks the key saves little
//! when it is prepared, and costs far more when it is not.

use postrider_core::store::{check_append_count, encode_headers};
use postrider_core::{Event, EventId, NewEvent, Result};
use postrider_postgres_session::{Param, query_prepared_in};
use tokio_postgres::Transaction;
use tokio_postgres::types::Type;
use uuid::Uuid;

use crate::error::append_error;
use crate::names::Names;

/// Appends one event. Locks its key until the transaction ends.
const APPEND_ONE: &str =
    "SELECT {schema}.{outbox_append_one}($1, $2, $3, $4, $5, $6, $7::pg_catalog.json, $8, 'fail')";

/// Appends several events in the given order. First locks their keys until the transaction ends, in
/// an order that is the same for all writers.
const APPEND_ALL: &str =
    "SELECT {schema}.{outbox_append_all}($1, $2, $3, $4, $5, $6, $7, $8, 'fail')";

/// Like [`APPEND_ALL`], with a due time for each event. A schema with only the outbox lacks this
/// function, so it refuses such events instead of publishing them early.
const APPEND_ALL_AT: &str = "SELECT {schema}.{outbox_append_all_at}($1, $2, $3, $4, $5, $6, $7, $8,
    'fail', $9::pg_catalog.timestamptz[])";

/// An event with its id. `given` is true if the caller chose the id.
struct IdentifiedEvent {
    event: Event,
    given: bool,
}

/// Gives a new id to each event that has none.
fn assign_ids(events: &[NewEvent]) -> Vec<IdentifiedEvent> {
    let identify = |event: &NewEvent| IdentifiedEvent {
        given: event.id().is_some(),
        event: event.clone().identified(|| EventId::from_uuid(Uuid::now_v7())),
    };
    events.iter().map(identify).collect()
}

/// The parameters of [`APPEND_ALL`]: one array for each column.
struct Columns<'a> {
    ids: Vec<Uuid>,
    given: Vec<bool>,
    keys: Vec<&'a str>,
    topics: Vec<&'a str>,
    types: Vec<&'a str>,
    content_types: Vec<&'a str>,
    headers: Vec<Option<String>>,
    payloads: Vec<&'a [u8]>,
    /// The due times for [`APPEND_ALL_AT`]. `None` if no event has a `not_before` time.
    times: Option<Vec<Option<String>>>,
}

impl<'a> Columns<'a> {
    fn from_events(events: &'a [IdentifiedEvent]) -> Self {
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

    fn format_sql(&self, names: &Names) -> String {
        names.fill(if self.times.is_some() { APPEND_ALL_AT } else { APPEND_ALL })
    }
}

/// Appends events in one statement.
pub(crate) async fn append_in(
    tx: &Transaction<'_>,
    names: &Names,
    events: &[NewEvent],
) -> Result<()> {
    check_append_count(events)?;
    let events = assign_ids(events);
    match &events[..] {
        [] => {}
        [IdentifiedEvent { event, given }] if event.not_before().is_none() => {
            let id = *event.id().as_uuid();
            let params: [Param<'_>; 8] = [
                (&id, Type::UUID),
                (given, Type::BOOL),
                (&event.key().as_str(), Type::TEXT),
                (&event.topic().as_str(), Type::TEXT),
                (&event.event_type().as_str(), Type::TEXT),
                (&event.content_type().as_str(), Type::TEXT),
                (&encode_headers(event.headers()), Type::TEXT),
                (&event.payload().as_ref(), Type::BYTEA),
            ];
            query_prepared_in(tx.client(), &names.fill(APPEND_ONE), &params)
                .await
                .map_err(append_error)?;
        }
        _ => {
            let columns = Columns::from_events(&events);
            let params: [Param<'_>; 9] = [
                (&columns.ids, Type::UUID_ARRAY),
                (&columns.given, Type::BOOL_ARRAY),
                (&columns.keys, Type::TEXT_ARRAY),
                (&columns.topics, Type::TEXT_ARRAY),
                (&columns.types, Type::TEXT_ARRAY),
                (&columns.content_types, Type::TEXT_ARRAY),
                (&columns.headers, Type::TEXT_ARRAY),
                (&columns.payloads, Type::BYTEA_ARRAY),
                (&columns.times, Type::TEXT_ARRAY),
            ];
            let params = &params[..8 + usize::from(columns.times.is_some())];
            query_prepared_in(tx.client(), &columns.format_sql(names), params)
                .await
                .map_err(append_error)?;
        }
    }
    Ok(())
}
