//! Chooses the events of a call that are in flight together: a *wave*. Nothing here sends.
//!
//! Invariant: no broker can store an event unless it has stored all earlier events of its key. This
//! also holds for aborted transactions, because `read_uncommitted` consumers see their records.
//!
//! So a wave has one event of each key, with one exception. Once the open transaction has stored a
//! key's event, the key's next events for the same topic go together. The broker then knows the
//! producer's sequence numbers for their partition, and refuses whatever follows a gap. From a
//! producer that it does not know, it may accept any number.

use std::collections::HashMap;
use std::sync::Arc;

use postrider_core::{Error, Key, Outcome, Result};

/// The size in bytes from which a topic with Kafka's default `max.message.bytes` may refuse a
/// batch. It is also the client's default of `batch.size`.
pub(crate) const USUAL_LIMIT_BYTES: usize = 1_000_000;
/// After a topic has refused some number of bytes, a wave brings it that number divided by this.
/// The sink guesses, because few logins may read the topic's limit.
const SHRINK_BY: usize = 4;

/// The fewest bytes that each topic has lately refused for their size.
pub(crate) type RefusedSizes = HashMap<Arc<str>, usize>;

enum State {
    Waiting,
    /// The broker may refuse the event, so it goes alone.
    Suspect,
    /// The event is on its way, or stored in the open transaction.
    Sent,
    Done(Outcome),
}

struct Entry<'a> {
    /// The number of the event's key in this call.
    key: usize,
    topic: &'a str,
    bytes: usize,
    state: State,
}

/// Which of a key's further events may join the wave.
#[derive(Clone, Copy)]
enum Gate<'a> {
    /// The next one.
    Open,
    /// The next one, and if it is for this topic, then as for `Running`.
    Stored(&'a str),
    /// All up to the first that is for another topic.
    Running(&'a str),
    Closed,
}

pub(crate) struct Wave {
    /// The events, by their indexes in the call, in order.
    pub(crate) indexes: Vec<usize>,
    /// Whether its one event must share neither its request nor its transaction.
    pub(crate) is_alone: bool,
}

/// The progress of a call's events.
pub(crate) struct Waves<'a> {
    entries: Vec<Entry<'a>>,
    keys: usize,
    refused: RefusedSizes,
    /// Whether each wave has only one topic, to find the topic that the login may not write to.
    pub(crate) is_by_topic: bool,
}

impl<'a> Waves<'a> {
    /// Takes each event's key with its topic and size, or with the reason why it cannot be sent.
    pub(crate) fn new(
        events: impl ExactSizeIterator<Item = (&'a Key, Result<(&'a str, usize)>)>,
    ) -> Self {
        let mut keys = HashMap::with_capacity_and_hasher(events.len(), ahash::RandomState::new());
        let entries = Vec::from_iter(events.map(|(key, target)| {
            let next = keys.len();
            let key = *keys.entry(key).or_insert(next);
            let ((topic, bytes), state) = match target {
                Ok(target) => (target, State::Waiting),
                Err(error) => (("", 0), State::Done(Outcome::Failed(error))),
            };
            Entry { key, topic, bytes, state }
        }));
        Self { entries, keys: keys.len(), refused: RefusedSizes::new(), is_by_topic: false }
    }

    pub(crate) fn topic(&self, index: usize) -> &'a str {
        self.entries[index].topic
    }

    pub(crate) fn bytes(&self, index: usize) -> usize {
        self.entries[index].bytes
    }

    /// Keeps the waves below these sizes. An event that is larger by itself goes alone, so that its
    /// refusal aborts no other event.
    pub(crate) fn avoid(&mut self, refused: RefusedSizes) {
        for entry in &mut self.entries {
            let limit = refused.get(entry.topic).copied().unwrap_or(USUAL_LIMIT_BYTES);
            if matches!(entry.state, State::Waiting) && entry.bytes > limit {
                entry.state = State::Suspect;
            }
        }
        self.refused = refused;
    }

    /// Returns the next wave, or `None` if no event can join the open transaction. A transaction
    /// takes no further event once it has `room` bytes.
    pub(crate) fn choose(&self, room: usize) -> Option<Wave> {
        let mut gates = vec![Gate::Open; self.keys];
        let mut indexes: Vec<usize> = Vec::new();
        let mut suspect = None;
        let mut shares = HashMap::new();
        let mut bytes: usize = self.list_sent().map(|index| self.bytes(index)).sum();
        for (index, entry) in self.entries.iter().enumerate() {
            if bytes >= room {
                break;
            }
            let gate = &mut gates[entry.key];
            *gate = match (&entry.state, *gate) {
                (State::Done(Outcome::Confirmed | Outcome::Duplicate), gate) => gate,
                (State::Done(_), _) | (_, Gate::Closed) => Gate::Closed,
                (State::Sent, _) => Gate::Stored(entry.topic),
                (State::Suspect, _) => {
                    suspect = suspect.or(Some(index));
                    Gate::Closed
                }
                (State::Waiting, Gate::Running(topic)) if topic != entry.topic => Gate::Closed,
                (State::Waiting, _) if !self.admit(entry, &indexes, &mut shares) => Gate::Closed,
                (State::Waiting, gate) => {
                    indexes.push(index);
                    bytes += entry.bytes;
                    match gate {
                        Gate::Stored(topic) | Gate::Running(topic) if topic == entry.topic => {
                            Gate::Running(topic)
                        }
                        _ => Gate::Closed,
                    }
                }
            };
        }
        if !indexes.is_empty() {
            return Some(Wave { indexes, is_alone: false });
        }
        let suspect = suspect.filter(|_| self.list_sent().next().is_none())?;
        Some(Wave { indexes: vec![suspect], is_alone: true })
    }

    /// Returns whether the event's topic has room for it in a wave, and takes that room.
    fn admit(
        &self,
        entry: &Entry<'a>,
        wave: &[usize],
        shares: &mut HashMap<&'a str, usize>,
    ) -> bool {
        if self.is_by_topic && wave.first().is_some_and(|it| self.topic(*it) != entry.topic) {
            return false;
        }
        let Some(refused) = self.refused.get(entry.topic) else { return true };
        let share = shares.entry(entry.topic).or_default();
        let fits = *share == 0 || *share + entry.bytes <= refused / SHRINK_BY;
        if fits {
            *share += entry.bytes;
        }
        fits
    }

    pub(crate) fn list_sent(&self) -> impl Iterator<Item = usize> {
        let entries = self.entries.iter().enumerate();
        entries.filter(|(_, entry)| matches!(entry.state, State::Sent)).map(|(index, _)| index)
    }

    pub(crate) fn mark_sent(&mut self, index: usize) {
        self.entries[index].state = State::Sent;
    }

    pub(crate) fn mark_waiting(&mut self, index: usize) {
        self.entries[index].state = State::Waiting;
    }

    pub(crate) fn mark_suspect(&mut self, index: usize) {
        self.entries[index].state = State::Suspect;
    }

    pub(crate) fn fail(&mut self, index: usize, error: Error) {
        self.entries[index].state = State::Done(Outcome::Failed(error));
    }

    /// Gives an outcome to each unsent event for which `decide` returns one, by index and topic.
    pub(crate) fn settle(&mut self, decide: impl Fn(usize, &str) -> Option<Outcome>) {
        for (index, entry) in self.entries.iter_mut().enumerate() {
            if matches!(entry.state, State::Waiting | State::Suspect)
                && let Some(outcome) = decide(index, entry.topic)
            {
                entry.state = State::Done(outcome);
            }
        }
    }

    /// Confirms the events that were sent.
    pub(crate) fn confirm(&mut self) {
        self.end_sent(|| State::Done(Outcome::Confirmed));
    }

    /// Makes the events that were sent wait again.
    pub(crate) fn roll_back(&mut self) {
        self.end_sent(|| State::Waiting);
    }

    fn end_sent(&mut self, state: fn() -> State) {
        let sent = self.entries.iter_mut().filter(|entry| matches!(entry.state, State::Sent));
        sent.for_each(|entry| entry.state = state());
    }

    /// Returns the outcomes. A key's first event fails with `error` if it has no outcome yet.
    pub(crate) fn finish(self, error: &Error) -> Vec<Outcome> {
        // For each key whose first event was seen, whether all its events so far are confirmed.
        let mut is_flowing = vec![None; self.keys];
        let finish = |Entry { key, state, .. }| {
            let outcome = match (state, is_flowing[key]) {
                (State::Done(outcome), None | Some(true)) => outcome,
                (_, None) => Outcome::Failed(error.clone()),
                (_, Some(_)) => Outcome::HeldBack,
            };
            is_flowing[key] = Some(matches!(outcome, Outcome::Confirmed | Outcome::Duplicate));
            outcome
        };
        self.entries.into_iter().map(finish).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans events of 10 bytes. Each word is a key's letter and a topic's letter.
    fn plan<T>(events: &str, run: impl FnOnce(Waves<'_>) -> T) -> T {
        let words = Vec::from_iter(events.split(' '));
        let keys = Vec::from_iter(words.iter().map(|word| Key::new(&word[..1]).expect("valid")));
        run(Waves::new(keys.iter().zip(&words).map(|(key, word)| (key, Ok((&word[1..], 10))))))
    }

    /// Returns the waves of one transaction.
    fn fill(waves: &mut Waves<'_>, room: usize) -> Vec<Vec<usize>> {
        let send = || {
            let wave = waves.choose(room)?;
            wave.indexes.iter().for_each(|index| waves.mark_sent(*index));
            Some(wave.indexes)
        };
        std::iter::from_fn(send).collect()
    }

    #[test]
    fn a_keys_events_go_together_only_behind_a_stored_one_of_their_topic() {
        let found = plan("aX aX bX aX aY aY aY aX bX", |mut waves| fill(&mut waves, usize::MAX));
        assert_eq!(found, [vec![0, 2], vec![1, 3, 8], vec![4], vec![5, 6], vec![7]]);
    }

    #[test]
    fn each_transaction_begins_with_one_event_of_a_key_and_stays_in_its_room() {
        plan("aX aX aX aX aX aX", |mut waves| {
            assert_eq!(fill(&mut waves, 30), [vec![0], vec![1, 2]]);
            waves.confirm();
            assert_eq!(fill(&mut waves, 1), [[3]]);
            waves.roll_back();
            assert_eq!(fill(&mut waves, 30), [vec![3], vec![4, 5]]);
        });
    }

    #[test]
    fn a_suspect_goes_alone_after_the_others_and_its_failure_stops_only_its_key() {
        plan("aX aX aX bX bX", |mut waves| {
            waves.mark_suspect(1);
            assert_eq!(fill(&mut waves, usize::MAX), [vec![0, 3], vec![4]]);
            waves.confirm();
            let wave = waves.choose(usize::MAX).expect("the suspect");
            assert!(wave.is_alone && wave.indexes == [1]);
            waves.fail(1, Error::permanent("refused"));
            assert!(waves.choose(usize::MAX).is_none());
            use Outcome::{Confirmed, Failed, HeldBack};
            let outcomes = waves.finish(&Error::throttled("late"));
            assert!(matches!(outcomes[..], [Confirmed, Failed(_), HeldBack, Confirmed, Confirmed]));
        });
    }

    #[test]
    fn a_topic_that_refused_a_size_gets_a_quarter_of_it() {
        plan("aX bX cX dY eY fY gZ", |mut waves| {
            waves.avoid(RefusedSizes::from([("X".into(), 80), ("Z".into(), 9)]));
            assert_eq!(fill(&mut waves, usize::MAX), [vec![0, 1, 3, 4, 5], vec![2]]);
        });
    }

    #[test]
    fn nothing_of_an_open_transaction_is_confirmed() {
        plan("aX aX", |mut waves| {
            fill(&mut waves, usize::MAX);
            let outcomes = waves.finish(&Error::throttled("late"));
            assert!(matches!(outcomes[..], [Outcome::Failed(_), Outcome::HeldBack]));
        });
    }
}
