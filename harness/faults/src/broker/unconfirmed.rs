//! Events whose confirmation a fault may have lost.
//!
//! Invariant: a fault that ends connections, or loses answers, excuses one repetition of what may
//! have been under way at that moment and of nothing else. More than `under_way` events never are:
//! the sinks are set so. What they had sent may be stored a little before or after the count is
//! asked, hence twice as many on each side.

use postrider_core::EventId;

use crate::deliveries::{Delivery, DeliveryPosition};

/// A half-open range of positions.
type Span = (u64, u64);

/// Tracks which of one broker's events may be unconfirmed.
pub(super) struct UnconfirmedTracker {
    under_way: u64,
    /// Connections that the proxy had cut by its rule when it was asked last.
    cuts: u64,
    /// Faults whose place is not known yet: the broker has to be asked.
    open: usize,
    /// A state that lasts, by where it began once that is known; and whether it has ended.
    lasting: Option<(Option<u64>, bool)>,
    spans: Vec<Span>,
}

impl UnconfirmedTracker {
    pub(super) fn new(under_way: u64) -> Self {
        Self { under_way, cuts: 0, open: 0, lasting: None, spans: Vec::new() }
    }

    /// A fault happens now.
    pub(super) fn begin(&mut self) {
        self.open += 1;
    }

    /// From now on confirmations may come too late, until [`end_delay`](Self::end_delay).
    pub(super) fn begin_delay(&mut self) {
        self.lasting.get_or_insert((None, false)).1 = false;
    }

    /// They come in time again.
    pub(super) fn end_delay(&mut self) {
        if let Some((_, ended)) = &mut self.lasting {
            *ended = true;
        }
    }

    /// So many connections were cut by now.
    pub(super) fn record_cuts(&mut self, cuts: u64) {
        self.open += usize::try_from(cuts.saturating_sub(self.cuts)).unwrap_or(usize::MAX);
        self.cuts = cuts;
    }

    /// Returns whether a place is to be asked for.
    pub(super) fn needs_position(&self) -> bool {
        self.open > 0 || matches!(self.lasting, Some((None, _) | (_, true)))
    }

    /// The broker holds so many events now.
    pub(super) fn settle(&mut self, count: u64) {
        let slack = 2 * self.under_way;
        let from = count.saturating_sub(slack);
        let to = count + slack;
        self.spans.extend(std::iter::repeat_n((from, to), self.open));
        self.open = 0;
        if let Some((began, ended)) = &mut self.lasting {
            let began = *began.get_or_insert(from);
            if *ended {
                self.spans.push((began, to));
                self.lasting = None;
            }
        }
    }

    /// Returns the events that may be unconfirmed, each once for each span.
    pub(super) fn list_unconfirmed(&self, deliveries: &[Delivery]) -> Vec<EventId> {
        let mut withheld = Vec::new();
        for (from, to) in &self.spans {
            let mut ids: Vec<EventId> = deliveries
                .iter()
                .filter(|one| match one.place {
                    DeliveryPosition::Stored { at } => (*from..*to).contains(&at),
                    DeliveryPosition::Request { .. } | DeliveryPosition::Line { .. } => false,
                })
                .map(Delivery::id)
                .collect();
            // A span excuses one repetition, however often the event occurs in it.
            ids.sort_unstable_by_key(|id| id.as_uuid().as_u128());
            ids.dedup();
            withheld.append(&mut ids);
        }
        withheld
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::tests::message;

    fn list_ids(tracker: &UnconfirmedTracker, count: u64) -> Vec<u128> {
        let deliveries: Vec<Delivery> = (0..count)
            .map(|at| Delivery {
                message: message(u128::from(at)),
                place: DeliveryPosition::Stored { at },
            })
            .collect();
        let withheld = tracker.list_unconfirmed(&deliveries);
        withheld.iter().map(|id| id.as_uuid().as_u128()).collect()
    }

    #[test]
    fn a_cut_excuses_what_may_have_been_under_way_and_nothing_else() {
        let mut tracker = UnconfirmedTracker::new(2);
        assert!(!tracker.needs_position() && list_ids(&tracker, 100).is_empty());
        tracker.record_cuts(1);
        tracker.record_cuts(1);
        assert!(tracker.needs_position());
        tracker.settle(50);
        assert!(!tracker.needs_position());
        assert_eq!(list_ids(&tracker, 100), (46..54).collect::<Vec<u128>>());
        tracker.begin();
        tracker.settle(52);
        assert_eq!(list_ids(&tracker, 100).iter().filter(|id| **id == 50).count(), 2);
    }

    #[test]
    fn what_lasts_excuses_from_its_begin_to_its_end() {
        let mut tracker = UnconfirmedTracker::new(1);
        tracker.begin_delay();
        tracker.settle(10);
        assert!(!tracker.needs_position(), "nothing is asked while it lasts");
        tracker.begin_delay();
        tracker.end_delay();
        assert!(tracker.needs_position());
        tracker.settle(20);
        assert_eq!(list_ids(&tracker, 100), (8..22).collect::<Vec<u128>>());
        tracker.end_delay();
        assert!(!tracker.needs_position(), "nothing had begun");
    }

    #[test]
    fn an_event_stored_twice_in_one_span_is_excused_once() {
        let mut tracker = UnconfirmedTracker::new(5);
        tracker.begin();
        tracker.settle(1);
        let twice = [0, 1]
            .map(|at| Delivery { message: message(7), place: DeliveryPosition::Stored { at } });
        assert_eq!(tracker.list_unconfirmed(&twice).len(), 1);
    }
}
