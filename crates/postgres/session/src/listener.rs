//! A connection of the pool that waits for notifications.
//!
//! Invariant: the connection returns to the pool only through [`Listener::finish`], because its
//! session may still listen or hold a lock. Otherwise it is closed.

use std::time::Duration;

use deadpool::managed::Object;
use postrider_core::{Error, Result};
use tokio_postgres::SimpleQueryMessage;

use crate::connections::{Connections, Frequency};
use crate::error::failed;
use crate::server::{Connection, Connector};

const ACTION: &str = "wait for a writer's notification";
/// The statements wait for no lock, so a later answer suggests that notifications are lost too.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// A session for `LISTEN`. Not public API.
#[doc(hidden)]
pub struct Listener<'a> {
    pool: &'a Connections,
    connection: Option<Object<Connector>>,
}

impl<'a> Listener<'a> {
    /// Takes a connection. Returns `None` behind a pooler, where a session keeps no state.
    pub async fn take(pool: &'a Connections) -> Result<Option<Self>> {
        let connection = pool.take(ACTION, None, Frequency::Seldom).await?;
        Ok((!connection.pooled).then(|| Self { pool, connection: Some(connection) }))
    }

    fn connection(&self) -> &Connection {
        self.connection.as_ref().expect("only `finish` and `drop` take the connection")
    }

    /// Runs statements as one transaction, and returns whether one of them has selected `true`.
    pub async fn ask(&self, sql: &str) -> Result<bool> {
        let connection = self.connection();
        if connection.copy != self.pool.copies().number() {
            return Err(Error::transient(format!("{ACTION}: the database was replaced")));
        }
        let sql = format!("SET LOCAL search_path = pg_catalog, pg_temp; {sql}");
        let answer =
            tokio::time::timeout(ANSWER_WITHIN, connection.client.simple_query(&sql)).await;
        let answer =
            answer.map_err(|_| Error::transient(format!("{ACTION}: no answer in time")))?;
        Ok(answer.map_err(failed(ACTION))?.iter().any(|message| match message {
            SimpleQueryMessage::Row(row) => matches!(row.try_get(0), Ok(Some("t"))),
            _ => false,
        }))
    }

    /// Waits until a notification has arrived, or the connection has closed.
    pub async fn wait(&self) {
        self.connection().wire.wait_for_notification().await;
    }

    /// Runs `sql`, which must undo all changes to the session, and returns the connection.
    pub async fn finish(mut self, sql: &str) -> Result<()> {
        self.ask(sql).await?;
        if let Some(mut connection) = self.connection.take() {
            connection.unfinished = false;
        }
        Ok(())
    }
}

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        drop(self.connection.take().map(Object::take));
    }
}
