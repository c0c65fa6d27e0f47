//! Notices another producer that keeps taking the sink's transactional ids.
//!
//! Invariant: a handover is not reported, because it fences each id only once.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

/// An id that is taken this often within `WINDOW` has a rival.
const FENCINGS: u32 = 5;
const WINDOW: Duration = Duration::from_secs(60);
const REPORT_EVERY: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(crate) struct Rivals {
    /// When each id was first taken within the window, and how often.
    fencings: HashMap<String, (Instant, u32)>,
    reported_at: Option<Instant>,
}

impl Rivals {
    /// Records that `id` was taken while this relay had its lease. Returns whether to report that.
    pub(crate) fn record_fencing(&mut self, id: &str) -> bool {
        self.fencings.retain(|_, (since, _)| since.elapsed() < WINDOW);
        let (_, count) = self.fencings.entry(id.to_owned()).or_insert((Instant::now(), 0));
        *count += 1;
        let is_due =
            *count >= FENCINGS && self.reported_at.is_none_or(|at| at.elapsed() >= REPORT_EVERY);
        if is_due {
            self.reported_at = Some(Instant::now());
        }
        is_due
    }
}
