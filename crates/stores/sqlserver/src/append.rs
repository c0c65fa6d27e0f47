//! Appends events inside the caller's own transaction.
//!
//! Invariant: a call takes all its key locks before it inserts the first event, in the same order
//! as every other writer. Input that can be refused without the server is refused before any I/O.

use std::cmp::Ordering;
use std::collections::HashSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::io::{AsyncRead, AsyncWrite};
use postrider_core::store::{check_append_count, encode_headers, split_by_bytes};
use postrider_core::{Error, Event, EventId, NewEvent, OnDuplicate, Result};
use serde::Serialize;
use tiberius::Client;
use tiberius::error::Error as DriverError;
use tracing::Dispatch;
use tracing::instrument::WithSubscriber;
use uuid::Uuid;

use crate::SqlServerStore;
use crate::config::check_schema;
use crate::connections::{Param, ResultSets};
use crate::error::{is_duplicate, short_answer_error, sqlserver_error};
use crate::names::SchemaName;
use crate::row::get_text;
use crate::sql;

/// The most payload bytes in one statement (32 MiB), because the server keeps several copies of
/// them in memory.
pub(crate) const MAX_STATEMENT_BYTES: usize = 32 * 1024 * 1024;

const ACTION: &str = "append events";

/// The outbox of a schema, for applications that only append.
///
/// It holds no connection and does not check the tables. The first append reports missing tables.
///
/// ```no_run
/// # async fn f(
/// #     client: &mut postrider_store_sqlserver::SqlServerClient,
/// #     event: postrider_core::NewEvent,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// use postrider_store_sqlserver::Outbox;
///
/// client.begin_transaction().await?;
/// // … the change that the event describes, in the same transaction …
/// Outbox::default().append(client, &[event]).await?;
/// client.commit_transaction().await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Outbox {
    pub(crate) names: SchemaName,
}

impl Default for Outbox {
    fn default() -> Self {
        Self { names: SchemaName::new("postrider") }
    }
}

impl Outbox {
    /// Creates the outbox of a schema. The name is always quoted.
    ///
    /// # Errors
    /// `Permanent` for a name that is not valid for Postrider's schema.
    pub fn new(schema: &str) -> Result<Self> {
        check_schema(schema)?;
        Ok(Self { names: SchemaName::new(schema) })
    }

    /// Appends events in the given order, in the transaction that `client` has open, and returns
    /// their ids. The events appear in the feed only if the transaction commits. The call takes one
    /// round trip, unless the payloads have more than 32 MiB.
    ///
    /// The events' keys stay locked until the transaction ends. Another transaction that appends
    /// under one of those keys waits, so a key's order in the feed is the order of the commits. Two
    /// transactions can deadlock if each appends twice, under the same keys in opposite order. The
    /// server then rolls one of them back, and its call fails with `Transient`.
    ///
    /// # Errors
    /// `Permanent` for an id that was appended before, too many events, or when no transaction is
    /// open; `Transient` for a deadlock, a lock that was not free in time, or a lost connection.
    /// The server has rolled the whole transaction back then, and nothing of it stays.
    ///
    /// # Cancellation
    /// If the future is dropped, the connection can no longer be used. Drop the connection, which
    /// rolls the transaction back.
    pub async fn append<S>(
        &self,
        client: &mut Client<S>,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        self.append_with(client, events, OnDuplicate::Fail).await
    }

    /// Appends like [`Outbox::append`], with a choice for ids that were appended before.
    ///
    /// # Errors
    /// As [`Outbox::append`].
    pub async fn append_with<S>(
        &self,
        client: &mut Client<S>,
        events: &[NewEvent],
        on_duplicate: OnDuplicate,
    ) -> Result<Vec<EventId>>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        check_append_count(events)?;
        let (ids, events) = assign_ids(events, on_duplicate);
        if events.iter().any(|(event, _)| event.not_before().is_some()) {
            let choice = if on_duplicate == OnDuplicate::Ignore { "ignore" } else { "fail" };
            // The payloads are sent as base64 in UTF-16, which takes nearly three bytes for each
            // payload byte.
            let size = |(event, _): &(Event, bool)| 3 * event.payload().len();
            for part in split_by_bytes(&events, MAX_STATEMENT_BYTES, size) {
                let answer =
                    self.send(client, sql::APPEND_AT, &[&encode_with_times(part), &choice]).await;
                answer.map_err(|error| append_error(error, on_duplicate))?;
            }
            return Ok(ids);
        }
        let keys = sort_keys(&events);
        let locks = encode_keys(&keys);
        let ignore = i32::from(on_duplicate == OnDuplicate::Ignore);
        for part in build_statements(&events, &keys) {
            let params: [Param<'_>; 4] = [&part.json, &part.payloads, &ignore, &locks];
            let answer = self.send(client, sql::APPEND, &params).await;
            answer.map_err(|error| append_error(error, on_duplicate))?;
        }
        Ok(ids)
    }

    /// Cancels an event that waits for its `not_before` time, and frees its id, in the transaction
    /// that `client` has open. Returns `false` if no event with this id waits, for example because
    /// it is in the outbox.
    ///
    /// # Errors
    /// As [`Outbox::append`].
    pub async fn cancel<S>(&self, client: &mut Client<S>, id: EventId) -> Result<bool>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        let action = "cancel the event";
        let answer = self.send(client, sql::CANCEL, &[&id.to_string()]).await;
        let sets = answer.map_err(|error| sqlserver_error(action, error))?;
        let row = sets.iter().flatten().next().ok_or_else(|| short_answer_error(action))?;
        Ok(get_text(row, 0, "result")? == "true")
    }

    pub(crate) async fn send<S>(
        &self,
        client: &mut Client<S>,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<ResultSets, DriverError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        let text = self.names.fill(sql);
        let request =
            Box::pin(async { client.query(text.as_str(), params).await?.into_results().await });
        request.with_subscriber(Dispatch::none()).await
    }
}

impl SqlServerStore {
    /// Returns this store's outbox, for appending on other connections.
    pub fn outbox(&self) -> Outbox {
        Outbox { names: self.inner.names.clone() }
    }
}

/// One event as `append_batch` reads it.
#[derive(Serialize)]
struct EventRow<'a> {
    n: usize,
    i: Uuid,
    g: u8,
    /// The index of the event's key in the sorted list of keys to lock.
    k: usize,
    t: &'a str,
    e: &'a str,
    c: &'a str,
    d: Option<String>,
    o: usize,
    l: usize,
}

/// One key to be locked.
#[derive(Serialize)]
struct KeyRow<'a> {
    n: usize,
    k: &'a str,
}

/// The parameters of one statement: the events as JSON, and their concatenated payloads.
struct AppendStatement {
    json: String,
    payloads: Vec<u8>,
}

/// Splits the events into as few statements as their payloads allow, in order.
fn build_statements(events: &[(Event, bool)], keys: &[&str]) -> Vec<AppendStatement> {
    let parts = split_by_bytes(events, MAX_STATEMENT_BYTES, |(event, _)| event.payload().len());
    parts.into_iter().map(|events| build_statement(events, keys)).collect()
}

fn build_statement(events: &[(Event, bool)], keys: &[&str]) -> AppendStatement {
    let mut payloads = Vec::new();
    let rows: Vec<EventRow<'_>> = events
        .iter()
        .enumerate()
        .map(|(n, (event, given))| {
            let o = payloads.len();
            payloads.extend_from_slice(event.payload());
            EventRow {
                n,
                i: *event.id().as_uuid(),
                g: u8::from(*given),
                k: keys.partition_point(|key| compare_keys(key, event.key().as_str()).is_lt()),
                t: event.topic().as_str(),
                e: event.event_type().as_str(),
                c: event.content_type().as_str(),
                d: encode_headers(event.headers()),
                o,
                l: event.payload().len(),
            }
        })
        .collect();
    AppendStatement {
        json: serde_json::to_string(&rows).expect("texts always serialise"),
        payloads,
    }
}

/// Encodes the events for the procedure `append_many`. Events with a `not_before` time need that
/// procedure, because `append_batch` would ignore the time.
fn encode_with_times(events: &[(Event, bool)]) -> String {
    let rows = events.iter().map(|(event, _)| {
        serde_json::json!({
            "id": event.id().as_uuid(),
            "key": event.key().as_str(),
            "topic": event.topic().as_str(),
            "type": event.event_type().as_str(),
            "content_type": event.content_type().as_str(),
            "headers": encode_headers(event.headers()),
            "base64": BASE64_STANDARD.encode(event.payload()),
            "not_before": event.not_before().map(|time| time.to_string()),
        })
    });
    rows.collect::<serde_json::Value>().to_string()
}

/// Compares keys by their UTF-16 code units, as SQL Server's binary collation does.
fn compare_keys(a: &str, b: &str) -> Ordering {
    a.encode_utf16().cmp(b.encode_utf16())
}

/// Returns every key once, in the order in which to lock them.
fn sort_keys(events: &[(Event, bool)]) -> Vec<&str> {
    let mut keys: Vec<&str> = events.iter().map(|(event, _)| event.key().as_str()).collect();
    keys.sort_by(|a, b| compare_keys(a, b));
    keys.dedup();
    keys
}

fn encode_keys(keys: &[&str]) -> String {
    let rows: Vec<KeyRow<'_>> = keys.iter().enumerate().map(|(n, k)| KeyRow { n, k }).collect();
    serde_json::to_string(&rows).expect("texts always serialise")
}

/// Returns the ids of all events, and the events to send, each with whether the caller gave its id.
/// With `Ignore`, only the first event with each id is sent.
fn assign_ids(
    events: &[NewEvent],
    on_duplicate: OnDuplicate,
) -> (Vec<EventId>, Vec<(Event, bool)>) {
    let mut seen = HashSet::new();
    let mut ids = Vec::with_capacity(events.len());
    let mut all = Vec::with_capacity(events.len());
    for new in events {
        let given = new.id().is_some();
        let event = new.clone().identified(|| EventId::from_uuid(Uuid::now_v7()));
        ids.push(event.id());
        if !given || on_duplicate == OnDuplicate::Fail || seen.insert(event.id()) {
            all.push((event, given));
        }
    }
    (ids, all)
}

fn append_error(error: DriverError, on_duplicate: OnDuplicate) -> Error {
    if !is_duplicate(&error) {
        return sqlserver_error(ACTION, error);
    }
    match on_duplicate {
        OnDuplicate::Fail => {
            Error::permanent(format!("{ACTION}: an event with this id was appended before"))
                .with_remedy("give each event its own id")
        }
        // The other transaction inserted the id after the procedure had checked for known ids.
        OnDuplicate::Ignore => Error::transient(format!(
            "{ACTION}: another transaction appended an event with this id at the same time"
        ))
        .with_remedy("retry the transaction"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_core::{ContentType, EventType, Key, Topic};

    fn event(key: &str, bytes: usize) -> NewEvent {
        let topic = Topic::new("t").expect("valid");
        let event_type = EventType::new("E").expect("valid");
        let octets = ContentType::new("application/octet-stream").expect("valid");
        NewEvent::builder(Key::new(key).expect("valid"), topic, event_type)
            .payload(octets, vec![7; bytes])
            .build()
            .expect("within the limits")
    }

    #[test]
    fn keys_are_locked_once_each_and_in_one_order() {
        // U+1F600 sorts before U+FF5E in UTF-16, but after it in UTF-8.
        let events: Vec<NewEvent> =
            ["b", "\u{ff5e}", "a", "b", "\u{1f600}"].map(|key| event(key, 0)).to_vec();
        let (_, events) = assign_ids(&events, OnDuplicate::Fail);
        assert_eq!(
            encode_keys(&sort_keys(&events)),
            "[{\"n\":0,\"k\":\"a\"},{\"n\":1,\"k\":\"b\"},{\"n\":2,\"k\":\"\u{1f600}\"},\
             {\"n\":3,\"k\":\"\u{ff5e}\"}]"
        );
    }

    #[test]
    fn large_payloads_go_in_parts_and_small_ones_together() {
        let large = 12 * 1024 * 1024;
        let events = [event("a", 10), event("b", large), event("c", large), event("d", large)];
        let (ids, events) = assign_ids(&events, OnDuplicate::Fail);
        assert_eq!(ids.len(), 4);
        let parts = build_statements(&events, &sort_keys(&events));
        assert_eq!(
            parts.iter().map(|part| part.payloads.len()).collect::<Vec<_>>(),
            [10 + 2 * large, large]
        );
        assert!(parts[0].json.contains(&format!("\"o\":{},\"l\":{large}", 10 + large)));
        assert!(parts[1].json.contains(&format!("\"n\":0,\"i\":\"{}\"", ids[3])));
    }

    #[test]
    fn a_repeated_id_is_sent_once_where_repeats_are_ignored() {
        let id = EventId::from_uuid(Uuid::from_u128(7));
        let topic = Topic::new("t").expect("valid");
        let again = |key: &str| {
            let kind = EventType::new("E").expect("valid");
            let key = Key::new(key).expect("valid");
            NewEvent::builder(key, topic.clone(), kind).id(id).build().expect("valid")
        };
        let events = [again("a"), again("b"), event("c", 1)];
        assert_eq!(assign_ids(&events, OnDuplicate::Ignore).1.len(), 2);
        assert_eq!(assign_ids(&events, OnDuplicate::Fail).1.len(), 3);
        assert_eq!(assign_ids(&events, OnDuplicate::Ignore).0[..2], [id, id]);
    }
}
