//! One sink's rate limit in one process: the generic cell rate algorithm, on two levels.
//!
//! The store hands out stretches of the sink's time to all relays in turn. This spreads the events
//! of a stretch over it, and hands them to the partitions in turn.
//! Invariant: no event is permitted before its time, or long after it.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use postrider_core::{Clock, ConsumerName, Error, Leases, Result, Retry};
use tokio::sync::Mutex;

use crate::rules::RateLimit;
use crate::store::ops::STORE_BACKOFF;

/// A permit expires after this long, so that saved ones can't add up to a burst.
pub(crate) const PERMIT_TTL: Duration = Duration::from_millis(300);
/// The longest stretch for each waiting partition. A group at its limit thus makes about ten writes
/// a second, or fewer.
const SLICE: Duration = Duration::from_millis(100);
/// A relay that dies takes its stretch with it: 4 % of ten seconds.
const MAX_SLICE: Duration = Duration::from_millis(400);
/// The events of this much time are permitted together, so that a high rate still has batches.
const TICK: Duration = Duration::from_millis(5);
/// How late a timer usually fires.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// The queue in the store has room for the stretches or single events of this many relays.
const MAX_RELAYS: u32 = 40;
/// A sink that has answered no event for this long has another problem than its limit.
const FLOWING_FOR: Duration = Duration::from_secs(10);
/// For how long a wait shows in the status, so that it does not flicker.
const SHOWN_FOR: Duration = Duration::from_secs(2);

/// What a process has reserved. Times are the clock's `elapsed`.
#[derive(Default)]
struct Reservation {
    /// The events that were reserved, and those not yet permitted.
    events: u32,
    left: u32,
    /// The time that each uses up.
    interval: Duration,
    /// Up to when the time is used up, and how far that may be ahead.
    used_until: Duration,
    tolerance: Duration,
    /// When the last one may be sent.
    ends_at: Duration,
    /// How long the store took to answer.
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

    /// Returns the size of the next one. It follows the use, since what expires is lost to all.
    fn size_next(&self, wanted: u32, waiting: u32, interval: Duration, now: Duration) -> u32 {
        let slice = (SLICE * waiting).max(self.took * 2).min(MAX_SLICE);
        let most = count_within(slice, interval).max(1);
        let used = self.events - self.left;
        if now > self.ends_at + SLICE {
            return wanted.max(used / 2).min(most);
        }
        // Other relays may be taking from the same burst.
        wanted.max(used * 2).min(most.max(self.count_due(now) / 8))
    }
}

/// Counts as one until it is dropped.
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
    /// Until when the sink counts as held back by its limit.
    pub(crate) limited_until: Duration,
    /// Until when the limit explains why a partition gets nowhere.
    pub(crate) flowing_until: Duration,
}

pub(crate) struct RateLimiter {
    rate: RateLimit,
    sink: ConsumerName,
    /// Tokio's lock serves in the order of arrival, which gives the partitions their turns.
    turn: Mutex<(Reservation, Retry)>,
    waiting: Arc<AtomicU32>,
    /// The partitions that this process works on, and those that there are.
    held: Arc<AtomicU32>,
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

    /// Counts one of so many partitions as this process's.
    pub(crate) fn hold_partition(&self, partitions: usize) -> CountGuard {
        self.partitions.store(u32::try_from(partitions).unwrap_or(u32::MAX), Ordering::Relaxed);
        CountGuard::new(&self.held)
    }

    pub(crate) fn activity(&self) -> std::sync::MutexGuard<'_, Activity> {
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the sink has confirmed an event, or refused one for good.
    pub(crate) fn record_answer(&self, now: Duration) {
        self.activity().flowing_until = now + FLOWING_FOR;
    }

    /// Waits until events may be sent, and returns how many: from 1 to `wanted`, which is not zero.
    ///
    /// # Errors
    /// The store's, after a backoff. Nothing is permitted without the store.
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
            // The store keeps no time, so each process takes the share of its partitions.
            let held = self.held.load(Ordering::Relaxed).max(1);
            interval = interval * self.partitions.load(Ordering::Relaxed).max(held) / held;
        }
        let now = clock.elapsed();
        let took = now.saturating_sub(began).min(PERMIT_TTL);
        // With less, the time of each request to the store would be lost.
        let tolerance = burst.max(interval.max(TICK) + took + TIMER_SLACK);
        let used_until = last.used_until.max(now + ahead.unwrap_or_default().saturating_sub(cost));
        let ends_at = (used_until + interval * events).saturating_sub(tolerance).max(now);
        Ok(Reservation { events, left: events, interval, used_until, tolerance, ends_at, took })
    }
}
