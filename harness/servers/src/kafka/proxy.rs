//! A proxy for brokers that clients reach at other ports than the brokers' own.
//!
//! Invariant: what passes is unchanged, except for the ports that the brokers advertise.

use std::net::SocketAddr;

use super::protocol::{self, ProduceRequest};
use crate::error::Result;
use crate::fault_proxy::{Action, FaultProxy, Protocol, add_size, measure_sized_frame};

/// Forwards requests to brokers. Dropping it closes its connections.
///
/// ```no_run
/// # use postrider_servers::{kafka::{Kafka, KafkaProxy}, proxy::Proxy};
/// # fn main() -> postrider_servers::Result<()> {
/// let broker = Kafka::start()?;
/// let kafka_proxy = KafkaProxy::start(&broker.addresses())?;
/// let proxy = Proxy::start(kafka_proxy.address())?;
/// kafka_proxy.advertise_port(proxy.port()); // clients of the proxy stay behind it
/// # Ok(())
/// # }
/// ```
pub struct KafkaProxy {
    addresses: Vec<SocketAddr>,
    nodes: Vec<FaultProxy<Plan>>,
}

#[derive(Default)]
struct Plan {
    /// The port of each broker, and the port that is advertised for it.
    ports: Vec<(u16, u16)>,
    refusal: Option<i16>,
    delays_next: bool,
}

impl KafkaProxy {
    /// Listens on a free port of 127.0.0.1 for each broker, and tells clients these ports.
    ///
    /// # Errors
    ///
    /// If it can't listen.
    pub fn start(brokers: &[SocketAddr]) -> Result<Self> {
        let nodes = brokers.iter().map(|broker| FaultProxy::<Plan>::start(*broker));
        let nodes = nodes.collect::<Result<Vec<_>>>()?;
        let addresses = Vec::from_iter(nodes.iter().map(FaultProxy::address));
        let ports = brokers.iter().zip(&addresses).map(|(broker, own)| (broker.port(), own.port()));
        nodes.iter().for_each(|node| node.plan().ports = ports.clone().collect());
        Ok(Self { addresses, nodes })
    }

    /// What clients, or a proxy, connect to for the first broker.
    pub fn address(&self) -> SocketAddr {
        self.addresses[0]
    }

    /// The same for all brokers.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Advertises this port for the first broker from now on.
    pub fn advertise_port(&self, port: u16) {
        self.nodes.iter().for_each(|node| node.plan().ports[0].1 = port);
    }

    /// Answers requests with records by an error's code from now on, and lets none of them through.
    /// `None` ends it.
    pub fn refuse(&self, code: Option<i16>) {
        self.nodes.iter().for_each(|node| node.plan().refusal = code);
    }

    /// Keeps the next request with records from the first broker until [`release`](Self::release).
    pub fn delay_next(&self) {
        self.nodes[0].hold();
        self.nodes[0].plan().delays_next = true;
    }

    /// Returns whether that request has come.
    pub fn is_delaying(&self) -> bool {
        self.nodes[0].is_holding()
    }

    /// Passes that request on, even if its client is gone.
    pub fn release(&self) {
        self.nodes[0].release();
    }
}

impl Protocol for Plan {
    const SCHEME: &str = "plaintext";
    type Session = ();

    fn measure_frame(bytes: &[u8]) -> Option<usize> {
        measure_sized_frame(bytes)
    }

    fn can_hold(&mut self, frame: &[u8]) -> bool {
        ProduceRequest::read(&frame[4..]).is_some() && std::mem::take(&mut self.delays_next)
    }

    fn handle_request(&mut self, (): &mut (), request: Vec<u8>) -> Action {
        let refuse = |code| Some(ProduceRequest::read(&request[4..])?.answer(code));
        match self.refusal.and_then(refuse) {
            Some(answer) => Action::answer(add_size(&answer)),
            None => Action::Pass(request),
        }
    }

    fn handle_response(&mut self, (): &mut (), mut response: Vec<u8>) -> Action {
        for (port, advertised) in &self.ports {
            protocol::rewrite_address(&mut response, *port, ("127.0.0.1", *advertised));
        }
        Action::Pass(response)
    }
}
