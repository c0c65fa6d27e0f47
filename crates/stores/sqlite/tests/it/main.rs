//! The SQLite store against real files: one binary for all of its tests.

mod append;
mod applications;
mod attacks;
mod catalogue;
mod conformance;
mod documents;
mod emptied;
mod errors;
mod feed;
#[cfg(feature = "kind")]
mod fleet;
mod inbox;
mod later;
mod load;
mod plain_sql;
mod processes;
mod relay;
#[cfg(unix)]
mod replaced;
mod support;
mod wakeup;
