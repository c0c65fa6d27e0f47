//! The task that moves delayed events into the outbox when they are due. It runs in every relay and
//! feed server.
//!
//! Invariant: the store alone decides which events are due. This task's waits can make an event
//! late, but never early.

use std::time::Duration;

use crate::{Backoff, Clock, LaterEvents, Moved, Retry};

/// The most events that one transaction moves. Writers of the same keys wait for that transaction,
/// so the number is small.
const BATCH_EVENTS: u32 = 200;
/// The shortest wait for the next due time, so that events that become due in quick succession
/// share a transaction.
const MIN_WAIT: Duration = Duration::from_millis(50);
/// The wait when events are due, but a writer has locked their keys.
const HELD_WAIT: Duration = Duration::from_millis(250);
/// The longest wait while delayed events are in use. The task must poll, because nothing tells it
/// about a new event that is due before the known events.
const ACTIVE_WAIT: Duration = Duration::from_secs(1);
/// The wait while no delayed events are in use. It is long enough to keep an idle relay within two
/// statements a second, besides its probes for new events.
const IDLE_WAIT: Duration = Duration::from_secs(6);
/// For how long after its start the task polls at `ACTIVE_WAIT`, even if it sees no delayed event.
const ACTIVE_AFTER_START: Duration = Duration::from_secs(10);
/// For how long the task polls at `ACTIVE_WAIT` after it last saw a delayed event.
const ACTIVE_AFTER_EVENT: Duration = Duration::from_secs(24 * 60 * 60);

/// Moves delayed events into the outbox as they become due, and retries after every error. The
/// future runs until it is dropped.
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
        // More events are due. Wait as long as the last move took, which leaves half of the time to
        // writers.
        Some(Duration::ZERO) => took.clamp(Duration::from_millis(1), ACTIVE_WAIT),
        Some(due_in) => due_in.clamp(MIN_WAIT, ACTIVE_WAIT),
        None if is_active => ACTIVE_WAIT,
        None => IDLE_WAIT,
    }
}
