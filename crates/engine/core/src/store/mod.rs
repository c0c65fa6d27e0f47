//! Building blocks for stores: code without I/O that several stores share. Applications need none
//! of it.
//!
//! Invariant: a rule that is implemented here is the same in every store that uses it.

mod advice;
mod documents;
mod headers;
pub mod marks;
mod numbers;
mod probes;
mod row;
mod rules;
mod sizes;
mod versions;

pub use crate::document::{check_commit_bytes, check_commit_operations};
pub use advice::{Advice, AdviceScope};
pub use documents::{Pager, check_version, format_etag};
pub use headers::{HeaderValues, encode_headers};
pub use numbers::{to_duration, to_i64, to_timestamp};
pub use probes::{PROBE_INTERVAL, ProbePace, choose_probe_interval};
pub use row::{Cells, EventColumns, RowDecoder};
pub use rules::{
    CountedBy, LeaseKey, StateChange, check_raise, fenced_error, find_successor, moved_back_error,
    still_active_error, unknown_partition_error,
};
pub use sizes::{check_append_count, count_fitting, split_by_bytes};
pub use versions::{check_compatible, check_current};
