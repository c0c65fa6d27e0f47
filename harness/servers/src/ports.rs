//! Reserves ports for programs that bind them later.
//!
//! A port stays free until its server has started, so another caller could find it too. Therefore
//! the finder binds the UDP port with the same number. No other finder can bind that, in this
//! process or another, and it does not hinder a TCP server.
//!
//! Invariant: nobody gets a port that is among the newest reservations of a running process.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::{Mutex, PoisonError};

use crate::error::{Error, Result};
use crate::programs::random;

/// Below the ports that Linux gives to outgoing connections, so that a server that is stopped for
/// a while finds its port free again.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// Each reservation holds a file descriptor, so the oldest ones are released. This is enough for
/// eight Kafka clusters that start at once.
const MAX_RESERVATIONS: usize = 128;

static RESERVATIONS: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());

/// Returns a port on which nobody listens, and which no other caller gets.
///
/// # Errors
///
/// If no port is free.
pub fn reserve_port() -> Result<u16> {
    let span = u64::from(PORTS.end - PORTS.start);
    let draw = || u16::try_from(random() % span).expect("the span of the ports is a u16");
    let found = (0..1000).map(|_| PORTS.start + draw()).find(|port| try_reserve(*port));
    found.ok_or_else(|| Error::failed("finding a free port", format!("{PORTS:?} are all taken")))
}

/// Returns the loopback address with a [reserved port](reserve_port).
///
/// # Errors
///
/// If no port is free.
pub fn reserve_address() -> Result<SocketAddr> {
    Ok((Ipv4Addr::LOCALHOST, reserve_port()?).into())
}

fn try_reserve(port: u16) -> bool {
    let address = (Ipv4Addr::LOCALHOST, port);
    let Ok(reservation) = UdpSocket::bind(address) else { return false };
    if TcpListener::bind(address).is_err() {
        return false;
    }
    let mut reservations = RESERVATIONS.lock().unwrap_or_else(PoisonError::into_inner);
    if reservations.len() == MAX_RESERVATIONS {
        reservations.pop_front();
    }
    reservations.push_back(reservation);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_reserved_only_once_although_nobody_listens_on_it() {
        let port = reserve_port().unwrap();
        assert!(!try_reserve(port));
    }

    #[test]
    fn a_port_with_a_listener_is_not_reserved() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        assert!(!try_reserve(listener.local_addr().unwrap().port()));
    }
}
