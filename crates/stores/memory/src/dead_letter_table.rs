//! The dead letters and their indexes.
//!
//! Invariant: every change to a dead letter updates the indexes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use postrider_core::store::{StateChange, find_successor};
use postrider_core::{
    AttemptLog, ConsumerName, DeadLetter, DeadLetterFilter, DeadLetterId, DeadLetterState, Entry,
    Key, NewDeadLetter, PartitionId, Position, Successor, Timestamp,
};

/// The dead letters of one consumer in one partition.
#[derive(Default)]
pub(crate) struct DeadLetterIndex {
    pub(crate) by_position: HashMap<Position, DeadLetterId>,
    pub(crate) queues: BTreeMap<Key, BTreeSet<DeadLetterId>>,
    /// How many are not skipped, including those without a key.
    pub(crate) blocking: u64,
}

/// All dead letters by number, and their indexes.
#[derive(Default)]
pub(crate) struct DeadLetterTable {
    last_id: u64,
    pub(crate) by_id: BTreeMap<DeadLetterId, DeadLetter>,
    pub(crate) logs: BTreeMap<DeadLetterId, AttemptLog>,
    indexes: BTreeMap<ConsumerName, BTreeMap<PartitionId, DeadLetterIndex>>,
    /// The dead letters that were moved from a finished partition. They count as passed, whatever
    /// the successor's checkpoint is.
    pub(crate) inherited: BTreeSet<DeadLetterId>,
}

impl DeadLetterTable {
    pub(crate) fn find_index(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Option<&DeadLetterIndex> {
        self.indexes.get(consumer)?.get(partition)
    }

    fn add_to_index(&mut self, letter: &DeadLetter) {
        let indexes = self.indexes.entry(letter.consumer.clone()).or_default();
        let index = indexes.entry(letter.partition.clone()).or_default();
        index.by_position.insert(letter.entry.position().clone(), letter.id);
        index.blocking += u64::from(letter.state != DeadLetterState::Skipped);
        if let Some(key) = letter.entry.key()
            && letter.state != DeadLetterState::Skipped
        {
            index.queues.entry(key.clone()).or_default().insert(letter.id);
        }
    }

    fn remove_from_index(&mut self, letter: &DeadLetter) {
        let index = self
            .indexes
            .get_mut(&letter.consumer)
            .and_then(|indexes| indexes.get_mut(&letter.partition))
            .expect("a letter that is kept stands on its shelf");
        index.by_position.remove(letter.entry.position());
        index.blocking -= u64::from(letter.state != DeadLetterState::Skipped);
        if let Some(key) = letter.entry.key()
            && let Some(queue) = index.queues.get_mut(key)
        {
            queue.remove(&letter.id);
            if queue.is_empty() {
                index.queues.remove(key);
            }
        }
    }

    pub(crate) fn add(
        &mut self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        new: &NewDeadLetter,
        now: Timestamp,
    ) -> Option<DeadLetterId> {
        let index = self.find_index(consumer, partition);
        if index.is_some_and(|index| index.by_position.contains_key(new.entry.position())) {
            return None;
        }
        self.last_id += 1;
        let letter = DeadLetter {
            id: DeadLetterId::new(self.last_id),
            consumer: consumer.clone(),
            partition: partition.clone(),
            entry: new.entry.clone(),
            state: new.state,
            reason: new.reason.clone(),
            attempts: new.attempts,
            parked_at: now,
            updated_at: now,
        };
        self.add_to_index(&letter);
        self.by_id.insert(letter.id, letter);
        Some(DeadLetterId::new(self.last_id))
    }

    pub(crate) fn take(&mut self, id: DeadLetterId) -> Option<DeadLetter> {
        let letter = self.by_id.remove(&id)?;
        self.logs.remove(&id);
        self.remove_from_index(&letter);
        Some(letter)
    }

    pub(crate) fn change(&mut self, id: DeadLetterId, change: impl FnOnce(&mut DeadLetter)) {
        if let Some(mut letter) = self.by_id.remove(&id) {
            self.remove_from_index(&letter);
            change(&mut letter);
            self.add_to_index(&letter);
            self.by_id.insert(id, letter);
        }
    }

    pub(crate) fn select<'a>(
        &'a self,
        filter: &'a DeadLetterFilter,
    ) -> impl Iterator<Item = &'a DeadLetter> + 'a {
        self.by_id.values().filter(move |letter| matches(filter, letter))
    }

    /// Applies `change` to the matching dead letters that are in one of its `from` states, and
    /// returns how many.
    pub(crate) fn change_state(
        &mut self,
        filter: &DeadLetterFilter,
        change: StateChange,
        now: Timestamp,
    ) -> u64 {
        let movable = self.select(filter).filter(|letter| {
            let is_spared = change.spares_malformed() && letter.entry.event().is_none();
            !is_spared && change.from.contains(&letter.state)
        });
        let ids: Vec<DeadLetterId> = movable.map(|letter| letter.id).collect();
        for id in &ids {
            self.change(*id, |letter| {
                letter.state = change.to;
                letter.updated_at = now;
            });
        }
        ids.len() as u64
    }

    /// Returns each key's dead letters before its first parked one, ordered by number.
    pub(crate) fn list_released(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        after: Option<DeadLetterId>,
    ) -> Vec<&DeadLetter> {
        let queues =
            self.find_index(consumer, partition).into_iter().flat_map(|index| &index.queues);
        let queues = queues.filter(|(_, queue)| queue.iter().all(|id| Some(*id) > after));
        let free = queues.flat_map(|(_, queue)| {
            let letters = queue.iter().map(|id| &self.by_id[id]);
            letters.take_while(|letter| letter.state != DeadLetterState::Parked)
        });
        let mut free: Vec<&DeadLetter> =
            free.filter(|letter| matches!(letter.entry, Entry::Record(_))).collect();
        free.sort_unstable_by_key(|letter| letter.id);
        free
    }

    /// Counts a consumer's dead letters in a partition.
    pub(crate) fn count(&self, consumer: &ConsumerName, partition: &PartitionId) -> u64 {
        self.find_index(consumer, partition).map_or(0, |index| index.by_position.len() as u64)
    }

    /// Moves the dead letters of a finished partition to the successor that now has their key. No
    /// relay leases the old partition any more, and the key's later events must find them. One
    /// without a readable key goes to the first successor.
    pub(crate) fn move_to_successors(
        &mut self,
        consumer: &ConsumerName,
        finished: &PartitionId,
        successors: &[Successor],
    ) {
        let index = self.find_index(consumer, finished);
        let ids: Vec<DeadLetterId> =
            index.into_iter().flat_map(|index| index.by_position.values().copied()).collect();
        self.inherited.extend(&ids);
        for id in ids {
            self.change(id, |letter| {
                if let Some(successor) = find_successor(successors, letter.entry.key()) {
                    letter.partition = successor.partition.clone();
                }
            });
        }
    }

    /// Removes a consumer's dead letters, and returns whether there were any.
    pub(crate) fn remove(&mut self, consumer: &ConsumerName) -> bool {
        let before = self.by_id.len();
        self.by_id.retain(|_, letter| letter.consumer != *consumer);
        self.logs.retain(|id, _| self.by_id.contains_key(id));
        self.indexes.remove(consumer);
        self.by_id.len() < before
    }
}

fn matches(filter: &DeadLetterFilter, letter: &DeadLetter) -> bool {
    (filter.ids.is_empty() || filter.ids.contains(&letter.id))
        && filter.consumer.as_ref().is_none_or(|consumer| letter.consumer == *consumer)
        && filter.key.as_ref().is_none_or(|key| letter.entry.key() == Some(key))
        && filter.state.is_none_or(|state| letter.state == state)
}
