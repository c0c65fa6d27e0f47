//! An HTTP/1.1 server with timeouts, limits and origin checks, for ports that strangers and
//! browsers can reach.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead.
//!
//! Invariant: a handler only sees a complete request that no other web site has sent, except at the
//! paths in `ServerOptions::health_paths`.

mod guard;
mod options;
mod server;
mod token;
mod write_timeout;

pub use guard::{UnknownHost, guard};
pub use options::ServerOptions;
pub use server::{Connection, Handshake, serve, serve_with_handshake};
pub use token::{check_token, read_bearer_token};
