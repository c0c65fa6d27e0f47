//! Building blocks for stores. Applications need none of them.
//!
//! What lives here: the pure code that several stores share. What does not: SQL and drivers.
//! Invariant: the stores that use a function from here behave alike in what it decides.

mod documents;
mod headers;
mod row;
mod sizes;

pub use crate::document::{check_commit_bytes, check_commit_operations};
pub use documents::{Pager, check_version, format_etag};
pub use headers::{HeaderValues, encode_headers};
pub use row::{Cells, EventColumns, RowDecoder};
pub use sizes::{check_append_count, count_fitting, split_by_bytes};
