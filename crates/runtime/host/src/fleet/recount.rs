//! Counts a member's events again soon after a burst of work has ended.
//!
//! A relay counts every 10 s, and its summary needs up to 7 s more to reach the other relays. A
//! backlog that has gone, or a new dead letter, would be shown late.
//!
//! Invariant: an idle or steadily busy member causes no further query.

use std::convert::Infallible;
use std::time::Duration;

use crate::handle::RouteHandle;

/// A burst has ended once the relay has finished no event for this long. By default, its
/// checkpoints are written well before that.
const QUIET_FOR: Duration = Duration::from_secs(1);

/// Detects the ends of bursts from the number of events that a relay has finished.
#[derive(Default)]
struct Bursts {
    finished: u64,
    is_running: bool,
}

impl Bursts {
    fn has_ended(&mut self, finished: u64) -> bool {
        let has_moved = std::mem::replace(&mut self.finished, finished) != finished;
        std::mem::replace(&mut self.is_running, has_moved) && !has_moved
    }
}

/// Reads the route's progress after each burst that may have changed its figures. Never returns.
pub(super) async fn recount_after_bursts(route: RouteHandle) -> Infallible {
    let mut bursts = Bursts::default();
    loop {
        tokio::time::sleep(QUIET_FOR).await;
        let Ok(running) = route.started.borrow().clone() else { continue };
        let sinks = running.status.snapshot().sinks;
        let finished = sinks.iter().map(|sink| sink.published + sink.parked + sink.filtered).sum();
        let has_figures = sinks.iter().any(|sink| sink.parked > 0)
            || running.progress.borrow().rows.iter().any(|row| row.pending + row.parked > 0);
        if bursts.has_ended(finished) && has_figures {
            // An error is stored in the relay's `progress`, and the regular count reports it.
            let _ = running.read_progress().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_ends_once_and_only_when_the_work_stops() {
        let mut bursts = Bursts::default();
        let ends = [0, 0, 5, 9, 9, 9, 10, 10].map(|finished| bursts.has_ended(finished));
        assert_eq!(ends, [false, false, false, false, true, false, false, true]);
    }
}
