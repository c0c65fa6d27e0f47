//! The frames of Kafka for the fault proxy, which advertises itself as the broker.
//!
//! Invariant: a request that met a fault meets it again whenever the client repeats it.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use postrider_conformance::sink::ReceiverFault;
use postrider_core::EventId;
use postrider_servers::fault_proxy::{
    Action, FaultProxy, Faults, Protocol, add_size, measure_sized_frame,
};
use postrider_servers::kafka::Tenant;
use postrider_servers::kafka::protocol::{self, ProduceRequest};

use crate::NOTES;

const INIT_PRODUCER_ID: [u8; 2] = [0, 22];
const END_TXN: [u8; 2] = [0, 26];
const HOST: &str = "127.0.0.1";
/// A name that the sink takes for another machine's, though the resolver reads it as 127.0.0.1.
/// It is as long as [`HOST`].
pub(crate) const ELSEWHERE: &str = "127.0.001";

/// Returns a proxy, and the broker at the proxy's address.
pub(crate) fn start_proxy(broker: &Tenant) -> (FaultProxy<Plan>, Tenant) {
    let proxy = FaultProxy::<Plan>::start(broker.address).expect("a proxy");
    let mut proxied = broker.clone();
    proxied.address = proxy.address();
    proxy.plan().ports = (broker.address.port(), proxied.address.port());
    (proxy, proxied)
}

#[derive(Default)]
pub(crate) struct Plan {
    /// The broker's port and the proxy's.
    ports: (u16, u16),
    pub(crate) faults: Faults<EventId, ReceiverFault>,
    /// The faults of earlier requests, by their hashes.
    spoiled: HashMap<u64, ReceiverFault>,
    /// So many requests pass although the proxy holds.
    pub(crate) unheld: usize,
    /// Holds only so many requests, if it is set.
    pub(crate) most_held: Option<usize>,
    /// Requests for a producer id that have arrived.
    pub(crate) inits: usize,
    /// Requests with events that have arrived.
    pub(crate) requests: usize,
    /// Answers every request with events by this code of the broker.
    pub(crate) refusal: Option<i16>,
    /// The same, once.
    pub(crate) next_refusal: Option<i16>,
    /// Advertises the broker at [`ELSEWHERE`].
    pub(crate) elsewhere: bool,
    /// Loses every answer to the end of a transaction.
    pub(crate) loses_ends: bool,
    /// Holds the ends of transactions, not events.
    pub(crate) holds_ends: bool,
    /// Ends the connection instead of passing on the next answer to events, once.
    pub(crate) cut_next: bool,
}

impl Plan {
    pub(crate) fn heal(&mut self) {
        self.faults = Faults::default();
        self.spoiled.clear();
    }

    fn take_fault(&mut self, request: &[u8]) -> Option<ReceiverFault> {
        let mut hash = DefaultHasher::new();
        // A repetition has another correlation id.
        (&request[..4], &request[8..]).hash(&mut hash);
        let hash = hash.finish();
        let earlier = self.spoiled.get(&hash).copied();
        let fault = earlier.or_else(|| Some(self.faults.take(request)?.0))?;
        self.spoiled.insert(hash, fault);
        Some(fault)
    }
}

fn parse_events(request: &[u8]) -> Option<ProduceRequest> {
    ProduceRequest::read(request).filter(|produce| !produce.topic().starts_with(NOTES.as_bytes()))
}

impl Protocol for Plan {
    const SCHEME: &str = "plaintext";
    /// The correlation ids whose answers cut the connection.
    type Session = HashSet<i32>;

    fn measure_frame(bytes: &[u8]) -> Option<usize> {
        measure_sized_frame(bytes)
    }

    fn can_hold(&mut self, frame: &[u8]) -> bool {
        let request = &frame[4..];
        let is_selected = if self.holds_ends {
            request.starts_with(&END_TXN)
        } else {
            parse_events(request).is_some()
        };
        if is_selected && self.unheld > 0 {
            self.unheld -= 1;
            return false;
        }
        match &mut self.most_held {
            Some(0) => false,
            Some(most) if is_selected => {
                *most -= 1;
                true
            }
            _ => is_selected,
        }
    }

    fn handle_request(&mut self, lost: &mut HashSet<i32>, frame: Vec<u8>) -> Action {
        let request = &frame[4..];
        self.inits += usize::from(request.starts_with(&INIT_PRODUCER_ID));
        if self.loses_ends && request.starts_with(&END_TXN) {
            lost.extend(protocol::read_correlation_id(&request[4..]));
        }
        let Some(produce) = parse_events(request) else { return Action::Pass(frame) };
        self.requests += 1;
        if std::mem::take(&mut self.cut_next) {
            lost.insert(produce.correlation());
        }
        let refuse = |code| Action::answer(add_size(&produce.answer(code)));
        match (self.take_fault(request), self.next_refusal.take().or(self.refusal)) {
            (None, None) => Action::Pass(frame),
            (None, Some(code)) => refuse(code),
            (Some(ReceiverFault::Refusing), _) => refuse(protocol::INVALID_RECORD),
            (Some(ReceiverFault::LosingConfirms), _) => {
                lost.insert(produce.correlation());
                Action::Pass(frame)
            }
            (Some(_), _) => Action::Cut,
        }
    }

    fn handle_response(&mut self, lost: &mut HashSet<i32>, mut frame: Vec<u8>) -> Action {
        if protocol::read_correlation_id(&frame[4..]).is_some_and(|id| lost.contains(&id)) {
            return Action::Cut;
        }
        let host = if self.elsewhere { ELSEWHERE } else { HOST };
        protocol::rewrite_address(&mut frame, self.ports.0, (host, self.ports.1));
        Action::Pass(frame)
    }
}
