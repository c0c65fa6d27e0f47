//! A man in the middle who knows a little of the protocol: he knows events and spoils some.
//!
//! What lives here: passing on, holding, breaking off, losing answers, refusing. What does not: a
//! broker; the real one stands behind him, and he tells clients that it is where he is; the
//! protocol (`harness/servers/src/kafka/protocol.rs`).
//! Invariant: what he does not spoil goes through unchanged but for that. A request that he spoiled
//! is spoiled whenever the client sends it again.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use postrider_conformance::sink::ReceiverFault;
use postrider_core::EventId;
use postrider_servers::kafka::Tenant;
use postrider_servers::kafka::protocol::{self, ProduceRequest};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::NOTES;

const END_TXN: [u8; 2] = [0, 26];
const HOST: &str = "127.0.0.1";
/// A name that the sink takes for another machine's, though the resolver reads it as 127.0.0.1.
/// It is as long as [`HOST`].
pub(crate) const ELSEWHERE: &str = "127.0.001";

/// The faults that the proxy injects.
#[derive(Default)]
pub(crate) struct FaultPlan {
    next: Option<(u32, ReceiverFault)>,
    pub(crate) poisoned: HashMap<EventId, ReceiverFault>,
    pub(crate) waiting: bool,
    /// So many requests with events pass although he holds.
    pub(crate) unheld: usize,
    /// Requests that he spoiled before.
    spoiled: HashMap<u64, ReceiverFault>,
    /// Requests with events that passed him.
    pub(crate) requests: usize,
    /// Answers every request with events so, as the broker's own code.
    pub(crate) refusal: Option<i16>,
    /// The same, once.
    pub(crate) next_refusal: Option<i16>,
    /// Tells clients that the broker is at [`ELSEWHERE`].
    pub(crate) elsewhere: bool,
    /// Loses every answer to the end of a transaction.
    pub(crate) loses_ends: bool,
    /// He holds the ends of transactions, not events.
    pub(crate) holds_ends: bool,
    /// Ends the connection instead of passing on the next answer to events, once.
    pub(crate) cut_next: bool,
}

impl FaultPlan {
    /// Spoils the next requests. One that is refused is sent once more, alone.
    pub(crate) fn spoil_next(&mut self, times: u32, fault: ReceiverFault) {
        let each = if matches!(fault, ReceiverFault::Refusing) { 2 } else { 1 };
        self.next = Some((times * each, fault));
    }

    /// The same; an event that is sent in a transaction by itself is not sent once more.
    pub(crate) fn spoil_next_transactions(&mut self, times: u32, fault: ReceiverFault) {
        self.next = Some((times, fault));
    }

    /// Whether the request is not to be held.
    fn take_pass(&mut self) -> bool {
        let passes = self.unheld > 0;
        self.unheld = self.unheld.saturating_sub(1);
        self.waiting |= !passes;
        passes
    }

    fn take_fault(&mut self, request: &[u8]) -> Option<ReceiverFault> {
        let mut hash = DefaultHasher::new();
        // All but the number that tells the client which answer is whose.
        (&request[..4], &request[8..]).hash(&mut hash);
        let hash = hash.finish();
        if let Some(fault) = self.spoiled.get(&hash) {
            return Some(*fault);
        }
        let contains = |id: &EventId| {
            let id = id.to_string();
            request.windows(id.len()).any(|part| part == id.as_bytes())
        };
        let poisoned = self.poisoned.iter().find(|(id, _)| contains(id)).map(|(_, fault)| *fault);
        let fault = poisoned.or_else(|| {
            let (times, fault) = self.next.as_mut().filter(|(times, _)| *times > 0)?;
            *times -= 1;
            Some(*fault)
        })?;
        self.spoiled.insert(hash, fault);
        Some(fault)
    }
}

pub(crate) struct FaultProxy {
    /// The broker, at his address.
    pub(crate) broker: Tenant,
    plan: Arc<Mutex<FaultPlan>>,
    held: watch::Sender<bool>,
    _connections: JoinSet<()>,
}

impl FaultProxy {
    pub(crate) async fn start(broker: &Tenant) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let server = broker.address;
        let mut broker = broker.clone();
        broker.address = listener.local_addr().expect("bound");
        let port = broker.address.port();
        let plan: Arc<Mutex<FaultPlan>> = Arc::default();
        let (held, holding) = watch::channel(false);
        let shared = Arc::clone(&plan);
        let mut connections = JoinSet::new();
        connections.spawn(async move {
            let mut open = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let shared = Arc::clone(&shared);
                let holding = holding.clone();
                open.spawn(serve_connection(client, server, port, shared, holding));
            }
        });
        Self { broker, plan, held, _connections: connections }
    }

    /// Waits until a request is held.
    pub(crate) async fn wait_until_holding(&self) {
        while !self.plan().waiting {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) fn plan(&self) -> MutexGuard<'_, FaultPlan> {
        self.plan.lock().expect("not poisoned")
    }

    pub(crate) fn hold(&self, held: bool) {
        self.held.send_replace(held);
    }
}

/// What the way up tells the way down.
enum ProxyCommand {
    /// The answer of this request is to be lost.
    Lose(i32),
    /// An answer of his own.
    Say(Vec<u8>),
}

async fn serve_connection(
    client: TcpStream,
    server: SocketAddr,
    port: u16,
    plan: Arc<Mutex<FaultPlan>>,
    held: watch::Receiver<bool>,
) {
    let Ok(behind) = TcpStream::connect(server).await else { return };
    // Else a frame waits for the acknowledgement of its length.
    let _ = client.set_nodelay(true);
    let _ = behind.set_nodelay(true);
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = behind.into_split();
    let (words, heard) = mpsc::unbounded_channel();
    // Whichever ends first ends the connection, on both sides.
    tokio::select! {
        _ = forward_requests(from_client, to_server, &plan, held, words) => {}
        _ = forward_responses(from_server, to_client, heard, (server.port(), port), &plan) => {}
    }
}

async fn forward_requests(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    plan: &Mutex<FaultPlan>,
    mut held: watch::Receiver<bool>,
    words: mpsc::UnboundedSender<ProxyCommand>,
) -> io::Result<()> {
    loop {
        let request = protocol::read(&mut from).await?;
        let of_events = |produce: &ProduceRequest| !produce.topic().starts_with(NOTES.as_bytes());
        let produce = ProduceRequest::read(&request).filter(of_events);
        let is_held = {
            let mut plan = plan.lock().expect("not poisoned");
            let is_kind =
                if plan.holds_ends { request.starts_with(&END_TXN) } else { produce.is_some() };
            is_kind && !plan.take_pass()
        };
        if is_held {
            held.wait_for(|held| !held).await.map_err(io::Error::other)?;
        }
        if let Some(parsed) = produce {
            let (fault, refusal, cut) = {
                let mut plan = plan.lock().expect("not poisoned");
                plan.requests += 1;
                let cut = std::mem::take(&mut plan.cut_next);
                (plan.take_fault(&request), plan.next_refusal.take().or(plan.refusal), cut)
            };
            if cut {
                let _ = words.send(ProxyCommand::Lose(parsed.correlation()));
            }
            match (fault, refusal) {
                (None, Some(code)) => {
                    let _ = words.send(ProxyCommand::Say(parsed.answer(code)));
                    continue;
                }
                (None, None) => {}
                (Some(ReceiverFault::Refusing), _) => {
                    let _ = words.send(ProxyCommand::Say(parsed.answer(protocol::INVALID_RECORD)));
                    continue;
                }
                (Some(ReceiverFault::LosingConfirms), _) => {
                    let _ = words.send(ProxyCommand::Lose(parsed.correlation()));
                }
                (Some(_), _) => return Ok(()),
            }
        }
        if request.starts_with(&END_TXN) && plan.lock().expect("not poisoned").loses_ends {
            let number = protocol::read_correlation_id(&request[4..]).expect("a request");
            let _ = words.send(ProxyCommand::Lose(number));
        }
        protocol::write(&mut to, &request).await?;
    }
}

async fn forward_responses(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut heard: mpsc::UnboundedReceiver<ProxyCommand>,
    (theirs, own): (u16, u16),
    plan: &Mutex<FaultPlan>,
) -> io::Result<()> {
    let mut lost = HashSet::new();
    let (frames, mut answers) = mpsc::unbounded_channel();
    let reading = async move {
        while let Ok(answer) = protocol::read(&mut from).await {
            if frames.send(answer).is_err() {
                break;
            }
        }
    };
    let writing = async move {
        loop {
            tokio::select! {
                biased;
                Some(word) = heard.recv() => match word {
                    ProxyCommand::Lose(correlation) => { lost.insert(correlation); }
                    ProxyCommand::Say(answer) => protocol::write(&mut to, &answer).await?,
                },
                answer = answers.recv() => {
                    let Some(mut answer) = answer else { return Ok(()) };
                    if protocol::read_correlation_id(&answer).is_some_and(|of| lost.contains(&of)) {
                        return Ok(());
                    }
                    let elsewhere = plan.lock().expect("not poisoned").elsewhere;
                    let host = if elsewhere { ELSEWHERE } else { HOST };
                    protocol::rewrite_address(&mut answer, theirs, (host, own));
                    protocol::write(&mut to, &answer).await?;
                }
            }
        }
    };
    tokio::select! {
        () = reading => Ok(()),
        written = writing => written,
    }
}
