//! The timers of the lanes that wait for another attempt, and the jitter of their waits.
//!
//! Invariant: a lane whose backoff ends during an outage is sent by a probe (a call that tests the
//! sink), or when the outage ends. Nothing here shortens a wait that the sink asked for.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use postrider_core::Jitter;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::lanes::{CallKind, LaneId, Lanes};

/// Even during an outage, an event is retried by its own backoff this many times, because its
/// destination may be healthy. After that, only the single calls that test the sink retry the
/// event.
const QUICK_RETRIES: u32 = 4;
/// How many timers are checked to find the next retry for the status. The earliest timers are near
/// the top of the heap.
const TIMERS_SHOWN: usize = 15;

pub(super) struct Backoffs {
    timers: BinaryHeap<Reverse<(Duration, LaneId)>>,
    rng: StdRng,
}

impl Backoffs {
    pub(super) fn new(seed: u64) -> Self {
        Self { timers: BinaryHeap::new(), rng: StdRng::seed_from_u64(seed) }
    }

    pub(super) fn draw_jitter(&mut self) -> Jitter {
        Jitter::new(self.rng.random::<f64>())
    }

    /// Makes a lane wait until `retry_at`, and sets its timer.
    pub(super) fn start(&mut self, lanes: &mut Lanes, lane: LaneId, retry_at: Duration) {
        lanes.make_wait(lane);
        lanes.attempts_mut(lane).retry_at = retry_at;
        self.timers.push(Reverse((retry_at, lane)));
    }

    /// Returns when the earliest timer fires. Its lane may have stopped waiting by then.
    pub(super) fn next_timer_at(&self) -> Option<Duration> {
        self.timers.peek().map(|Reverse((at, _))| *at)
    }

    /// Makes each lane ready whose backoff is over. While the sink is down, a lane that has failed
    /// more than `QUICK_RETRIES` times keeps waiting, unless the sink asked for its wait.
    pub(super) fn end_due(&mut self, lanes: &mut Lanes, is_sink_down: bool, now: Duration) {
        while let Some(&Reverse((at, lane))) = self.timers.peek()
            && at <= now
        {
            self.timers.pop();
            if !lanes.is_waiting(lane) {
                continue;
            }
            let tries = lanes.attempts(lane);
            let is_probed = is_sink_down && !tries.is_wait_requested && tries.all > QUICK_RETRIES;
            // The timer may belong to an earlier event that had this lane's number.
            if tries.retry_at <= now && !is_probed {
                lanes.make_ready(lane);
            }
        }
    }

    /// Estimates when the next backoff ends. Returns `now` if a lane is ready for its retry.
    pub(super) fn estimate_next_retry(&self, lanes: &Lanes, now: Duration) -> Option<Duration> {
        let timers = self.timers.iter().take(TIMERS_SHOWN).filter(|Reverse((at, lane))| {
            lanes.is_waiting(*lane) && lanes.attempts(*lane).retry_at == *at
        });
        let ready = lanes.has_ready(CallKind::Retry).then_some(now);
        ready.or_else(|| timers.map(|Reverse((at, _))| *at).min())
    }
}
