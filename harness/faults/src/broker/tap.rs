//! Shows from the bytes on the wire that a key's events were in flight together.
//!
//! It knows no protocol, and looks only for event ids as text.
//! Invariant: events count as a chain only if the relay sent them with no answer between them.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::EventId;
use postrider_servers::delay_line::DelayLine;
use uuid::Uuid;
use uuid::fmt::Hyphenated;

use crate::destination::ChainCounts;

/// Long enough for a large event to pass the proxy before those ahead of it are answered.
const ANSWER_DELAY: Duration = Duration::from_millis(15);
/// Until they are healed, brokers refuse a payload above this many bytes.
const REFUSED_BYTES: usize = 40_000;

/// A line before a broker, and what went through it.
pub(super) struct Tap {
    line: DelayLine,
    bursts: Receiver<Vec<u8>>,
    /// The ids of each burst, in order.
    ids: Vec<Vec<EventId>>,
    pub(super) counts: ChainCounts,
}

impl Tap {
    pub(super) fn start(broker: SocketAddr) -> Result<Self> {
        let (sender, bursts) = channel();
        let line = DelayLine::start(broker, ANSWER_DELAY, Some(sender)).context("start a tap")?;
        Ok(Self { line, bursts, ids: Vec::new(), counts: ChainCounts::default() })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.line.address()
    }

    /// Counts all that has passed so far.
    pub(super) fn update_counts(&mut self, committed: &[&ReceivedMessage]) -> ChainCounts {
        self.ids.extend(self.bursts.try_iter().map(|bytes| find_ids(&bytes)));
        self.counts = count_chains(&self.ids, committed);
        self.counts
    }
}

fn find_ids(bytes: &[u8]) -> Vec<EventId> {
    let mut seen = HashSet::new();
    let texts = bytes.windows(Hyphenated::LENGTH).filter(|text| text[8] == b'-');
    let ids = texts.filter_map(|text| Uuid::try_parse_ascii(text).ok());
    ids.filter(|id| seen.insert(*id)).map(EventId::from_uuid).collect()
}

fn count_chains(bursts: &[Vec<EventId>], stored: &[&ReceivedMessage]) -> ChainCounts {
    let by_id: HashMap<_, _> = stored.iter().map(|message| (message.id, message)).collect();
    let mut counts = ChainCounts::default();
    // The keys whose last burst was a chain of accepted events.
    let mut under_way = HashSet::new();
    let mut pipelined: HashSet<EventId> = HashSet::new();
    for burst in bursts {
        let mut sizes: HashMap<&str, Vec<usize>> = HashMap::new();
        let mut ids: HashMap<&str, Vec<EventId>> = HashMap::new();
        for message in burst.iter().filter_map(|id| by_id.get(id)) {
            sizes.entry(&message.key).or_default().push(message.payload.len());
            ids.entry(&message.key).or_default().push(message.id);
        }
        for (key, chain) in sizes {
            // Once Kafka's client knows the limit, it ends a chain's request before a larger event.
            let is_continued = under_way.remove(key) && chain[0] > REFUSED_BYTES;
            counts.refused_midway += usize::from(is_continued);
            let [_, middle @ .., _] = chain.as_slice() else { continue };
            if chain.iter().all(|size| *size <= REFUSED_BYTES) {
                under_way.insert(key);
            }
            pipelined.extend(&ids[key]);
            counts.longest = counts.longest.max(chain.len());
            counts.refused_midway += usize::from(middle.iter().any(|size| *size > REFUSED_BYTES));
        }
    }
    ChainCounts { events: pipelined.len(), ..counts }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::tests::message;

    #[test]
    fn only_different_events_of_one_key_in_one_burst_are_a_chain() {
        let mut stored = [0, 1, 2, 3].map(|n| ReceivedMessage { key: "a".into(), ..message(n) });
        stored[1].payload = vec![0; REFUSED_BYTES + 1];
        stored[3].key = "b".into();
        let count = |bursts: &[&[usize]]| {
            let write = |at: &usize| format!("id: {}\r\n", stored[*at].id).into_bytes();
            let ids = |burst: &&[usize]| find_ids(&Vec::from_iter(burst.iter().flat_map(write)));
            count_chains(&Vec::from_iter(bursts.iter().map(ids)), &stored.each_ref())
        };
        assert_eq!(count(&[&[0, 0, 3], &[1], &[2]]), ChainCounts::default());
        let expected = ChainCounts { events: 3, longest: 3, refused_midway: 1 };
        assert_eq!(count(&[&[0, 1, 3, 2], &[1, 2]]), expected);
        let expected = ChainCounts { events: 2, longest: 2, refused_midway: 1 };
        assert_eq!(count(&[&[0, 2], &[1], &[1]]), expected);
    }
}
