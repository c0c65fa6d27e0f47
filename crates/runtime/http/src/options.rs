//! The limits of one server.
//!
//! Invariant: with the defaults, clients hold at most 128 file descriptors and 16 MiB of requests.

use std::time::Duration;

/// The limits of one server, and the names under which clients reach it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ServerOptions {
    /// The names that `Host` may have, without a port. IP addresses and `localhost` always pass.
    pub hosts: Vec<String>,
    /// The paths that answer `GET` and `HEAD` whatever the `Host` header says; none by default.
    /// Another web site can read these answers, so their handlers must look for
    /// [`UnknownHost`](crate::UnknownHost) before they add anything private.
    pub health_paths: &'static [&'static str],
    /// The most open connections; 128 by default, and at least 2. At the limit the server closes
    /// the connection that has waited longest for its client.
    pub max_connections: usize,
    /// The largest body of a request; 64 KiB by default.
    pub max_body_bytes: usize,
    /// How long a connection may take to send its next request's head; 30 s by default.
    pub head_timeout: Duration,
    /// How long the whole body may take after the head; 10 s by default.
    pub body_timeout: Duration,
    /// How long a client may stop reading a response; 30 s by default.
    pub write_timeout: Duration,
    /// Whether a server at `max_connections` leaves streaming answers open; not by default. Set it
    /// only if the handlers limit how many streams a client may have.
    pub keeps_streams: bool,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self {
            hosts: Vec::new(),
            health_paths: &[],
            max_connections: 128,
            max_body_bytes: 64 * 1024,
            head_timeout: Duration::from_secs(30),
            body_timeout: Duration::from_secs(10),
            write_timeout: Duration::from_secs(30),
            keeps_streams: false,
        }
    }
}
