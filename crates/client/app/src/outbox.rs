//! The calls that run inside the application's own transaction.
//!
//! Invariant: no call commits or rolls back that transaction.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::application_codes::{APPEND_INVALID, APPEND_TRANSACTION, INBOX_TRANSACTION};
use postrider_core::store::check_append_count;

use crate::adapter::{AsyncTransaction, Dialect, Value};
use crate::batch::{Batch, parse_listing};
use crate::session::{Session, check_consumer};
use crate::statements::{APPEND, APPENDED, CANCEL, COMMITTED, FIRST_TIME, Names, RESET};
use crate::types::{OnDuplicate, TraceContext};
use crate::{Error, EventId, NewEvent, Received, Result};

/// Appends events in your transaction. It holds options, but no connection.
///
/// After any error, roll your transaction back. The driver's own error is the error's `source()`.
#[derive(Clone, Default)]
#[must_use]
pub struct Outbox {
    names: Names,
    on_duplicate: OnDuplicate,
    trace: Option<Arc<dyn Fn() -> Option<TraceContext> + Send + Sync>>,
}

impl Outbox {
    /// Returns the outbox that `postrider init` creates by default.
    pub fn new() -> Self {
        Self::default()
    }

    /// Names the relay's `schema` on PostgreSQL, if that is not `postrider`.
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.names.schema = schema.into();
        self
    }

    /// Names the relay's `outbox` on PostgreSQL, if that is not `outbox`.
    pub fn name(mut self, outbox: impl Into<String>) -> Self {
        self.names.outbox = outbox.into();
        self
    }

    /// Chooses what happens to an event whose id was appended before. By default, the call fails.
    pub fn on_duplicate(self, on_duplicate: OnDuplicate) -> Self {
        Self { on_duplicate, ..self }
    }

    /// Adds the span that `current` returns to each event that has no `traceparent` of its own.
    pub fn trace(self, current: impl Fn() -> Option<TraceContext> + Send + Sync + 'static) -> Self {
        Self { trace: Some(Arc::new(current)), ..self }
    }

    /// Appends up to 100,000 events in one statement, and returns their ids in order. They are
    /// delivered only if the transaction commits.
    ///
    /// # Errors
    /// The code `append.transaction` if no transaction is open, `append.duplicate` for a repeated
    /// id, and `append.locked` if the wait for a key timed out.
    pub fn append<'a, D: 'a>(
        &'a self,
        tx: impl AsyncTransaction<D> + 'a,
        events: &'a [NewEvent],
    ) -> impl Future<Output = Result<Vec<EventId>>> + Send {
        let session = Session::new(Box::new(tx), &self.names);
        async move { self.append_in(session?, events).await }
    }

    async fn append_in(
        &self,
        mut session: Session<'_>,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        check_append_count(events).map_err(|error| error.with_code(APPEND_INVALID))?;
        if events.is_empty() {
            return Ok(Vec::new());
        }
        let trace = self.trace.as_ref().and_then(|current| current());
        let batch = Batch::new(session.dialect, events, trace.as_ref());
        let on_duplicate = match self.on_duplicate {
            OnDuplicate::Fail => "fail",
            OnDuplicate::Ignore => "ignore",
        };
        let values =
            [Value::Text(&batch.json), Value::Text(on_duplicate), Value::Bytes(&batch.blob)];
        if session.dialect == Dialect::Sqlite {
            session.run_inside(APPEND_TRANSACTION, &APPEND, &values).await?;
            return Ok(batch.ids);
        }
        let ids = session.run_inside(APPEND_TRANSACTION, &APPEND, &values[..2]).await?;
        ids.split(',').map(str::parse).collect()
    }

    /// Removes an event that waits for its time. Returns false if none with this id still waits.
    pub fn cancel<'a, D: 'a>(
        &'a self,
        tx: impl AsyncTransaction<D> + 'a,
        id: EventId,
    ) -> impl Future<Output = Result<bool>> + Send {
        let session = Session::new(Box::new(tx), &self.names);
        async move {
            let mut session = session?;
            let id = session.encode_id(id);
            Ok(session.run_inside(APPEND_TRANSACTION, &CANCEL, &[id.as_value()]).await? == "true")
        }
    }

    /// Records an id in the inbox, and returns whether it is new. If so, handle the event in the
    /// same transaction. Prefer an [`Inbox`](crate::Inbox), unless a transaction is open already.
    pub fn first_time<'a, D: 'a>(
        &'a self,
        tx: impl AsyncTransaction<D> + 'a,
        consumer: &'a str,
        id: EventId,
    ) -> impl Future<Output = Result<bool>> + Send {
        let session = Session::new(Box::new(tx), &self.names);
        async move {
            let mut session = session?;
            let id = session.encode_id(id);
            let values = [Value::Text(check_consumer(consumer)?), id.as_value()];
            Ok(session.run_inside(INBOX_TRANSACTION, &FIRST_TIME, &values).await? == "true")
        }
    }

    /// Forgets up to 10,000 of a consumer's old ids, and returns their number. An
    /// [`Inbox`](crate::Inbox) does this by itself.
    pub fn prune_inbox<'a, D: 'a>(
        &'a self,
        tx: impl AsyncTransaction<D> + 'a,
        consumer: &'a str,
        older_than: Duration,
    ) -> impl Future<Output = Result<u64>> + Send {
        let session = Session::new(Box::new(tx), &self.names);
        async move { session?.prune_inbox(consumer, older_than).await }
    }

    /// Lists this transaction's events, for a test. On SQLite it lists the whole outbox.
    pub fn appended<'a, D: 'a>(
        &'a self,
        tx: impl AsyncTransaction<D> + 'a,
    ) -> impl Future<Output = Result<Vec<Received>>> + Send {
        let session = Session::new(Box::new(tx), &self.names);
        async move {
            let json = session?.run(&APPENDED, &[]).await?;
            parse_listing(&json).ok_or_else(|| Error::corrupt("cannot read an appended event"))
        }
    }

    /// Lists the whole outbox, whoever has committed it, for a test.
    pub fn committed<'a, D: 'a>(
        &'a self,
        tx: impl AsyncTransaction<D> + 'a,
    ) -> impl Future<Output = Result<Vec<Received>>> + Send {
        let session = Session::new(Box::new(tx), &self.names);
        async move {
            let json = session?.run(&COMMITTED, &[]).await?;
            parse_listing(&json).ok_or_else(|| Error::corrupt("cannot read a committed event"))
        }
    }

    /// Deletes all events and the inbox, for a test. The database needs `test` in its name.
    pub fn reset<'a, D: 'a>(
        &'a self,
        tx: impl AsyncTransaction<D> + 'a,
    ) -> impl Future<Output = Result<()>> + Send {
        let session = Session::new(Box::new(tx), &self.names);
        async move { session?.run(&RESET, &[]).await.map(drop) }
    }
}

impl fmt::Debug for Outbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbox").field("names", &self.names).finish_non_exhaustive()
    }
}
