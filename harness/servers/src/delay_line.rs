//! A TCP proxy that adds latency and, unlike `proxy.rs`, does not limit the bandwidth by it.
//!
//! It uses threads, because a runtime's timers round up to milliseconds.
//! Invariant: the server's bytes arrive unchanged and in order, each late by the same time.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

const BUFFER_BYTES: usize = 64 << 10;

/// A line to one server. Dropping it closes its port; connections last until a side ends them.
pub struct DelayLine {
    address: SocketAddr,
    route: Option<Arc<Route>>,
}

struct Route {
    upstream: SocketAddr,
    delay: Duration,
    bursts: Option<Sender<Vec<u8>>>,
}

impl DelayLine {
    /// Listens on a free port of 127.0.0.1, and adds `delay` to each round trip to `upstream`.
    /// `bursts` gets whatever a client has sent between two answers.
    ///
    /// # Errors
    ///
    /// If it can't listen.
    pub fn start(
        upstream: SocketAddr,
        delay: Duration,
        bursts: Option<Sender<Vec<u8>>>,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let route = Arc::new(Route { upstream, delay, bursts });
        let weak = Arc::downgrade(&route);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Some(route) = weak.upgrade() else { return };
                let route = Route { bursts: route.bursts.clone(), ..*route };
                thread::spawn(move || route.serve(&client));
            }
        });
        Ok(Self { address, route: Some(route) })
    }

    /// Where clients connect.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        self.route = None;
        // Wakes the listener, which then ends.
        let _ = TcpStream::connect(self.address);
    }
}

impl Route {
    fn serve(&self, client: &TcpStream) -> io::Result<()> {
        let mut server = &TcpStream::connect(self.upstream)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let burst = &Mutex::new(Vec::new());
        let (delayed, answers) = channel();
        thread::scope(|scope| {
            scope.spawn(move || {
                read_while(server, |bytes| {
                    delayed.send((Instant::now() + self.delay, bytes.to_vec())).is_ok()
                });
            });
            scope.spawn(move || self.write_answers(client, &answers, burst));
            read_while(client, |bytes| {
                if self.bursts.is_some() {
                    burst.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(bytes);
                }
                server.write_all(bytes).is_ok()
            });
            server.shutdown(Shutdown::Both)
        })
    }

    fn write_answers(
        &self,
        mut client: &TcpStream,
        answers: &Receiver<(Instant, Vec<u8>)>,
        burst: &Mutex<Vec<u8>>,
    ) -> io::Result<()> {
        for (due, bytes) in answers {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if let Some(bursts) = &self.bursts {
                let mut burst = burst.lock().unwrap_or_else(PoisonError::into_inner);
                // Nobody may be listening any more.
                let _ = bursts.send(std::mem::take(&mut *burst));
            }
            client.write_all(&bytes)?;
        }
        client.shutdown(Shutdown::Both)
    }
}

/// Reads until the connection ends, or `take` returns false.
fn read_while(mut from: &TcpStream, mut take: impl FnMut(&[u8]) -> bool) {
    let mut buffer = vec![0; BUFFER_BYTES];
    while from.read(&mut buffer).is_ok_and(|read| read > 0 && take(&buffer[..read])) {}
}
