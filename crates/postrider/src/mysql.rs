//! The relay's store, and documents, in MySQL and MariaDB. It never reads the binlog.
//!
//! Append with [`app::Outbox`](crate::app::Outbox), and receive with an
//! [`app::Inbox`](crate::app::Inbox).

pub use postrider_store_mysql::{
    AuthConfig, AuthMethod, MySqlConfig, MySqlStore, SchemaOnOpen, TlsConfig, mysql_async,
    mysql_error,
};
