//! The destination for `webhook`: an HTTP receiver that verifies, records and misbehaves.
//!
//! Invariant: an event counts as delivered from the moment at which the receiver decided to take
//! it, also when it then answers nothing; what it refuses is never counted.

use std::io::Read;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{Clock, EventId, Secret, Timestamp};
use postrider_relay::SystemClock;
use postrider_servers::receiver::{self, Connection, Request};
use postrider_sink_webhook::verify::Verifier;

use super::kind::{SinkKind, Start};
use crate::answer::{Answer, AnswerPicker};
use crate::deliveries::{Deliveries, Delivery, DeliveryPosition, Mark};
use crate::destination::Destination;
use crate::relays::{START_NUMBER, Target};
use crate::request::{RELAY_HEADER, is_of_a_stranger, verify};
use crate::schedule::{Outage, Schedule, SinkProfile, create_rng};

/// `--sink webhook`.
pub const KIND: SinkKind = SinkKind {
    profile: SinkProfile::new("webhook"),
    about: "HTTP requests to a receiver that verifies, and misbehaves on purpose",
    start: Start::Own(|schedule, _| Ok(Box::new(Receiver::start_for(schedule)?))),
};

/// Begins the finding for an event whose key does not begin with the path of its request.
pub(crate) const MISDIRECTED: &str = "misdirected";
/// Signs and verifies in every schedule: 32 bytes of no secrecy at all.
pub(crate) const SIGNING_KEY: &str = "whsec_ZmF1bHRzZmF1bHRzZmF1bHRzZmF1bHRzZmF1bHRzISE=";
/// A moved clock signs with its own time.
const MOVED_TOLERANCE: Duration = Duration::from_secs(60 * 86_400);
/// How long a connection may stay silent: longer than any relay waits for an answer.
const SILENCE: Duration = Duration::from_secs(20);

/// A running receiver.
pub struct Receiver {
    server: receiver::Receiver,
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    verifier: Verifier,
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
        let state =
            State { arrived: Deliveries::default(), requests: Vec::new(), count: 0, answers };
        let shared = Arc::new(Shared { state: Mutex::new(state), verifier });
        let served = Arc::clone(&shared);
        let server = receiver::Receiver::start_raw(move |connection| serve(connection, &served))?;
        Ok(Self { server, shared })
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
        self.server.address()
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
            self.address()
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

/// Serves one connection until either side ends it.
fn serve(connection: &mut Connection, shared: &Shared) -> std::io::Result<()> {
    connection.stream().set_read_timeout(Some(SILENCE))?;
    if shared.lock_state().answers.outage == Some(Outage::Refused) {
        return reset(connection);
    }
    while let Some(mut request) = connection.read_head()? {
        let (begun, cut) = {
            let mut state = shared.lock_state();
            state.count += 1;
            (state.count - 1, state.answers.should_cut_before_body())
        };
        if cut {
            return reset(connection);
        }
        connection.read_body(&mut request)?;
        let Some((id, answer)) = take(shared, &request, begun) else {
            connection.answer(401, "", b"")?;
            continue;
        };
        if !send_answer(connection, shared, id, answer)? {
            return Ok(());
        }
    }
    Ok(())
}

/// Verifies a request, chooses the answer and remembers what was taken.
fn take(shared: &Shared, request: &Request, begun: u64) -> Option<(EventId, Answer)> {
    if is_of_a_stranger(request) {
        return None;
    }
    let verified = verify(request, &shared.verifier);
    let mut state = shared.lock_state();
    let (message, relay) = match verified {
        Ok(found) => found,
        Err(error) => {
            state.arrived.unreadable.push(format!("{error:#}"));
            return None;
        }
    };
    let id = message.id;
    if !format!("/{}", message.key).starts_with(&request.target) {
        state.arrived.unreadable.push(format!("{MISDIRECTED}: {id} came to {}", request.target));
    }
    state.requests.push((id, SystemClock.now()));
    let answer = state.answers.choose(*id.as_uuid());
    if answer.is_accepted() {
        state.count += 1;
        let place = DeliveryPosition::Request { begun, relay };
        state.arrived.deliveries.push(Delivery { message, place });
        if answer.is_unconfirmed() {
            state.arrived.withheld.push(id);
        }
    }
    Some((id, answer))
}

/// Gives the answer; says whether the connection goes on.
fn send_answer(
    connection: &Connection,
    shared: &Shared,
    id: EventId,
    answer: Answer,
) -> std::io::Result<bool> {
    let confirm = || connection.answer(204, "", b"");
    match answer {
        Answer::Confirm => confirm().map(|()| true),
        Answer::ConfirmAndClose => confirm().map(|()| false),
        Answer::Late(delay) => {
            std::thread::sleep(delay);
            let gone = connection.is_closed()?;
            let sent = confirm();
            if gone || sent.is_err() {
                shared.lock_state().arrived.withheld.push(id);
            }
            sent.map(|()| !gone)
        }
        Answer::Status(status, more) => connection.answer(status, more, b"").map(|()| true),
        Answer::TakeAndReset => reset(connection).map(|()| false),
        Answer::TakeAndSaySilence => {
            // Held until the peer gives up.
            let _ = connection.stream().read(&mut [0; 1]);
            Ok(false)
        }
    }
}

/// Makes the connection end with a reset when it is closed.
fn reset(connection: &Connection) -> std::io::Result<()> {
    Ok(rustix::net::sockopt::set_socket_linger(connection.stream(), Some(Duration::ZERO))?)
}
