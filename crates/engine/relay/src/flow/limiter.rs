//! One sink's rate limit in one process: the generic cell rate algorithm, on two levels.
//!
//! On the first level, the relays reserve slices of the sink's sending time in the store, one after
//! another. On the second level, each process spreads the events of its slice evenly over that
//! slice, and serves its partitions in turn.
//!
//! Invariant: no event is permitted before its reserved time, or long after that time.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use postrider_core::{Clock, ConsumerName, Error, Leases, Result, Retry};
use tokio::sync::Mutex;

use crate::flow::rate::RateLimit;
use crate::store::ops::STORE_BACKOFF;

/// A permit to send expires after this long, so that unused permits cannot add up to a burst.
pub(crate) const PERMIT_TTL: Duration = Duration::from_millis(300);
/// A slice, the sending time that a relay reserves in one request, is at most this long for each
/// partition that waits. A group at its rate limit thus makes about ten reservations a second, or
/// fewer.
const SLICE: Duration = Duration::from_millis(100);
/// The most sending time that a relay reserves in one request. If a relay dies, its slice stays
/// unused, which costs at most 4 % of the rate over ten seconds.
const MAX_SLICE: Duration = Duration::from_millis(400);
/// The events that are due within this time are permitted together, so that a high rate still gives
/// batches.
const TICK: Duration = Duration::from_millis(5);
/// How late a timer usually fires.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// The store may reserve sending time far enough ahead for this many relays to have one reservation
/// each.
const MAX_RELAYS: u32 = 40;
/// Waiting for the rate limit does not count as a stall for this long after the sink's last answer.
/// A sink that is silent for longer has a problem other than its limit.
const FLOWING_FOR: Duration = Duration::from_secs(10);
/// The status shows the sink as rate limited for this long after a wait, so that it does not
/// flicker.
const SHOWN_FOR: Duration = Duration::from_secs(2);

/// The slice of sending time that this process has reserved. All times are from `Clock::elapsed`.
#[derive(Default)]
struct Reservation {
    /// How many events were reserved.
    events: u32,
    /// How many of the reserved events have not been permitted yet.
    left: u32,
    /// The sending time that each event uses up.
    interval: Duration,
    /// Up to when the sink's sending time is used up. Each permitted event moves this time forward
    /// by `interval`.
    used_until: Duration,
    /// How far `used_until` may be ahead of the clock. This allows a burst.
    tolerance: Duration,
    /// When the last reserved event may be sent.
    ends_at: Duration,
    /// How long the store took to make the reservation.
    took: Duration,
}

fn count_within(time: Duration, interval: Duration) -> u32 {
    u32::try_from(time.as_nanos() / interval.as_nanos().max(1)).unwrap_or(u32::MAX)
}

impl Reservation {
    fn count_due(&self, now: Duration) -> u32 {
        let ahead = self.used_until.saturating_sub(now);
        count_within(self.tolerance.saturating_sub(ahead), self.interval)
    }

    /// Permits up to `wanted` events, or returns how long to wait.
    fn take(&mut self, wanted: u32, now: Duration) -> Result<u32, Duration> {
        let wanted = wanted.min(self.left);
        let least = count_within(TICK, self.interval).clamp(1, wanted);
        let events = self.count_due(now).min(wanted);
        if events < least {
            let end = self.used_until + self.interval * least;
            return Err(end.saturating_sub(now + self.tolerance));
        }
        self.left -= events;
        self.used_until = self.used_until.max(now) + self.interval * events;
        Ok(events)
    }

    /// Returns how many events to reserve next. The number follows how many events of this
    /// reservation were used, because a reserved event that expires is lost to all relays.
    fn size_next(&self, wanted: u32, waiting: u32, interval: Duration, now: Duration) -> u32 {
        let slice = (SLICE * waiting).max(self.took * 2).min(MAX_SLICE);
        let most = count_within(slice, interval).max(1);
        let used = self.events - self.left;
        if now > self.ends_at + SLICE {
            return wanted.max(used / 2).min(most);
        }
        // An idle time allows a burst of events. Reserve at most an eighth of that burst, because
        // other relays may be using it too.
        wanted.max(used * 2).min(most.max(self.count_due(now) / 8))
    }
}

/// Adds one to a shared counter until it is dropped.
pub(crate) struct CountGuard(Arc<AtomicU32>);

impl CountGuard {
    fn new(count: &Arc<AtomicU32>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(count))
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Default, Clone, Copy)]
pub(crate) struct Activity {
    /// Until when the status shows the sink as rate limited.
    pub(crate) limited_until: Duration,
    /// Until when a partition's wait for the rate limit does not count as a stall.
    pub(crate) flowing_until: Duration,
}

pub(crate) struct RateLimiter {
    rate: RateLimit,
    sink: ConsumerName,
    /// Tokio's lock serves tasks in the order of their arrival, so the partitions take turns.
    turn: Mutex<(Reservation, Retry)>,
    waiting: Arc<AtomicU32>,
    /// How many partitions this process works on.
    held: Arc<AtomicU32>,
    /// How many partitions the source has.
    partitions: AtomicU32,
    activity: std::sync::Mutex<Activity>,
}

impl RateLimiter {
    pub(crate) fn new(rate: RateLimit, sink: ConsumerName) -> Self {
        let retry = Retry::new(format!("reserving the rate of sink {sink}"), STORE_BACKOFF);
        let turn = Mutex::new((Reservation::default(), retry));
        let (waiting, held, partitions, activity) = Default::default();
        Self { rate, sink, turn, waiting, held, partitions, activity }
    }

    /// Records that this process works on one more of the source's `partitions`, until the guard is
    /// dropped.
    pub(crate) fn hold_partition(&self, partitions: usize) -> CountGuard {
        self.partitions.store(u32::try_from(partitions).unwrap_or(u32::MAX), Ordering::Relaxed);
        CountGuard::new(&self.held)
    }

    pub(crate) fn activity(&self) -> std::sync::MutexGuard<'_, Activity> {
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the sink has confirmed an event, or has refused an event permanently.
    pub(crate) fn record_answer(&self, now: Duration) {
        self.activity().flowing_until = now + FLOWING_FOR;
    }

    /// Waits until events may be sent, and returns how many: from 1 to `wanted`. `wanted` must not
    /// be zero.
    ///
    /// # Errors
    /// Returns the store's error, after a backoff. No event is permitted while the store fails.
    ///
    /// # Cancellation
    /// At worst, one reservation stays unused.
    pub(crate) async fn acquire(
        &self,
        wanted: usize,
        leases: &dyn Leases,
        clock: &dyn Clock,
    ) -> Result<usize> {
        let wanted = u32::try_from(wanted).unwrap_or(u32::MAX);
        let _waiting = CountGuard::new(&self.waiting);
        let mut turn = self.turn.lock().await;
        let (reservation, retry) = &mut *turn;
        loop {
            if reservation.left == 0 || clock.elapsed() > reservation.ends_at + PERMIT_TTL {
                match self.reserve(reservation, wanted, leases, clock).await {
                    Ok(next) => *reservation = next,
                    Err(error) => {
                        clock.sleep(retry.record_failure(&error, clock.elapsed())).await;
                        let context = "cannot reserve the sink's rate in the database";
                        return Err(Error::new(error.kind(), context).with_source(error));
                    }
                }
                retry.record_success();
            }
            let now = clock.elapsed();
            match reservation.take(wanted, now) {
                Ok(events) => return Ok(events as usize),
                Err(wait) => {
                    self.activity().limited_until = now + wait + SHOWN_FOR;
                    clock.sleep(wait).await;
                }
            }
        }
    }

    async fn reserve(
        &self,
        last: &Reservation,
        wanted: u32,
        leases: &dyn Leases,
        clock: &dyn Clock,
    ) -> Result<Reservation> {
        let mut interval = self.rate.interval();
        let burst = interval * self.rate.burst;
        let began = clock.elapsed();
        let events = last.size_next(wanted, self.waiting.load(Ordering::Relaxed), interval, began);
        let cost = interval * events;
        let max_ahead = burst + interval.max(MAX_SLICE) * MAX_RELAYS;
        let ahead = leases.reserve_rate(&self.sink, cost, max_ahead).await?;
        if ahead.is_none() {
            // This store cannot share a rate limit. So each process takes a share of the rate in
            // proportion to the partitions that it holds.
            let held = self.held.load(Ordering::Relaxed).max(1);
            interval = interval * self.partitions.load(Ordering::Relaxed).max(held) / held;
        }
        let now = clock.elapsed();
        let took = now.saturating_sub(began).min(PERMIT_TTL);
        // With a smaller tolerance, no event could be sent for the time that each request to the
        // store takes, and the rate would fall below its limit.
        let tolerance = burst.max(interval.max(TICK) + took + TIMER_SLACK);
        let used_until = last.used_until.max(now + ahead.unwrap_or_default().saturating_sub(cost));
        let ends_at = (used_until + interval * events).saturating_sub(tolerance).max(now);
        Ok(Reservation { events, left: events, interval, used_until, tolerance, ends_at, took })
    }
}
