//! Opens a TCP connection to a host. The caller sets the timeout.
//!
//! Invariant: an address that never answers does not use up the time of the other addresses.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpStream, lookup_host};

use crate::race::race_attempts;

/// How long an address is tried before the next one starts beside it (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);

/// Connects to the first address of `host` that answers, and turns Nagle's algorithm off.
///
/// # Errors
/// The resolver's error or, if no address answers, the error of the last address.
pub async fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = connect_to_any(lookup_host((host, port)).await?.collect()).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to the first of `addresses` that answers.
///
/// # Errors
/// If no address answers, the error of the last address.
pub async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let attempts: Vec<_> = addresses.into_iter().map(TcpStream::connect).collect();
    race_attempts(attempts, HEAD_START).await.map_err(|mut errors: Vec<io::Error>| {
        errors.pop().unwrap_or_else(|| {
            io::Error::new(ErrorKind::NotFound, "the host name resolves to no IP address")
        })
    })
}

/// Describes a refused or reset connection, or an unreachable host. Returns `None` for the rest.
pub fn describe_network_error(error: &io::Error) -> Option<&'static str> {
    Some(match error.kind() {
        ErrorKind::ConnectionRefused => "the connection was refused",
        ErrorKind::ConnectionReset
        | ErrorKind::ConnectionAborted
        | ErrorKind::BrokenPipe
        | ErrorKind::UnexpectedEof => "the connection was reset",
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => "the host cannot be reached",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn an_address_that_swallows_everything_costs_a_moment() {
        let full = TcpSocket::new_v4().expect("a socket");
        full.bind("127.0.0.1:0".parse().expect("an address")).expect("bound");
        let full = full.listen(1).expect("listening");
        let silent = full.local_addr().expect("bound");
        // The listener accepts nothing, so connections get no answer once its backlog is full.
        let short = Duration::from_millis(200);
        let mut queue = Vec::new();
        while let Ok(connected) = timeout(short, TcpStream::connect(silent)).await {
            queue.push(connected);
        }
        let good = TcpListener::bind("127.0.0.1:0").await.expect("listening");
        let good = good.local_addr().map(|address| (good, address)).expect("bound");
        let reached = timeout(Duration::from_secs(20), connect_to_any(vec![silent, good.1]));
        let reached = reached.await.expect("in time").expect("connected");
        assert_eq!(reached.peer_addr().ok(), Some(good.1));
    }
}
