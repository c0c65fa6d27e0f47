//! The SQL that reads tables for a snapshot, and an operator's requests for snapshots.

pub(crate) mod chunk;
pub(crate) mod heap;
pub(crate) mod request;
pub(crate) mod rights;
pub(crate) mod view;
