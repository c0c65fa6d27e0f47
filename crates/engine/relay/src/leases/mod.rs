//! Decides which relay works on which partition, and keeps that relay's leases alive.

pub(crate) mod coordinator;
mod free_partition;
pub(crate) mod keeper;
pub(crate) mod placement;
mod shares;
pub(crate) mod trust;
