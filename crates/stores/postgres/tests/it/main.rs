//! The store against real servers, PostgreSQL 15 and 18.

#![expect(
    clippy::disallowed_methods,
    reason = "tests drive connections and tasks as an application does"
)]

mod adopted;
mod adopted_migrations;
mod advice;
mod aged;
mod any_table;
mod append;
mod applications;
mod audit;
mod batches;
mod by_sql;
mod cancelled;
mod catalogue;
mod checkpoint_round;
mod conformance;
mod connections;
mod copies;
mod cut;
mod deleted_rows;
mod documents;
mod errors;
mod event_ids;
mod failover;
#[cfg(feature = "kind")]
mod fleet;
mod function_pages;
mod hostile;
mod hostile_names;
mod keep_triggers;
mod kept_numbers;
mod later;
mod leases;
mod locks;
mod many_keys;
mod moved_keys;
mod neighbours;
#[cfg(feature = "kind")]
mod outbox_only;
mod pooler;
mod prepared;
mod progress;
mod quiet;
mod race;
mod restore;
mod retention;
mod rights;
mod roles;
mod row_security;
mod schema_files;
mod segments;
mod serialised;
mod settings;
mod shadows;
mod support;
mod table_trust;
#[cfg(feature = "kind")]
mod taken_names;
mod ticks;
mod tls;
#[cfg(feature = "kind")]
mod tool_upgrade;
mod upgrade;
mod upgrade_keys;
mod upgrade_rights;
mod values;
mod waiting_reads;
mod wal_retention;
mod withheld;
