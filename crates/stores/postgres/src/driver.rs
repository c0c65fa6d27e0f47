//! The kinds of transaction that an [`Outbox`](crate::Outbox) can write in.
//!
//! Invariant: a call is generic only until it has a [`Driver`], so its body is compiled once.

use deadpool_postgres::StatementCache;

/// A reference to an open transaction: `&mut tx` or `&tx` of `tokio-postgres` or `deadpool`, or
/// `&mut tx` of `sqlx`. Only this crate implements it.
///
/// `&mut sqlx::PgConnection` works too. Without an open transaction, a call on it commits at once.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a reference to an open PostgreSQL transaction",
    note = "begin a transaction and pass `&mut tx`; `sqlx` needs the feature `postgres-sqlx`"
)]
pub trait OutboxTransaction<'a> {
    fn into_driver(self) -> Driver<'a>;
}

/// A transaction of one of the supported drivers. Other crates can't name this type, which seals
/// [`OutboxTransaction`].
pub enum Driver<'a> {
    /// The cache of prepared statements is present if the connection comes from `deadpool`.
    TokioPostgres(&'a tokio_postgres::Transaction<'a>, Option<&'a StatementCache>),
    #[cfg(feature = "sqlx")]
    Sqlx(&'a mut sqlx::PgConnection),
}

macro_rules! accept {
    ($tx:ident => $driver:expr, for $($reference:ty),+) => {$(
        impl<'a> OutboxTransaction<'a> for $reference {
            fn into_driver(self) -> Driver<'a> {
                let $tx = self;
                $driver
            }
        }
    )+};
}

accept!(tx => Driver::TokioPostgres(tx, None),
    for &'a tokio_postgres::Transaction<'_>, &'a mut tokio_postgres::Transaction<'_>
);
accept!(tx => Driver::TokioPostgres(tx, Some(&tx.statement_cache)),
    for &'a deadpool_postgres::Transaction<'_>, &'a mut deadpool_postgres::Transaction<'_>
);
#[cfg(feature = "sqlx")]
accept!(tx => Driver::Sqlx(tx),
    for &'a mut sqlx::Transaction<'_, sqlx::Postgres>, &'a mut sqlx::PgConnection
);
