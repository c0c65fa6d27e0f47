//! The journal in PostgreSQL, beside the inbox, so that one transaction writes both.
//!
//! Invariant: a number is assigned under a row lock that is held until the commit, so a reader that
//! sees a number also sees all smaller ones.

use async_trait::async_trait;
use postrider::postgres::tokio_postgres::types::FromSql;
use postrider::postgres::tokio_postgres::{self, Row, Transaction};
use postrider::postgres::{PostgresStore, postgres_error};
use postrider_app::{Error, Outbox, Result};
use serde_json::value::RawValue;
use uuid::Uuid;

use super::journal::{Arrival, CONSUMER, Journal, KEEP_IDS, KEPT_EVENTS, Receipt, ReceivedEvent};

/// Of several processes that open one database at the same time, one makes the tables, and the
/// first one's name stays.
const SCHEMA: &str = "
    SELECT pg_advisory_xact_lock(hashtext('contacts_journal'));
    CREATE TABLE IF NOT EXISTS contacts_journal (
        number  bigint PRIMARY KEY,
        id      uuid NOT NULL,
        type    text NOT NULL,
        key     text NOT NULL,
        payload text NOT NULL
    );
    CREATE TABLE IF NOT EXISTS contacts_journal_identity (
        one      integer PRIMARY KEY CHECK (one = 1),
        identity uuid NOT NULL DEFAULT gen_random_uuid(),
        last     bigint NOT NULL DEFAULT 0
    );
    INSERT INTO contacts_journal_identity (one) VALUES (1) ON CONFLICT DO NOTHING";

/// Locks the row: the next event waits for this one's commit.
const ADD: &str = "WITH next AS (
        UPDATE contacts_journal_identity SET last = last + 1 RETURNING last
    ), added AS (
        INSERT INTO contacts_journal (number, id, type, key, payload)
        SELECT last, $1::uuid, $2::text, $3::text, $4::text FROM next
    ), removed AS (
        DELETE FROM contacts_journal WHERE number <= (SELECT last FROM next) - $5::bigint
    )
    SELECT last FROM next";
/// Takes no lock: a snapshot.
const AFTER: &str = "SELECT number, id, type, key, payload FROM contacts_journal
    WHERE number > $1 ORDER BY number LIMIT $2";

/// The journal and its inbox.
pub(crate) struct PostgresJournal {
    store: PostgresStore,
    identity: Uuid,
    opened_at: u64,
}

impl PostgresJournal {
    /// Opens the journal in the store's own database.
    pub(crate) async fn open(store: PostgresStore) -> Result<Self> {
        let (identity, opened_at) = store.transaction(|tx| Box::pin(prepare(tx))).await?;
        Ok(Self { store, identity, opened_at })
    }
}

#[async_trait]
impl Journal for PostgresJournal {
    fn identity(&self) -> Uuid {
        self.identity
    }

    fn opened_at(&self) -> u64 {
        self.opened_at
    }

    async fn receive(&self, arrival: Arrival) -> Result<Receipt> {
        self.store.transaction(|tx| Box::pin(add(tx, arrival))).await
    }

    async fn list_after(&self, number: u64, limit: u32) -> Result<Vec<ReceivedEvent>> {
        // Numbers are PostgreSQL's, so that one beyond them has nothing after it.
        let number = i64::try_from(number).unwrap_or(i64::MAX);
        let limit = i64::from(limit);
        self.store.transaction(move |tx| Box::pin(read(tx, number, limit))).await
    }
}

/// The journal's name and its last number.
async fn prepare(tx: &Transaction<'_>) -> Result<(Uuid, u64)> {
    tx.batch_execute(SCHEMA).await.map_err(map_error("create the journal"))?;
    let sql = "SELECT identity, last FROM contacts_journal_identity";
    let row = tx.query_one(sql, &[]).await.map_err(map_error("read the journal's name"))?;
    Ok((read_cell(&row, 0)?, u64::try_from(read_cell::<i64>(&row, 1)?).unwrap_or_default()))
}

async fn add(tx: &Transaction<'_>, arrival: Arrival) -> Result<Receipt> {
    let Arrival { id, event_type, key, payload } = arrival;
    if !Outbox::new().first_time(tx, CONSUMER, id).await? {
        return Ok(Receipt::Repeated);
    }
    tx.execute(ADD, &[id.as_uuid(), &event_type, &key, &payload.get(), &KEPT_EVENTS])
        .await
        .map_err(map_error("add to the journal"))?;
    Outbox::new().prune_inbox(tx, CONSUMER, KEEP_IDS).await?;
    Ok(Receipt::First)
}

async fn read(tx: &Transaction<'_>, number: i64, limit: i64) -> Result<Vec<ReceivedEvent>> {
    let rows = tx.query(AFTER, &[&number, &limit]).await.map_err(map_error("read the journal"))?;
    rows.iter().map(decode_event).collect()
}

fn decode_event(row: &Row) -> Result<ReceivedEvent> {
    let number = u64::try_from(read_cell::<i64>(row, 0)?).unwrap_or_default();
    let payload = RawValue::from_string(read_cell(row, 4)?).map_err(|error| {
        Error::corrupt(format!("event {number} of the journal is damaged")).with_source(error)
    })?;
    Ok(ReceivedEvent {
        number,
        id: read_cell(row, 1)?,
        event_type: read_cell(row, 2)?,
        key: read_cell(row, 3)?,
        payload,
    })
}

fn read_cell<'a, T: FromSql<'a>>(row: &'a Row, at: usize) -> Result<T> {
    row.try_get(at).map_err(map_error("read the journal"))
}

fn map_error(place: &'static str) -> impl Fn(tokio_postgres::Error) -> Error {
    move |error| postgres_error(place, error)
}
