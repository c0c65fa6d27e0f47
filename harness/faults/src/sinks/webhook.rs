//! The destination for `webhook`: an HTTP receiver that verifies, records and misbehaves.
//!
//! What lives here: listening, and the life of a connection. What does not: reading a request
//! (`request.rs`) and choosing an answer (`answer.rs`).
//! Invariant: an event counts as delivered from the moment at which the receiver decided to take
//! it, also when it then answers nothing; what it refuses is never counted.
//!
//! It speaks HTTP/1.1 on plain sockets, because resetting a connection between two bytes is what a
//! server library is made to avoid.

use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{Clock, EventId, Secret, Timestamp};
use postrider_relay::SystemClock;
use postrider_sink_webhook::verify::Verifier;

use super::kind::{SinkKind, Start};
use crate::answer::{Answer, AnswerPicker};
use crate::deliveries::{Deliveries, Delivery, DeliveryPosition, Mark};
use crate::destination::Destination;
use crate::relays::{START_NUMBER, Target};
use crate::request::{RELAY_HEADER, RequestHeaders, read_head};
use crate::schedule::{Outage, Schedule, SinkProfile, create_rng};

/// `--sink webhook`.
pub const KIND: SinkKind = SinkKind {
    profile: SinkProfile::new("webhook"),
    about: "HTTP requests to a receiver that verifies, and misbehaves on purpose",
    start: Start::Own(|schedule, _| Ok(Box::new(Receiver::start_for(schedule)?))),
};

/// Signs and verifies in every schedule: 32 bytes of no secrecy at all.
const SIGNING_KEY: &str = "whsec_ZmF1bHRzZmF1bHRzZmF1bHRzZmF1bHRzZmF1bHRzISE=";
/// A moved clock signs with its own time.
const MOVED_TOLERANCE: Duration = Duration::from_secs(60 * 86_400);
/// How long a connection may stay silent: longer than any relay waits for an answer.
const SILENCE: Duration = Duration::from_secs(20);

/// A running receiver.
pub struct Receiver {
    address: SocketAddr,
    shared: Arc<Shared>,
    listening: Option<JoinHandle<()>>,
}

struct Shared {
    state: Mutex<State>,
    verifier: Verifier,
    stopping: AtomicBool,
}

struct State {
    arrived: Deliveries,
    requests: Vec<(EventId, Timestamp)>,
    count: u64,
    answers: AnswerPicker,
}

impl Shared {
    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Receiver {
    /// Listens on a free port of the loopback interface.
    ///
    /// # Errors
    /// When there is none.
    pub fn start(verifier: Verifier, answers: AnswerPicker) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").context("bind the receiver")?;
        let address = listener.local_addr().context("bind the receiver")?;
        let state =
            State { arrived: Deliveries::default(), requests: Vec::new(), count: 0, answers };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            verifier,
            stopping: AtomicBool::new(false),
        });
        let for_listener = Arc::clone(&shared);
        let listening = std::thread::spawn(move || listen(&listener, &for_listener));
        Ok(Self { address, shared, listening: Some(listening) })
    }

    fn start_for(schedule: &Schedule) -> Result<Self> {
        let mut verifier = Verifier::new(&[Secret::new(SIGNING_KEY)])?;
        if schedule.movable_clock {
            verifier = verifier.tolerance(MOVED_TOLERANCE);
        }
        let rng = create_rng(schedule.seed, schedule.index, "answers");
        Self::start(verifier, AnswerPicker::new(schedule.moods, rng))
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Refuses every request with `status`, until [`heal`](Self::heal).
    pub fn refuse_all(&self, status: u16) {
        self.shared.lock_state().answers.status = Some(status);
    }

    /// Returns the events that arrived after the first `count`.
    pub fn list_messages_after(&self, count: usize) -> Vec<ReceivedMessage> {
        let state = self.shared.lock_state();
        state.arrived.deliveries.iter().skip(count).map(|one| one.message.clone()).collect()
    }
}

impl Destination for Receiver {
    fn list_targets(&self, name: &'static str) -> Vec<(&'static str, Target)> {
        let settings = format!(
            "kind = \"webhook\"\nurl = \"http://{}/\"\nallow_private = true\n\
             signing_keys = [\"{SIGNING_KEY}\"]\n\
             headers = {{ {RELAY_HEADER} = \"{START_NUMBER}\" }}\n\
             timeout = \"1500ms\"\nconcurrency = 8\n",
            self.address
        );
        vec![(name, Target::Sink(settings))]
    }

    fn mark(&self) -> Result<Option<Mark>> {
        Ok(Some(Mark::Count(self.shared.lock_state().count)))
    }

    fn read_deliveries(&self) -> Result<Deliveries> {
        Ok(self.shared.lock_state().arrived.clone())
    }

    fn list_requests(&self) -> Vec<(EventId, Timestamp)> {
        self.shared.lock_state().requests.clone()
    }

    fn set_outage(&self, outage: Option<Outage>) -> Result<()> {
        self.shared.lock_state().answers.outage = outage;
        Ok(())
    }

    fn heal(&self) -> Result<()> {
        self.shared.lock_state().answers.heal();
        Ok(())
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
        // Wakes the listener; a failure means that it has ended already.
        let _ = TcpStream::connect(self.address);
        if let Some(listening) = self.listening.take() {
            let _ = listening.join();
        }
    }
}

fn listen(listener: &TcpListener, shared: &Arc<Shared>) {
    for stream in listener.incoming() {
        if shared.stopping.load(Ordering::SeqCst) {
            return;
        }
        let Ok(stream) = stream else { continue };
        let shared = Arc::clone(shared);
        // Ends by itself when the peer closes, or by its time-out.
        std::thread::spawn(move || {
            // A broken connection is the peer's business: it sends again.
            let _ = serve(&stream, &shared);
        });
    }
}

/// Serves one connection until either side ends it.
fn serve(stream: &TcpStream, shared: &Shared) -> std::io::Result<()> {
    stream.set_read_timeout(Some(SILENCE))?;
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    if shared.lock_state().answers.outage == Some(Outage::Refused) {
        return reset(stream);
    }
    while let Some(head) = read_head(&mut reader)? {
        let (begun, cut) = {
            let mut state = shared.lock_state();
            state.count += 1;
            (state.count - 1, state.answers.should_cut_before_body())
        };
        if cut {
            return reset(stream);
        }
        let mut body = vec![0; head.length];
        reader.read_exact(&mut body)?;
        let Some((id, answer)) = take(shared, head, body, begun) else {
            send_answer(stream, shared, None, UNTRUSTED)?;
            continue;
        };
        if !send_answer(stream, shared, Some(id), answer)? {
            return Ok(());
        }
    }
    Ok(())
}

/// Verifies a request, chooses the answer and remembers what was taken.
fn take(
    shared: &Shared,
    head: RequestHeaders,
    body: Vec<u8>,
    begun: u64,
) -> Option<(EventId, Answer)> {
    if head.is_of_a_stranger() {
        return None;
    }
    let verified = head.verify(&shared.verifier, &body);
    let mut state = shared.lock_state();
    let (id, relay) = match verified {
        Ok(found) => found,
        Err(error) => {
            state.arrived.unreadable.push(format!("{error:#}"));
            return None;
        }
    };
    state.requests.push((id, SystemClock.now()));
    let answer = state.answers.choose(*id.as_uuid());
    if answer.is_accepted() {
        state.count += 1;
        let place = DeliveryPosition::Request { begun, relay };
        let message = head.into_message(id, body);
        state.arrived.deliveries.push(Delivery { message, place });
        if answer.is_unconfirmed() {
            state.arrived.withheld.push(id);
        }
    }
    Some((id, answer))
}

/// Gives the answer; says whether the connection goes on.
fn send_answer(
    stream: &TcpStream,
    shared: &Shared,
    id: Option<EventId>,
    answer: Answer,
) -> std::io::Result<bool> {
    let mut writer = stream;
    match answer {
        Answer::Confirm => writer.write_all(CONFIRMED).map(|()| true),
        Answer::ConfirmAndClose => writer.write_all(CONFIRMED).map(|()| false),
        Answer::Late(delay) => {
            std::thread::sleep(delay);
            let gone = is_peer_closed(stream)?;
            let sent = writer.write_all(CONFIRMED);
            if gone || sent.is_err() {
                shared.lock_state().arrived.withheld.extend(id);
            }
            sent.map(|()| !gone)
        }
        Answer::Status(status, more) => {
            let text = format!("HTTP/1.1 {status} Refused\r\n{more}content-length: 0\r\n\r\n");
            writer.write_all(text.as_bytes()).map(|()| true)
        }
        Answer::TakeAndReset => reset(stream).map(|()| false),
        Answer::TakeAndSaySilence => {
            // Held until the peer gives up.
            let mut reader = stream;
            let _ = reader.read(&mut [0; 1]);
            Ok(false)
        }
    }
}

const UNTRUSTED: Answer = Answer::Status(401, "");
const CONFIRMED: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";

/// Closes with a reset instead of a proper end.
fn reset(stream: &TcpStream) -> std::io::Result<()> {
    rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO))?;
    // Both handles of the socket are dropped by the caller's return.
    Ok(())
}

/// Returns whether the other side has closed the connection.
fn is_peer_closed(stream: &TcpStream) -> std::io::Result<bool> {
    stream.set_nonblocking(true)?;
    let peeked = stream.peek(&mut [0; 1]);
    stream.set_nonblocking(false)?;
    match peeked {
        Ok(bytes) => Ok(bytes == 0),
        Err(error) => Ok(error.kind() != std::io::ErrorKind::WouldBlock),
    }
}
