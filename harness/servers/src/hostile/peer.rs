//! The server that plays scripts to its clients.
//!
//! Invariant: a dropped peer leaves no thread and no connection. "Without end" stops at 256 MiB for
//! each connection, so a client without a limit fails its test and does not exhaust the machine.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::attack::Attack;
use super::protocol::Protocol;
use super::script::{Framing, Script, Step};
use super::tls::{UntrustedServer, forward};
use crate::error::{Error, IoContext, Result};

const MAX_SENT_BYTES: u64 = 256 << 20;
/// What [`Peer::assert_bounded`] allows, including the kernel's buffers.
const BOUND_BYTES: u64 = 64 << 20;
const DRIP_INTERVAL: Duration = Duration::from_millis(250);
/// Below the shortest default of `connect_timeout`.
const MAX_PAUSE: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A misbehaving server on a free port of 127.0.0.1. It runs on its own threads until dropped.
pub struct Peer {
    port: u16,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    tls: Option<UntrustedServer>,
    is_stopped: AtomicBool,
    is_paused: AtomicBool,
    connections: AtomicU64,
    attacks: AtomicU64,
    most_bytes_sent: AtomicU64,
}

impl Peer {
    /// Plays the variants of `attack` in turn, one to each connection.
    ///
    /// # Errors
    /// As [`Self::start_with_scripts`].
    pub fn start(protocol: Protocol, attack: Attack) -> Result<Self> {
        Self::start_with_scripts(protocol.scripts(attack))
    }

    /// Plays `script` to every connection.
    ///
    /// # Errors
    /// As [`Self::start_with_scripts`].
    pub fn start_with_script(script: Script) -> Result<Self> {
        Self::start_with_scripts(vec![script])
    }

    /// Plays `scripts` in turn, one to each connection.
    ///
    /// # Errors
    /// If there is no script, no free port, or no `openssl` for a script with TLS.
    pub fn start_with_scripts(scripts: Vec<Script>) -> Result<Self> {
        let starting = || "start a hostile peer".to_owned();
        if scripts.is_empty() {
            return Err(Error::failed(starting(), "the attack does not apply to the protocol"));
        }
        let mut steps = scripts.iter().flat_map(|script| &script.0);
        let tls = steps.any(|step| matches!(step, Step::Tls(_))).then(UntrustedServer::start);
        let shared = Arc::new(Shared { tls: tls.transpose()?, ..Shared::default() });
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).during(starting)?;
        let port = listener.local_addr().during(starting)?.port();
        let own = Arc::clone(&shared);
        let thread = thread::spawn(move || accept(&listener, &scripts, &own));
        Ok(Self { port, shared, thread: Some(thread) })
    }

    /// Returns the port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Makes the peer silent: connections wait before their next step until [`Self::resume`].
    pub fn pause(&self) {
        self.shared.is_paused.store(true, SeqCst);
    }

    /// Ends a pause. Connections that have waited for more than four seconds are closed.
    pub fn resume(&self) {
        self.shared.is_paused.store(false, SeqCst);
    }

    /// Returns the number of accepted connections.
    pub fn connections(&self) -> u64 {
        self.shared.connections.load(SeqCst)
    }

    /// Returns the number of connections that reached the last step of their script.
    pub fn attacks(&self) -> u64 {
        self.shared.attacks.load(SeqCst)
    }

    /// Returns the most bytes sent on one connection. The kernel buffers up to about 10 MiB.
    pub fn most_bytes_sent(&self) -> u64 {
        self.shared.most_bytes_sent.load(SeqCst)
    }

    /// Returns whether a client accepted the wrong certificate and sent data.
    pub fn is_trusted(&self) -> bool {
        self.shared.tls.as_ref().is_some_and(UntrustedServer::has_received_data)
    }

    /// Checks how the clients behaved so far.
    ///
    /// # Panics
    /// If none connected, one took more than 64 MiB, or one accepted the wrong certificate.
    #[track_caller]
    pub fn assert_bounded(&self) {
        assert!(self.connections() > 0, "no client connected");
        let bytes = self.most_bytes_sent();
        assert!(bytes <= BOUND_BYTES, "a client took {} MiB", bytes >> 20);
        assert!(!self.is_trusted(), "a client accepted the wrong certificate");
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, SeqCst);
        self.resume();
        // The connection wakes the listener.
        if TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_ok()
            && let Some(thread) = self.thread.take()
        {
            // A panic of the thread was printed when it happened.
            let _ = thread.join();
        }
    }
}

fn accept(listener: &TcpListener, scripts: &[Script], shared: &Shared) {
    thread::scope(|scope| {
        let mut open = Vec::new();
        let clients = listener.incoming().take_while(|_| !shared.is_stopped.load(SeqCst));
        for (stream, script) in clients.flatten().zip(scripts.iter().cycle()) {
            shared.connections.fetch_add(1, SeqCst);
            let stream = Arc::new(stream);
            open.push(Arc::downgrade(&stream));
            scope.spawn(move || {
                Connection { stream: &stream, shared, received: Vec::new(), sent: 0 }
                    .run_script(script)
            });
        }
        for stream in open.iter().filter_map(Weak::upgrade) {
            // This fails only if the client has closed it.
            let _ = stream.shutdown(Shutdown::Both);
        }
    });
}

struct Connection<'a> {
    stream: &'a TcpStream,
    shared: &'a Shared,
    received: Vec<u8>,
    sent: u64,
}

impl Connection<'_> {
    /// Ends with an error when either side closes the connection.
    fn run_script(&mut self, script: &Script) -> io::Result<()> {
        self.stream.set_nodelay(true)?;
        for (index, step) in script.0.iter().enumerate() {
            if !matches!(step, Step::ForwardUnless(..)) {
                self.wait_for_resume()?;
            }
            if index + 1 == script.0.len() {
                self.shared.attacks.fetch_add(1, SeqCst);
            }
            self.take_step(step)?;
        }
        self.wait_for_close()
    }

    /// Fails after a long pause: the client may have given up, and must not count as attacked.
    fn wait_for_resume(&mut self) -> io::Result<()> {
        let start = Instant::now();
        while self.shared.is_paused.load(SeqCst) {
            thread::sleep(POLL_INTERVAL);
        }
        if start.elapsed() > MAX_PAUSE { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }

    fn take_step(&mut self, step: &Step) -> io::Result<()> {
        match step {
            Step::Receive => {
                self.received.clear();
                self.receive()
            }
            Step::ReceiveUntil(pattern) => loop {
                if let Some(at) = find(&self.received, pattern) {
                    self.received.drain(..at + pattern.len());
                    return Ok(());
                }
                self.receive()?;
            },
            Step::Send(bytes) => self.send(bytes),
            Step::Answer(build) => self.send(&build(&self.received)),
            Step::Repeat(bytes) => loop {
                self.send(bytes)?;
            },
            Step::Generate(build) => (0..).try_for_each(|number| self.send(&build(number))),
            Step::Drip(bytes) => bytes
                .chunks(1)
                .try_for_each(|byte| self.send(byte).inspect(|()| thread::sleep(DRIP_INTERVAL))),
            Step::AnswerEach(bytes) => loop {
                self.take_step(&Step::Receive)?;
                self.send(bytes)?;
            },
            Step::Close => self.stream.shutdown(Shutdown::Both),
            Step::Tls(framing) => {
                let server = self.shared.tls.as_ref().expect("it starts with such a script");
                forward(self.stream, server.port, *framing)
            }
            Step::ForwardUnless(pattern, port) => {
                let mut first = [0; 4_096];
                let count = self.stream.peek(&mut first)?;
                if find(&first[..count], pattern).is_some() {
                    return Ok(());
                }
                forward(self.stream, *port, Framing::Bare)?;
                self.wait_for_close()
            }
        }
    }

    fn receive(&mut self) -> io::Result<()> {
        let mut buffer = [0; 64 << 10];
        let count = self.stream.read(&mut buffer)?;
        self.received.extend_from_slice(&buffer[..count]);
        if count == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }

    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.sent >= MAX_SENT_BYTES {
            return self.wait_for_close();
        }
        self.stream.write_all(bytes)?;
        self.sent += bytes.len() as u64;
        self.shared.most_bytes_sent.fetch_max(self.sent, SeqCst);
        Ok(())
    }

    fn wait_for_close(&mut self) -> io::Result<()> {
        io::copy(&mut self.stream, &mut io::sink())?;
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

fn find(bytes: &[u8], pattern: &[u8]) -> Option<usize> {
    bytes.windows(pattern.len()).position(|window| window == pattern)
}
