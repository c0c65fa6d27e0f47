//! How to reach a PostgreSQL server, and what its errors mean.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead. What earlier
//! releases offered here keeps working, but new hidden items may change in any release.
//!
//! Invariant: SQL connections and replication connections find and trust a server in the same way.

mod address;
mod channel;
mod client;
pub mod codes;
mod dialects;
mod environment;
pub mod error;
mod hosts;
mod login;
mod password_file;
mod platform;
mod rules;
mod syntax;
mod text_settings;
mod tls;
mod token;

pub use address::{Address, Place, replace_database, replace_user};
pub use channel::Channel;
pub use client::{ClientTask, log_in};
pub use hosts::{Host, Hosts};
pub use postrider_transport::{AsyncStream, TlsConfig};
pub use syntax::has_address_form;
pub use text_settings::format_text_settings;
pub use tls::TlsMode;
