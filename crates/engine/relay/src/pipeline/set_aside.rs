//! Sets lanes that keep failing aside: stores their events as dead letters that are already
//! requeued. This frees memory and lets the checkpoint move, while the events are still retried.
//!
//! Invariant: a running pipeline sets a lane aside only if it is certain enough that the lane's
//! first event causes the failures, and not an outage. `make_room` chooses how certain.

use std::time::Duration;

use postrider_core::limits::WINDOW_RECORDS;
use postrider_core::{DeadLetterState, Notice};

use super::Pipeline;
use super::failure_log::LOG_FROM_ATTEMPT;
use crate::lanes::{Blame, CallKind, Item, LaneId, Origin};
use crate::window::{Seq, Window};

/// How long a key in backoff may keep the checkpoint from passing later dead letters before the
/// key's events are stored as requeued dead letters too. A dead letter can be sent again only after
/// the checkpoint has passed it.
const HOLD_BACK_AT_MOST: Duration = Duration::from_secs(5);
/// A retry is stuck when it has been due for this long, and no other retry got through meanwhile.
const STUCK_AFTER: Duration = Duration::from_secs(5);
/// The shortest time between two scans for failing lanes that fill the memory.
const ROOM_EVERY: Duration = Duration::from_millis(100);

/// Limits how often a pipeline scans all its lanes for failing events to move to the dead letters.
pub(super) struct ScanTimer {
    next_memory_scan_at: Duration,
    /// The oldest unfinished record, and since when it has been the oldest.
    oldest: (Seq, Duration),
}

impl ScanTimer {
    pub(super) fn new(now: Duration) -> Self {
        Self { next_memory_scan_at: Duration::ZERO, oldest: (0, now) }
    }

    /// Returns whether a scan for lack of memory is allowed now, and if so, counts it as done.
    fn take_memory_scan(&mut self, now: Duration) -> bool {
        let is_due = now >= self.next_memory_scan_at;
        if is_due {
            self.next_memory_scan_at = now + ROOM_EVERY;
        }
        is_due
    }

    /// Returns true, at most once a second, while one record has kept the checkpoint from moving
    /// for `HOLD_BACK_AT_MOST`.
    fn take_checkpoint_scan(&mut self, window: &Window, now: Duration) -> bool {
        if self.oldest.0 != window.oldest() || window.len() == 0 {
            self.oldest = (window.oldest(), now);
        }
        let is_due = now.saturating_sub(self.oldest.1) >= HOLD_BACK_AT_MOST;
        if is_due {
            self.oldest.1 = now.saturating_sub(HOLD_BACK_AT_MOST - Duration::from_secs(1));
        }
        is_due
    }
}

impl Pipeline {
    /// Stores failing lanes as requeued dead letters if they fill the window or the memory, or keep
    /// the checkpoint from passing other dead letters.
    pub(super) fn make_room(&mut self, now: Duration) {
        if self.window.len() >= WINDOW_RECORDS / 4 * 3 {
            self.set_aside_oldest(Blame::Likely, now);
        } else if self.is_blocking_letters(now) {
            // An operator may have requeued a parked event. That event must get its retry even if
            // the sink confirms nothing else. So the lane that holds the checkpoint back is then
            // moved to the dead letters even if an outage may be the cause.
            let is_awaited = self.window.has_parked() && self.may_be_requeued(now);
            self.set_aside_oldest(if is_awaited { Blame::Unknown } else { Blame::Certain }, now);
        }
        if self.is_memory_low(now) {
            self.set_aside_failing(now);
        }
    }

    /// Stores the lane of the window's oldest record as requeued dead letters, so that the
    /// checkpoint can move. The lane must be waiting for a retry. `least` is how certain it must be
    /// that the record causes its own failures.
    fn set_aside_oldest(&mut self, least: Blame, now: Duration) {
        let oldest = Origin::Feed(self.window.oldest());
        for lane in self.lanes.list_waiting(|item| item.origin == oldest) {
            if self.outage.is_to_blame(self.lanes.attempts(lane), least, &self.publisher.limits) {
                self.set_aside(lane);
            }
        }
        self.set_aside_stuck_retries(least, now, |item| item.origin == oldest);
    }

    /// Stores lanes as requeued dead letters if they queue for a call behind retries that all fail.
    /// These lanes are ready, not waiting, because their backoff is over. A lane must have failed
    /// more than once, since a single failure may have been bad luck.
    fn set_aside_stuck_retries(
        &mut self,
        least: Blame,
        now: Duration,
        wanted: impl Fn(&Item) -> bool,
    ) {
        if self.outage.circuit.is_open() || now < self.calls.retried_at + STUCK_AFTER {
            return;
        }
        let stuck = self.lanes.take_retries(|item, tries| {
            let is_stuck = tries.all > 1 && now >= tries.retry_at + STUCK_AFTER;
            wanted(item) && is_stuck && tries.blame >= least && !tries.is_excused()
        });
        for lane in stuck {
            self.set_aside(lane);
        }
    }

    /// Returns whether memory is nearly full and it is time to scan for failing lanes. A backlog
    /// also fills memory, so lanes are scanned at most ten times a second, and only if some lane
    /// waits for a retry.
    fn is_memory_low(&mut self, now: Duration) -> bool {
        self.lanes.bytes() >= self.context.budget.bytes() / 4 * 3
            && (self.backoffs.next_timer_at().is_some() || self.lanes.has_ready(CallKind::Retry))
            && !self.outage.circuit.is_open()
            && self.scans.take_memory_scan(now)
    }

    /// Stores lanes as requeued dead letters if they have failed for seconds while the sink
    /// confirms other events. It takes the oldest first, until there is room. Otherwise events for
    /// a missing destination would fill the memory and stop all reading.
    fn set_aside_failing(&mut self, now: Duration) {
        let is_from_feed = |item: &Item| matches!(item.origin, Origin::Feed(_));
        let mut lanes = self.lanes.list_waiting(is_from_feed);
        lanes.retain(|lane| {
            let tries = self.lanes.attempts(*lane);
            tries.all > LOG_FROM_ATTEMPT
                && self.outage.is_to_blame(tries, Blame::Likely, &self.publisher.limits)
        });
        lanes.sort_unstable_by_key(|lane| self.lanes.head(*lane).seq());
        for lane in lanes {
            if self.lanes.bytes() < self.context.budget.bytes() / 2 {
                return;
            }
            self.set_aside(lane);
        }
        if self.lanes.bytes() >= self.context.budget.bytes() / 2 {
            self.set_aside_stuck_retries(Blame::Likely, now, is_from_feed);
        }
    }

    /// Returns whether one key has blocked the checkpoint for too long, so that the dead letters of
    /// later events cannot be sent again. Returns false in an outage, where sending them would not
    /// help.
    fn is_blocking_letters(&mut self, now: Duration) -> bool {
        self.scans.take_checkpoint_scan(&self.window, now)
            && (self.window.has_parked() || self.window.has_waiting())
            && self.letters.schedule.can_block_keys()
            && !self.outage.circuit.is_open()
    }

    pub(super) fn set_aside(&mut self, lane: LaneId) {
        let tries = self.lanes.attempts(lane);
        // Record at least one attempt if the event has failed. A dead letter without attempts would
        // be sent among the new events, not among the retries.
        let attempts = tries.counted.max(u32::from(tries.all > 0));
        let reason = &tries.reason;
        let text = if reason.is_empty() && !self.outage.circuit.is_open() {
            "the relay stopped before the event was confirmed; the next relay sends it \
             automatically"
                .to_owned()
        } else if reason.is_empty() {
            "the sink was unavailable when the relay stopped; the next relay sends this event \
             automatically"
                .to_owned()
        } else {
            format!("waiting for an automatic retry; the last error was: {reason}")
        };
        let reason = Notice::new(tries.code, text).to_reason();
        self.park_lane(lane, DeadLetterState::Requeued, reason, attempts);
    }
}
