//! The trait through which all SQL runs, in its blocking and its async form.

use async_trait::async_trait;

use crate::BoxError;

/// The kind of database, which decides the SQL and its placeholders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Dialect {
    /// PostgreSQL. The placeholders are `$1`, `$2` and so on.
    Postgres,
    /// MySQL or MariaDB. Each placeholder is `?`.
    MySql,
    /// SQLite. Each placeholder is `?`.
    Sqlite,
}

/// The value for a placeholder.
#[derive(Clone, Copy)]
pub enum Value<'a> {
    /// A text.
    Text(&'a str),
    /// A blob. Only SQLite gets one.
    Bytes(&'a [u8]),
}

impl<'a> Value<'a> {
    /// Returns the text, unless the value is a blob.
    pub fn as_text(&self) -> Option<&'a str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }
}

/// How an [`Inbox`](crate::Inbox) begins or ends its own transaction on a pool's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// Begins a transaction.
    Begin,
    /// Commits it.
    Commit,
    /// Rolls it back.
    Rollback,
}

impl Control {
    /// Returns the statement.
    pub fn as_sql(self) -> &'static str {
        match self {
            Self::Begin => "BEGIN",
            Self::Commit => "COMMIT",
            Self::Rollback => "ROLLBACK",
        }
    }
}

/// A reference to a blocking driver's transaction, or to a connection on which one is open.
///
/// Rust lets you implement this trait for another crate's type only if `Driver` is a type of your
/// own. An empty struct will do, and callers never name it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a reference to a transaction of a blocking driver",
    note = "pass `&mut tx` or `&mut *connection`, and turn on your driver's feature",
    note = "for an async driver, call the method without `_blocking`"
)]
pub trait Transaction<Driver = ()> {
    /// Returns the kind of database, or `None` if Postrider has no SQL for it.
    fn dialect(&self) -> Option<Dialect>;

    /// Runs one statement, and returns all its rows. A row has one column, a text named `result`.
    ///
    /// # Errors
    /// The driver's error, unchanged.
    fn query_texts(&mut self, sql: &str, values: &[Value<'_>]) -> Result<Vec<String>, BoxError>;

    /// Returns whether the driver knows that a transaction is open. That saves a round trip to
    /// PostgreSQL, which is asked otherwise.
    fn is_known_open(&mut self) -> bool {
        false
    }

    /// Begins or ends a transaction. Only an inbox calls this, on a connection from its pool.
    ///
    /// # Errors
    /// The driver's error, unchanged.
    fn control(&mut self, control: Control) -> Result<(), BoxError> {
        self.query_texts(control.as_sql(), &[]).map(drop)
    }
}

/// The same as [`Transaction`], for an async driver. Implement it with `#[async_trait]`.
#[async_trait]
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a reference to a transaction of an async driver",
    note = "begin a transaction, pass `&mut tx`, and turn on your driver's feature",
    note = "for Diesel and rusqlite, call the method that ends in `_blocking`"
)]
pub trait AsyncTransaction<Driver = ()>: Send {
    /// See [`Transaction::dialect`].
    fn dialect(&self) -> Option<Dialect>;

    /// See [`Transaction::query_texts`].
    async fn query_texts(
        &mut self,
        sql: &str,
        values: &[Value<'_>],
    ) -> Result<Vec<String>, BoxError>;

    /// See [`Transaction::is_known_open`].
    fn is_known_open(&mut self) -> bool {
        false
    }

    /// See [`Transaction::control`].
    async fn control(&mut self, control: Control) -> Result<(), BoxError> {
        self.query_texts(control.as_sql(), &[]).await.map(drop)
    }
}

/// The result of a query.
pub(crate) type Rows = Result<Vec<String>, BoxError>;
