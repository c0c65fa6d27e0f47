//! A proxy that reads the frames of a broker's protocol, and holds, changes or answers some.
//!
//! Invariant: a frame that the [`Protocol`] passes arrives whole and in order. A held request
//! reaches the server when it is released, even if its client is gone by then.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};

use crate::error::Result;
use crate::listener::Listener;
use crate::wait;

/// No test sends a larger frame, so a larger length shows that the peer speaks another protocol.
const MAX_FRAME_BYTES: usize = 256 << 20;
const READ_BYTES: usize = 64 << 10;

/// The framing of a protocol, and the faults that a test has planned for all connections.
pub trait Protocol: Default + Send + 'static {
    /// The scheme of a server's URL.
    const SCHEME: &str;
    /// What the protocol remembers of one connection.
    type Session: Default + Send;

    /// Returns the length of the first frame, once `bytes` are enough to know it.
    fn measure_frame(bytes: &[u8]) -> Option<usize>;

    /// Returns whether this request waits while the proxy holds.
    fn can_hold(&mut self, request: &[u8]) -> bool;

    /// Decides what happens to a frame from the client.
    fn handle_request(&mut self, session: &mut Self::Session, request: Vec<u8>) -> Action;

    /// Decides what happens to a frame from the server.
    fn handle_response(&mut self, session: &mut Self::Session, response: Vec<u8>) -> Action;
}

/// What the proxy does with a frame.
pub enum Action {
    /// Sends these bytes in its place.
    Pass(Vec<u8>),
    /// Sends nothing.
    Discard,
    /// Answers in the server's place.
    Answer {
        /// What the client gets.
        to_client: Vec<u8>,
        /// What the server gets in place of the request, which may be nothing.
        to_server: Vec<u8>,
    },
    /// Closes the connection on both sides.
    Cut,
}

impl Action {
    /// Answers in the server's place, and sends the server nothing.
    pub fn answer(to_client: Vec<u8>) -> Self {
        Self::Answer { to_client, to_server: Vec::new() }
    }
}

/// Puts the length of `bytes` before them, in four bytes.
pub fn add_size(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).expect("a frame is below 4 GiB").to_be_bytes(), bytes].concat()
}

/// Measures a frame that begins with the length of its rest, in four bytes.
pub fn measure_sized_frame(bytes: &[u8]) -> Option<usize> {
    Some(4 + u32::from_be_bytes(*bytes.first_chunk()?) as usize)
}

/// The faults that requests with events will meet.
pub struct Faults<Id, Fault> {
    /// So many of the next requests meet this fault.
    pub next: Option<(u32, Fault)>,
    /// Each of these events meets its fault whenever it is sent.
    pub poisoned: HashMap<Id, Fault>,
}

impl<Id, Fault> Default for Faults<Id, Fault> {
    fn default() -> Self {
        Self { next: None, poisoned: HashMap::new() }
    }
}

impl<Id: ToString, Fault: Copy> Faults<Id, Fault> {
    /// Returns the fault for a request, with the id of the poisoned event that it contains, if any.
    pub fn take(&mut self, request: &[u8]) -> Option<(Fault, Option<&Id>)> {
        let contains = |id: String| request.windows(id.len()).any(|part| part == id.as_bytes());
        if let Some((id, fault)) = self.poisoned.iter().find(|(id, _)| contains(id.to_string())) {
            return Some((*fault, Some(id)));
        }
        let (times, fault) = self.next.as_mut().filter(|(times, _)| *times > 0)?;
        *times -= 1;
        Some((*fault, None))
    }
}

/// How many connections a proxy has had.
#[derive(Debug, Clone, Copy, Default)]
pub struct Connections {
    /// All of them.
    pub accepted: usize,
    /// Those that have ended.
    pub ended: usize,
    /// The most that were open at one time.
    pub most_open: usize,
}

#[derive(Default)]
struct Traffic {
    connections: Connections,
    /// So many of the first connections pass nothing.
    silenced: usize,
    is_holding: bool,
}

#[derive(Default)]
struct Shared<P> {
    plan: Mutex<P>,
    traffic: Mutex<Traffic>,
    held: watch::Sender<bool>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A proxy in front of one server. It ends, with its connections, when it is dropped.
pub struct FaultProxy<P> {
    shared: Arc<Shared<P>>,
    listener: Listener,
}

impl<P: Protocol> FaultProxy<P> {
    /// Listens on a free port of 127.0.0.1.
    ///
    /// # Errors
    ///
    /// If it can't listen.
    pub fn start(server: SocketAddr) -> Result<Self> {
        let shared = Arc::<Shared<P>>::default();
        let own = Arc::clone(&shared);
        let listener = Listener::start(move |client| serve(client, server, Arc::clone(&own)))?;
        Ok(Self { shared, listener })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.listener.address
    }

    /// What clients connect to.
    pub fn url(&self) -> String {
        format!("{}://{}", P::SCHEME, self.address())
    }

    /// The planned faults, and what the protocol has counted.
    pub fn plan(&self) -> MutexGuard<'_, P> {
        lock(&self.shared.plan)
    }

    /// Its connections so far.
    pub fn connections(&self) -> Connections {
        lock(&self.shared.traffic).connections
    }

    /// Makes the open connections pass nothing more, not even the server's close. New ones work.
    pub fn silence_all(&self) {
        let mut traffic = lock(&self.shared.traffic);
        traffic.silenced = traffic.connections.accepted;
    }

    /// Stops each connection at its next request that [`Protocol::can_hold`] selects.
    pub fn hold(&self) {
        lock(&self.shared.traffic).is_holding = false;
        self.shared.held.send_replace(true);
    }

    /// Ends [`Self::hold`].
    pub fn release(&self) {
        self.shared.held.send_replace(false);
    }

    /// Returns whether the last [`Self::hold`] has stopped a request.
    pub fn is_holding(&self) -> bool {
        lock(&self.shared.traffic).is_holding
    }

    /// Waits until a request is held, and fails the test after [`wait::DEADLINE`].
    pub async fn wait_until_holding(&self) {
        wait::until("the proxy holds a request", async || self.is_holding()).await;
    }
}

async fn serve<P: Protocol>(mut client: TcpStream, server: SocketAddr, shared: Arc<Shared<P>>) {
    let number = {
        let counts = &mut lock(&shared.traffic).connections;
        counts.accepted += 1;
        counts.most_open = counts.most_open.max(counts.accepted - counts.ended);
        counts.accepted
    };
    if let Ok(mut server) = TcpStream::connect(server).await {
        // Otherwise a small frame waits for the acknowledgement of the one before.
        let _ = client.set_nodelay(true);
        let _ = server.set_nodelay(true);
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let (answers, forged) = mpsc::unbounded_channel();
        let connection = Connection { number, shared: &shared, session: Mutex::default(), answers };
        // Whichever direction ends first ends the connection on both sides.
        tokio::select! {
            _ = connection.forward_requests(FrameReader::new(from_client), to_server) => {}
            _ = connection.forward_responses(FrameReader::new(from_server), to_client, forged) => {}
        }
    }
    lock(&shared.traffic).connections.ended += 1;
}

struct Connection<'a, P: Protocol> {
    /// The first connection has 1.
    number: usize,
    shared: &'a Shared<P>,
    session: Mutex<P::Session>,
    answers: mpsc::UnboundedSender<Vec<u8>>,
}

impl<P: Protocol> Connection<'_, P> {
    fn is_silenced(&self) -> bool {
        self.number <= lock(&self.shared.traffic).silenced
    }

    /// Returns the bytes to pass on. An error ends the connection.
    fn apply(&self, decide: impl FnOnce(&mut P, &mut P::Session) -> Action) -> io::Result<Vec<u8>> {
        match decide(&mut lock(&self.shared.plan), &mut lock(&self.session)) {
            Action::Pass(bytes) => Ok(bytes),
            Action::Discard => Ok(Vec::new()),
            Action::Answer { to_client, to_server } => {
                self.answers.send(to_client).map_err(io::Error::other)?;
                Ok(to_server)
            }
            Action::Cut => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }

    async fn forward_requests(
        &self,
        mut from: FrameReader<'_>,
        mut to: WriteHalf<'_>,
    ) -> io::Result<()> {
        let mut held = self.shared.held.subscribe();
        loop {
            let request = from.read(P::measure_frame).await?;
            if self.is_silenced() {
                continue;
            }
            if lock(&self.shared.plan).can_hold(&request) && *held.borrow() {
                lock(&self.shared.traffic).is_holding = true;
                held.wait_for(|held| !held).await.map_err(io::Error::other)?;
            }
            let bytes = self.apply(|plan, session| plan.handle_request(session, request))?;
            to.write_all(&bytes).await?;
        }
    }

    async fn forward_responses(
        &self,
        mut from: FrameReader<'_>,
        mut to: WriteHalf<'_>,
        mut forged: mpsc::UnboundedReceiver<Vec<u8>>,
    ) -> io::Result<()> {
        loop {
            let bytes = tokio::select! {
                biased;
                Some(answer) = forged.recv() => answer,
                response = from.read(P::measure_frame) => match response {
                    Ok(_) if self.is_silenced() => continue,
                    Err(_) if self.is_silenced() => break,
                    response => {
                        let response = response?;
                        self.apply(|plan, session| plan.handle_response(session, response))?
                    }
                },
            };
            if to.write_all(&bytes).await.is_err() {
                break;
            }
        }
        // The other direction ends the connection, after the last request of the client.
        std::future::pending().await
    }
}

struct FrameReader<'a> {
    from: ReadHalf<'a>,
    buffer: Vec<u8>,
    /// So many bytes of the buffer were returned already.
    used: usize,
}

impl<'a> FrameReader<'a> {
    fn new(from: ReadHalf<'a>) -> Self {
        Self { from, buffer: Vec::new(), used: 0 }
    }

    /// Reads the next frame. A cancelled call loses nothing.
    async fn read(&mut self, measure: fn(&[u8]) -> Option<usize>) -> io::Result<Vec<u8>> {
        loop {
            let rest = &self.buffer[self.used..];
            let length = measure(rest);
            if length > Some(MAX_FRAME_BYTES) {
                return Err(io::ErrorKind::InvalidData.into());
            }
            if let Some(frame) = length.and_then(|length| rest.get(..length)) {
                self.used += frame.len();
                return Ok(frame.to_vec());
            }
            self.buffer.drain(..std::mem::take(&mut self.used));
            self.buffer.reserve(READ_BYTES);
            if self.from.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}
