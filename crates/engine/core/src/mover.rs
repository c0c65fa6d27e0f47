//! The task that moves due events into the outbox, in every relay and feed server.
//!
//! Invariant: the store alone decides what is due. A wait here can make an event late, never early.

use std::time::Duration;

use crate::{Backoff, Clock, LaterEvents, Moved, Retry};

/// Writers of the same keys wait for one transaction, so it is small.
const BATCH_EVENTS: u32 = 200;
/// Events that become due in quick succession share a transaction.
const MIN_WAIT: Duration = Duration::from_millis(50);
/// The wait for a key that a writer holds.
const HELD_WAIT: Duration = Duration::from_millis(250);
/// Nothing announces a new event that is due before the known ones.
const ACTIVE_WAIT: Duration = Duration::from_secs(1);
/// With this, an idle relay stays within two statements a second.
const IDLE_WAIT: Duration = Duration::from_secs(6);
/// For how long events are expected after the start, and after one was seen.
const ACTIVE_AFTER_START: Duration = Duration::from_secs(10);
const ACTIVE_AFTER_EVENT: Duration = Duration::from_secs(24 * 60 * 60);

/// Moves events as they become due, and retries after every error. It runs until it is dropped.
pub async fn move_due_events(later: &dyn LaterEvents, clock: &dyn Clock) {
    let mut retry = Retry::new("moving due events", Backoff::new(HELD_WAIT, IDLE_WAIT));
    let mut active_until = clock.elapsed() + ACTIVE_AFTER_START;
    loop {
        let began = clock.elapsed();
        let result = later.move_due(BATCH_EVENTS).await;
        let now = clock.elapsed();
        let wait = match result {
            Ok(moved) => {
                retry.record_success();
                if moved != Moved::default() {
                    active_until = now + ACTIVE_AFTER_EVENT;
                }
                choose_wait(moved, now.saturating_sub(began), now < active_until)
            }
            Err(error) => retry.record_failure(&error, now),
        };
        clock.sleep(wait).await;
    }
}

fn choose_wait(moved: Moved, took: Duration, is_active: bool) -> Duration {
    match moved.next_due_in {
        Some(Duration::ZERO) if moved.events == 0 => HELD_WAIT,
        // A backlog leaves half of the time to writers.
        Some(Duration::ZERO) => took.clamp(Duration::from_millis(1), ACTIVE_WAIT),
        Some(due_in) => due_in.clamp(MIN_WAIT, ACTIVE_WAIT),
        None if is_active => ACTIVE_WAIT,
        None => IDLE_WAIT,
    }
}
