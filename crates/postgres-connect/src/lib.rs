//! How to reach a PostgreSQL server, and what its errors mean.
//!
//! What lives here: URLs, TLS modes, trying several hosts, and the table of error codes. What does
//! not: SQL, a pool (the store), or replication (`postrider-postgres-replication`).
//! Invariant: SQL connections and replication connections find and trust a server in the same way.

mod address;
pub mod error;
mod hosts;
mod tls;

pub use address::{Address, Place};
pub use hosts::{Host, Hosts};
pub use postrider_transport::TlsConfig;
pub use tls::TlsMode;
