//! The relay's store, and documents, in an SQLite file. Any number of threads and processes of one
//! machine may share the file. It works with rusqlite 0.32 to 0.43.
//!
//! Append with [`app::Outbox`](crate::app::Outbox), and receive with an
//! [`app::Inbox`](crate::app::Inbox).

pub use postrider_store_sqlite::{
    SchemaOnOpen, SqliteConfig, SqliteStore, Synchronous, rusqlite, sqlite_error,
};
