//! The frames of AMQP 0-9-1 for the fault proxy, and the answers that a server gives in trouble.

use std::collections::{HashMap, HashSet};

use postrider_conformance::sink::ReceiverFault;
use postrider_core::EventId;
use postrider_servers::fault_proxy::{
    Action, FaultProxy, Faults, Protocol, add_size, measure_sized_frame,
};

use crate::Broker;

/// Kinds of frames.
const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;
/// The class and the method of frames.
const PUBLISH: [u8; 4] = [0, 60, 0, 40];
const ACK: [u8; 4] = [0, 60, 0, 80];
const CONNECTION_START: [u8; 4] = [0, 10, 0, 10];
const CONNECTION_CLOSE: [u8; 4] = [0, 10, 0, 50];
const QUEUE_DECLARE: [u8; 4] = [0, 50, 0, 10];
const CHANNEL_OPEN: [u8; 4] = [0, 20, 0, 10];
const CHANNEL_CLOSE: [u8; 4] = [0, 20, 0, 40];
const CHANNEL_CLOSE_OK: [u8; 4] = [0, 20, 0, 41];
const PRECONDITION_FAILED: u16 = 406;
const TOO_LARGE: &str = "PRECONDITION_FAILED - message size 5 is larger than configured max size 4";

pub(crate) fn start_fault_proxy(broker: &Broker) -> FaultProxy<Plan> {
    FaultProxy::start(broker.address().parse().expect("an address")).expect("a proxy")
}

#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) faults: Faults<EventId, ReceiverFault>,
    /// Ends the connection at the next event, with an error that is otherwise one event's.
    pub(crate) ends_connection: bool,
    /// Refuses to declare a queue, as RabbitMQ does from 4.2.6 on for a user without a permission.
    pub(crate) hides_queues: bool,
    /// Replaces the first digit of the version that the server announces.
    pub(crate) major_version: Option<u8>,
    /// Channels that the client opened, and that it closed.
    pub(crate) opened: usize,
    pub(crate) closed: usize,
}

/// The sets and the map are by channel.
#[derive(Default)]
pub(crate) struct Session {
    /// The frames of a message that is not complete yet, and how many bytes its body lacks.
    messages: HashMap<u16, (Vec<u8>, u64)>,
    /// The proxy has closed these towards the client, which has not answered yet. The channel 0
    /// stands for the whole connection.
    refused: HashSet<u16>,
    /// The proxy has closed these towards the server, which has not answered yet.
    closing: HashSet<u16>,
    /// A confirmation on these cuts the connection.
    lost: HashSet<u16>,
}

fn read_channel(frame: &[u8]) -> u16 {
    u16::from_be_bytes([frame[1], frame[2]])
}

fn is_method(frame: &[u8], method: [u8; 4]) -> bool {
    frame[0] == METHOD && frame[7..].starts_with(&method)
}

/// Returns the frame that closes a channel, or with 0 the connection, because of a message.
fn build_close(channel: u16, code: u16, text: &str) -> Vec<u8> {
    let method = if channel == 0 { CONNECTION_CLOSE } else { CHANNEL_CLOSE };
    let length = u8::try_from(text.len()).expect("a short text");
    let payload = [&method[..], &code.to_be_bytes(), &[length], text.as_bytes(), &PUBLISH].concat();
    [&[METHOD][..], &channel.to_be_bytes(), &add_size(&payload), &[0xCE]].concat()
}

impl Plan {
    fn handle_message(&mut self, session: &mut Session, channel: u16, message: Vec<u8>) -> Action {
        if std::mem::take(&mut self.ends_connection) {
            session.refused.insert(0);
            return Action::answer(build_close(0, PRECONDITION_FAILED, TOO_LARGE));
        }
        match self.faults.take(&message) {
            None => Action::Pass(message),
            Some((ReceiverFault::LosingConfirms, _)) => {
                session.lost.insert(channel);
                Action::Pass(message)
            }
            Some((ReceiverFault::Refusing, _)) => {
                session.refused.insert(channel);
                session.closing.insert(channel);
                Action::Answer {
                    to_client: build_close(channel, PRECONDITION_FAILED, TOO_LARGE),
                    to_server: build_close(channel, 200, "OK"),
                }
            }
            Some(_) => Action::Cut,
        }
    }
}

impl Protocol for Plan {
    const SCHEME: &str = "amqp";
    type Session = Session;

    fn measure_frame(bytes: &[u8]) -> Option<usize> {
        // The greeting, `AMQP` and a version, is no frame.
        if bytes.starts_with(b"A") {
            return Some(8);
        }
        Some(3 + measure_sized_frame(bytes.get(3..)?)? + 1)
    }

    fn can_hold(&mut self, frame: &[u8]) -> bool {
        frame[0] == HEADER
    }

    fn handle_request(&mut self, session: &mut Session, frame: Vec<u8>) -> Action {
        let channel = read_channel(&frame);
        // A server ignores what comes on a channel or a connection that it is closing.
        if session.refused.contains(&channel) || session.refused.contains(&0) {
            if is_method(&frame, CHANNEL_CLOSE_OK) {
                session.refused.remove(&channel);
            }
            return Action::Discard;
        }
        self.opened += usize::from(is_method(&frame, CHANNEL_OPEN));
        self.closed += usize::from(is_method(&frame, CHANNEL_CLOSE));
        if self.hides_queues && is_method(&frame, QUEUE_DECLARE) {
            session.refused.insert(channel);
            return Action::answer(build_close(channel, 403, "ACCESS_REFUSED"));
        }
        if is_method(&frame, PUBLISH) {
            session.messages.insert(channel, (frame, 0));
            return Action::Discard;
        }
        let Some((message, missing)) = session.messages.get_mut(&channel) else {
            return Action::Pass(frame);
        };
        match frame[0] {
            HEADER => *missing = u64::from_be_bytes(frame[11..19].try_into().expect("eight bytes")),
            BODY => *missing -= frame.len() as u64 - 8,
            _ => return Action::Pass(frame),
        }
        message.extend(frame);
        if *missing > 0 {
            return Action::Discard;
        }
        let (message, _) = session.messages.remove(&channel).expect("it was there");
        self.handle_message(session, channel, message)
    }

    fn handle_response(&mut self, session: &mut Session, mut frame: Vec<u8>) -> Action {
        let channel = read_channel(&frame);
        if let Some(major) = self.major_version.filter(|_| is_method(&frame, CONNECTION_START)) {
            let field = b"\x07versionS";
            let start = frame.windows(field.len()).position(|bytes| bytes == field);
            frame[start.expect("a version") + field.len() + 4] = b'0' + major;
        }
        if is_method(&frame, CHANNEL_CLOSE_OK) && session.closing.remove(&channel) {
            Action::Discard
        } else if is_method(&frame, ACK) && session.lost.contains(&channel) {
            Action::Cut
        } else {
            Action::Pass(frame)
        }
    }
}
