//! Guesses which databases may have a commit that the server's statistics do not show yet.
//!
//! A session reports its counters at most once a second. If it commits within a second after a
//! report, it holds the new counts back for 10 s or longer. So one second after a report by a
//! session that is still connected, the database is checked for work, even if its counters are
//! unchanged. The request for that check is called a hint.
//!
//! Invariant: a hint only makes a check come earlier. No guarantee depends on it.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

/// The shortest time in which a PostgreSQL session reports its statistics twice.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The most checks for work per second that a suspected commit may cause on one server. Sessions
/// that only read also raise that suspicion, so the checks need a limit.
const MAX_HINTS_PER_INTERVAL: usize = 4;

/// The sessions of one database.
#[derive(Clone, Copy)]
pub(super) struct Sessions {
    pub(super) open: i32,
    pub(super) total: i64,
    /// The total time of all sessions. It grows whenever a client's session reports its counters.
    pub(super) time: f64,
}

/// The times of a database's first and last statistics reports that have not yet caused a check for
/// work.
#[derive(Clone, Copy)]
struct Reports {
    first: Instant,
    last: Instant,
    /// The number of open sessions at the first report. If fewer are open later, the session that
    /// reported has probably ended.
    open: i32,
}

#[derive(Default)]
struct DatabaseHints {
    sessions: Option<Sessions>,
    reports: Option<Reports>,
    hinted_at: Option<Instant>,
    count: u64,
}

impl DatabaseHints {
    fn observe(&mut self, new: Sessions, now: Instant) {
        let Some(old) = self.sessions.replace(new) else { return };
        self.reports.take_if(|reports| new.open < reports.open);
        // Ignore sessions that began and ended, because Postrider's own checks are such sessions.
        let stays = new.open > old.open || (new.open == old.open && new.total == old.total);
        if stays && new.open > 0 && new.time > old.time {
            let first = Reports { first: now, last: now, open: new.open };
            self.reports.get_or_insert(first).last = now;
        }
    }
}

/// Decides which of a server's databases to check for a commit that the statistics may not show
/// yet.
#[derive(Default)]
pub(super) struct Hints(HashMap<String, DatabaseHints>);

impl Hints {
    /// Returns how often a database was suspected of a commit that its statistics did not show.
    pub(super) fn count(&self, database: &str) -> u64 {
        self.0.get(database).map_or(0, |hints| hints.count)
    }

    pub(super) fn observe(&mut self, by_database: &HashMap<&str, Sessions>, now: Instant) {
        self.0.retain(|name, _| by_database.contains_key(name.as_str()));
        for (name, sessions) in by_database {
            self.0.entry((*name).to_owned()).or_default().observe(*sessions, now);
        }
        let is_recent = |at: Instant| now < at + REPORT_INTERVAL;
        let spent = self.0.values().filter(|one| one.hinted_at.is_some_and(is_recent)).count();
        let mut due: Vec<_> = self.0.values_mut().collect();
        due.retain(|one| one.reports.is_some_and(|reports| !is_recent(reports.first)));
        // The database that has gone longest without a hint gets one first.
        due.sort_by_key(|one| one.hinted_at);
        for one in due.into_iter().take(MAX_HINTS_PER_INTERVAL.saturating_sub(spent)) {
            one.count += 1;
            one.hinted_at = Some(now);
            let rest = one.reports.filter(|reports| is_recent(reports.last));
            one.reports = rest.map(|reports| Reports { first: reports.last, ..reports });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies each step to all databases, half a second apart. Returns the total number of hints
    /// after each step.
    fn count_hints(names: &[&str], steps: &[(i32, i64, f64)]) -> Vec<u64> {
        let mut hints = Hints::default();
        let mut now = Instant::now();
        let step = |&(open, total, time): &(i32, i64, f64)| {
            now += REPORT_INTERVAL / 2;
            let by_database = names.iter().map(|name| (*name, Sessions { open, total, time }));
            hints.observe(&by_database.collect(), now);
            names.iter().map(|name| hints.count(name)).sum::<u64>()
        };
        steps.iter().map(step).collect()
    }

    #[test]
    fn one_hint_follows_a_second_after_the_report_of_a_session_that_stays() {
        for then in [(1, 1, 2.0), (2, 2, 2.0)] {
            let steps = [(1, 1, 1.0), then, then, then, then, then, then];
            assert_eq!(count_hints(&["a"], &steps), [0, 0, 0, 1, 1, 1, 1]);
            assert_eq!(count_hints(&["a", "b", "c", "d", "e"], &steps), [0, 0, 0, 4, 4, 5, 5]);
        }
    }

    #[test]
    fn a_short_session_causes_no_hint_even_if_it_is_seen() {
        let after = (1, 2, 3.0);
        for during in [after, (2, 2, 2.0)] {
            assert_eq!(count_hints(&["a"], &[(1, 1, 1.0), during, after, after, after]), [0; 5]);
        }
    }
}
