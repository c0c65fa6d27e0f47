//! Sessions with a PostgreSQL server, shared by the feed, the log source and the source of changes.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead. What earlier
//! releases offered here keeps working, but new hidden items may change in any release.
//!
//! This crate is for adapters. It names none of Postrider's tables; those belong to the store.
//!
//! # Contract
//!
//! - Every call on the pool, [`Connections`], has a time limit and works through a pooler in
//!   transaction mode. A call that times out or is dropped may or may not have been done.
//! - Names resolve only in the system catalog, unless the caller picks another [`SearchPath`].
//! - A broken connection is never reused. After a failover or a restore, a call under a lease that
//!   the former copy of the database granted is `Fenced` ([`DatabaseCopies`]).
//! - The pool's errors have their kind, and never contain the URL.
//! - [`ReadCell`] and [`only_row`] answer a result of the wrong shape with `Corrupt`, never with a
//!   panic. [`Decoder`] turns an invalid event into a malformed entry.
//!
//! In return, a caller passes values as [`Param`]s, quotes all else with [`quote_identifier`] or
//! [`quote_literal`], and leaves no state in a pooled session. On a dedicated [`Connection`] it
//! pins the search path ([`query_pinned`]) and bounds its own waits ([`log::watch_backend`]).

mod connections;
mod copies;
mod error;
mod identity;
mod large;
mod light;
pub mod log;
mod prepared;
mod quote;
mod row;
mod server;
mod statement;
mod xid;

pub use connections::{Connections, Frequency};
pub use copies::{CopyNumber, DatabaseCopies, is_unknown_position};
pub use large::{LargeEvent, RowEvent, allocate_payload, select_bounded_event, select_pieces};
pub use light::{Answer, IS_PRIMARY, LightConnector, LightQuery, LightSession};
pub use prepared::query_prepared_in;
pub use quote::{quote_identifier, quote_literal};
pub use row::{Columns, Decoder, RowCells};
pub use server::{Connection, PoolSettings};
pub use statement::{
    PIN_LOCALLY, Param, ReadCell, SearchPath, only_row, query_pinned, query_rows, to_column,
};
