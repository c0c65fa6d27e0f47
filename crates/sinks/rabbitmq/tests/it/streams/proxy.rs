//! The frames of RabbitMQ's stream protocol for the fault proxy.

use postrider_conformance::sink::ReceiverFault;
use postrider_core::EventId;
use postrider_servers::fault_proxy::{Action, FaultProxy, Faults, Protocol, measure_sized_frame};

use super::Broker;

/// The keys of frames.
const PUBLISH: [u8; 2] = [0, 2];
const CONFIRM: [u8; 2] = [0, 3];
const DELIVER: [u8; 2] = [0, 8];
const TUNE: [u8; 2] = [0, 0x14];
const HEARTBEAT: [u8; 2] = [0, 0x17];
const QUERY_SEQUENCE: [u8; 2] = [0x80, 5];

pub(super) fn start_proxy(broker: &Broker) -> FaultProxy<Plan> {
    FaultProxy::start(broker.address().parse().expect("an address")).expect("a proxy")
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) faults: Faults<EventId, ReceiverFault>,
    /// The publishing ids that have arrived, with repetitions.
    pub(super) ids: Vec<u64>,
    /// How many events each frame of messages had.
    pub(super) frames: Vec<usize>,
    /// So many answers with the last id cut the connection.
    pub(super) forgetful: u32,
    /// What the server seems to propose, in seconds.
    pub(super) heartbeat_s: Option<u32>,
    /// The sink's heartbeats.
    pub(super) heartbeats: usize,
    /// Bytes of the largest frame with a chunk.
    pub(super) largest_chunk: usize,
}

impl Plan {
    fn record_messages(&mut self, frame: &[u8]) {
        let number = |at| u32::from_be_bytes(frame[at..at + 4].try_into().expect("four bytes"));
        let count = number(9);
        self.frames.push(count as usize);
        let mut at = 13;
        for _ in 0..count {
            self.ids.push(u64::from_be_bytes(frame[at..at + 8].try_into().expect("eight bytes")));
            at += 12 + number(at + 8) as usize;
        }
    }
}

impl Protocol for Plan {
    const SCHEME: &str = "rabbitmq-stream";
    /// Whether the next confirmation cuts the connection.
    type Session = bool;

    fn measure_frame(bytes: &[u8]) -> Option<usize> {
        measure_sized_frame(bytes)
    }

    fn can_hold(&mut self, frame: &[u8]) -> bool {
        frame[4..6] == PUBLISH
    }

    fn handle_request(&mut self, loses_confirms: &mut bool, frame: Vec<u8>) -> Action {
        self.heartbeats += usize::from(frame[4..6] == HEARTBEAT);
        if frame[4..6] == PUBLISH {
            self.record_messages(&frame);
            match self.faults.take(&frame) {
                None => {}
                Some((ReceiverFault::LosingConfirms, _)) => *loses_confirms = true,
                Some(_) => return Action::Cut,
            }
        }
        Action::Pass(frame)
    }

    fn handle_response(&mut self, loses_confirms: &mut bool, mut frame: Vec<u8>) -> Action {
        match ([frame[4], frame[5]], self.heartbeat_s) {
            (TUNE, Some(seconds)) => frame[12..16].copy_from_slice(&seconds.to_be_bytes()),
            (CONFIRM, _) if *loses_confirms => return Action::Cut,
            (DELIVER, _) => self.largest_chunk = self.largest_chunk.max(frame.len()),
            (QUERY_SEQUENCE, _) if self.forgetful > 0 => {
                self.forgetful -= 1;
                return Action::Cut;
            }
            _ => {}
        }
        Action::Pass(frame)
    }
}
