//! A queue of ready lanes, from which the lane with the lowest rank leaves first.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

/// A lane in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Queued {
    pub(super) rank: u64,
    pub(super) lane: usize,
}

/// A new key's lane has the highest rank so far. Such lanes bypass the heap, so that a backlog of
/// distinct keys costs a constant time for each event.
#[derive(Debug, Default)]
pub(super) struct LaneQueue {
    ascending: VecDeque<Queued>,
    others: BinaryHeap<Reverse<Queued>>,
}

impl LaneQueue {
    pub(super) fn push(&mut self, one: Queued) {
        if self.ascending.back().is_none_or(|last| *last <= one) {
            self.ascending.push_back(one);
        } else {
            self.others.push(Reverse(one));
        }
    }

    pub(super) fn peek(&self) -> Option<Queued> {
        let other = self.others.peek().map(|Reverse(one)| one);
        self.ascending.front().into_iter().chain(other).min().copied()
    }

    /// Removes the first lane, if it satisfies `wanted`.
    pub(super) fn pop_if(&mut self, wanted: impl FnOnce(usize) -> bool) -> Option<Queued> {
        let first = self.peek().filter(|first| wanted(first.lane))?;
        if self.ascending.front() == Some(&first) {
            self.ascending.pop_front();
        } else {
            self.others.pop();
        }
        Some(first)
    }

    /// Removes all lanes that satisfy `wanted`, and returns them in the order of their ranks.
    pub(super) fn extract(&mut self, wanted: impl Fn(usize) -> bool) -> Vec<Queued> {
        let mut found = Vec::new();
        let mut stays = |one: &Queued| {
            let leaves = wanted(one.lane);
            found.extend(leaves.then_some(*one));
            !leaves
        };
        self.ascending.retain(&mut stays);
        self.others.retain(|Reverse(one)| stays(one));
        found.sort_unstable();
        found
    }

    /// Lists the lanes in no particular order.
    pub(super) fn list(&self) -> impl Iterator<Item = usize> {
        let others = self.others.iter().map(|Reverse(one)| one);
        self.ascending.iter().chain(others).map(|one| one.lane)
    }

    pub(super) fn len(&self) -> usize {
        self.ascending.len() + self.others.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_leave_by_rank_in_whatever_order_they_came() {
        let mut queue = LaneQueue::default();
        for lane in [3, 7, 1, 8, 5, 0, 9, 4, 2, 6] {
            queue.push(Queued { rank: lane as u64, lane });
        }
        assert_eq!(queue.pop_if(|lane| lane > 0), None);
        let odd = queue.extract(|lane| lane % 2 == 1);
        assert_eq!(Vec::from_iter(odd.iter().map(|one| one.lane)), [1, 3, 5, 7, 9]);
        let rest = std::iter::from_fn(|| queue.pop_if(|_| true));
        assert_eq!(Vec::from_iter(rest.map(|one| one.lane)), [0, 2, 4, 6, 8]);
    }
}
