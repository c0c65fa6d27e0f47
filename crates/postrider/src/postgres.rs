//! The relay's store, and documents, in PostgreSQL 14 and newer.
//!
//! Append with [`app::Outbox`](crate::app::Outbox), and receive with an
//! [`app::Inbox`](crate::app::Inbox).

pub use postrider_store_postgres::{
    AuthConfig, AuthMethod, PayloadType, PostgresConfig, PostgresStore, SchemaOnOpen, TlsConfig,
    deadpool_postgres, postgres_error, tokio_postgres,
};
