//! Turns PostgreSQL's text of a value into JSON (docs/changes/types.md).
//!
//! Invariant: any bytes give valid JSON; a text that does not fit its type becomes a string in the
//! native envelope, and null in the others.

mod binary;
mod catalog;
mod debezium;
mod decimals;
mod defaults;
mod kind;
pub(crate) mod modes;
mod native;
mod scalars;
mod scan;
mod schemas;
mod temporal;
#[cfg(test)]
mod tests;
mod time;
pub(crate) mod type_cache;

pub(crate) use catalog::load_types;
pub(crate) use kind::ColumnType;
pub(crate) use scalars::write_string;
pub(crate) use schemas::{describe_enum, describe_field, describe_struct, set_schema_name};
