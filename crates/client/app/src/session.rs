//! Runs statements in any driver's transaction, and refuses a write outside one.
//!
//! Invariant: a call is generic only until it has a [`Session`], so its body is compiled once.

use std::time::Duration;

use async_trait::async_trait;
use postrider_core::application_codes::INBOX_INVALID;
use postrider_core::{Code, ConsumerName};

use crate::adapter::{AsyncTransaction, Dialect, Value};
use crate::error::{TAKES_NO_WRITE, classify, classify_with, describe, refuse};
use crate::statements::{IF_PROBE_IS_SET, Names, PRUNE_INBOX, SET_PROBE, Statement};
use crate::transaction::Rows;
use crate::{Error, EventId, Result};

/// A hundred years mean "forever", and every database can subtract them from its clock.
const MAX_AGE_SECONDS: u64 = 100 * 365 * 86_400;

/// An [`AsyncTransaction`] without its parameter.
#[async_trait]
trait Query: Send {
    async fn query(&mut self, sql: &str, values: &[Value<'_>]) -> Rows;
}

#[async_trait]
impl<D> Query for Box<dyn AsyncTransaction<D> + '_> {
    async fn query(&mut self, sql: &str, values: &[Value<'_>]) -> Rows {
        self.query_texts(sql, values).await
    }
}

pub(crate) struct Session<'a> {
    tx: Box<dyn Query + 'a>,
    names: &'a Names,
    pub(crate) dialect: Dialect,
    is_known_open: bool,
    /// Phrases of errors that never pass. The inbox has none, because its next try may get another
    /// connection.
    faults: &'static [&'static str],
}

impl<'a> Session<'a> {
    pub(crate) fn new<D: 'a>(
        mut tx: Box<dyn AsyncTransaction<D> + 'a>,
        names: &'a Names,
    ) -> Result<Self> {
        let dialect = tx.dialect().ok_or_else(|| {
            Error::unsupported("the driver does not name PostgreSQL, MySQL or SQLite")
                .with_remedy("use a connection that is made for one of these")
        })?;
        Ok(Self {
            is_known_open: tx.is_known_open(),
            tx: Box::new(tx),
            names,
            dialect,
            faults: &[],
        })
    }

    async fn send(&mut self, action: &str, sql: &str, values: &[Value<'_>]) -> Result<Vec<String>> {
        self.tx.query(sql, values).await.map_err(|cause| classify_with(action, cause, self.faults))
    }

    /// Returns the statement's result, or an empty text if it has none.
    pub(crate) async fn run(
        &mut self,
        statement: &Statement,
        values: &[Value<'_>],
    ) -> Result<String> {
        let sql = statement.render(self.dialect, self.names);
        Ok(self.send(statement.action, &sql, values).await?.pop().unwrap_or_default())
    }

    /// Returns whether the statement has changed its row.
    pub(crate) async fn change(
        &mut self,
        statement: &Statement,
        values: &[Value<'_>],
    ) -> Result<bool> {
        Ok(matches!(self.run(statement, values).await?.as_str(), "true" | "1"))
    }

    /// Like [`run`](Self::run), but fails with `code` and writes nothing if no transaction is open.
    pub(crate) async fn run_inside(
        &mut self,
        code: &'static Code,
        statement: &Statement,
        values: &[Value<'_>],
    ) -> Result<String> {
        let action = statement.action;
        self.faults = &TAKES_NO_WRITE;
        let result = if self.dialect == Dialect::Postgres && !self.is_known_open {
            self.send(action, SET_PROBE, &[]).await?;
            let sql = statement.render(self.dialect, self.names) + IF_PROBE_IS_SET;
            self.send(action, &sql, values).await?.pop()
        } else if self.reopen_sqlite().await? {
            self.send(action, "ROLLBACK", &[]).await?;
            None
        } else {
            // MySQL's procedures make this check themselves.
            Some(self.run(statement, values).await?)
        };
        result.ok_or_else(|| {
            refuse(code, format!("cannot {action}: no transaction is open"))
                .with_remedy("begin one, and make your own changes in it too")
        })
    }

    /// On SQLite, begins a transaction unless one is open, and returns whether it did. After some
    /// errors SQLite rolls back unknown to the driver, and then commits each statement.
    pub(crate) async fn reopen_sqlite(&mut self) -> Result<bool> {
        if self.dialect != Dialect::Sqlite {
            return Ok(false);
        }
        match self.tx.query("BEGIN", &[]).await {
            Ok(_) => Ok(true),
            Err(cause) if describe(&cause).contains("within a transaction") => Ok(false),
            Err(cause) => Err(classify("check the transaction", cause)),
        }
    }

    pub(crate) fn encode_id(&self, id: EventId) -> Id {
        match self.dialect {
            Dialect::Sqlite => Id::Bytes(*id.as_uuid().as_bytes()),
            Dialect::Postgres | Dialect::MySql => Id::Text(id.to_string()),
        }
    }

    pub(crate) async fn prune_inbox(&mut self, consumer: &str, age: Duration) -> Result<u64> {
        let seconds = age.as_secs().min(MAX_AGE_SECONDS).to_string();
        let values = [Value::Text(check_consumer(consumer)?), Value::Text(&seconds)];
        let sql = PRUNE_INBOX.render(self.dialect, self.names);
        let rows = self.send(PRUNE_INBOX.action, &sql, &values).await?;
        Ok(rows.iter().filter_map(|count| count.parse::<u64>().ok()).sum())
    }
}

/// An id in the form that the database takes.
pub(crate) enum Id {
    Text(String),
    Bytes([u8; 16]),
}

impl Id {
    pub(crate) fn as_value(&self) -> Value<'_> {
        match self {
            Self::Text(text) => Value::Text(text),
            Self::Bytes(bytes) => Value::Bytes(bytes),
        }
    }
}

pub(crate) fn check_consumer(consumer: &str) -> Result<&str> {
    ConsumerName::new(consumer).map(|_| consumer).map_err(|error| error.with_code(INBOX_INVALID))
}
