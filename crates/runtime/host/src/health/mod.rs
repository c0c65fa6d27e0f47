//! The judgement of a route's health, which `status`, `/readyz`, the doctor, the metrics and the
//! console only render.
//!
//! Invariant: work that has not moved for [`postrider_relay::STALL_AFTER`] is a problem, whether or
//! not its cause is known. A known cause adds its code, and so its remedy.
//!
//! # Metrics
//!
//! - `postrider_problems`: problems that the relay knows of, also those that leave it ready; pauses
//!   do not count, and a fleet has `postrider_fleet_problems` instead

pub(crate) mod discards;
pub(crate) mod reach;
pub(crate) mod reports;
pub(crate) mod sink;
mod stored;
mod witness;

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{ActiveControl, Control, Level, Notice, codes};
use postrider_relay::STALL_AFTER;
use tokio::time::{Instant, sleep};

use crate::config::Config;
use crate::gauges::to_f64;
use crate::handle::RouteHandle;
use crate::progress::Progress;
use crate::reason::{Reason, merge_reasons};
use crate::running::RunningRelay;
use crate::setups::Setups;

pub use crate::bulletin::list_running;
pub use discards::describe_discards;
pub use reports::read_reasons;
pub use sink::{RecentAttempts, SinkCondition};
pub use stored::read_warnings;

/// How often the gauge is updated, from memory.
const EXPORT_EVERY: Duration = Duration::from_secs(2);
/// The pause after examining the source is at least this many times its duration, so that a slow
/// database is asked less often.
const PAUSE_FOR_EACH: u32 = 20;
/// How often a relay looks in its memory for a sign that the group has changed.
const LOOK_AT_SETUPS_EVERY: Duration = Duration::from_secs(5);
const READ_OTHER_GROUPS_EVERY: Duration = Duration::from_secs(120);

/// Replaces the advice that every PostgreSQL with default settings gets by one short line. The
/// doctor and JSON answers keep the whole text.
pub fn shorten_advice(advice: &[Notice]) -> Vec<Notice> {
    let is_usual = |notice: &&Notice| notice.code_id() == Some("postgres.timeouts");
    let shorten = |notice: &Notice| {
        Notice::new(notice.code, "before production, give writers timeouts")
            .with_remedy("postrider doctor says how")
    };
    let short = advice.iter().find(is_usual).map(shorten);
    advice.iter().filter(|notice| !is_usual(notice)).cloned().chain(short).collect()
}

/// What a running relay knows to be wrong with its route.
pub struct Health {
    /// The faults that relays have met, one for each cause.
    pub reasons: Vec<Reason>,
    /// What the database shows, and no fault explains. Pauses are left out.
    pub warnings: Vec<Notice>,
}

impl Health {
    /// Judges a route from memory. `attention` replaces what the relay last read from its source.
    pub fn judge(
        running: &RunningRelay,
        config: &Config,
        reasons: Vec<Reason>,
        progress: Option<&Progress>,
        attention: Option<&[Notice]>,
    ) -> Self {
        let reasons = merge_reasons(reasons);
        let failing = Vec::from_iter(reasons.iter().filter_map(|one| one.sink.clone()));
        let mut warnings = Vec::from_iter(running.progress.borrow().error.clone());
        let known = running.attention.borrow().clone();
        warnings.extend_from_slice(attention.or(known.as_deref()).unwrap_or_default());
        let setups = running.setups.borrow().clone();
        warnings.extend(progress.iter().flat_map(|it| it.find_warnings(config, &failing, &setups)));
        // Leases and checkpoints in memory may predate this relay's start.
        let is_working = !running.status.snapshot().partitions.is_empty();
        let is_left_out = |id| {
            id == codes::CONTROLS_PAUSED.id
                || reasons.iter().any(|one| one.sink.is_none() && one.code.id == id)
                || (is_working && [codes::RELAYS_RUNNING.id, codes::CONSUMER_NEW.id].contains(&id))
        };
        warnings.retain(|notice| !notice.code_id().is_some_and(is_left_out));
        Self { reasons, warnings }
    }
}

/// Returns a route's problems on any relay, without contacting a server.
pub fn list_problems(route: &RouteHandle) -> Vec<Notice> {
    let running = match route.started.borrow().clone() {
        Ok(running) => running,
        Err(notice) => return vec![notice],
    };
    let config = route.config.borrow().clone();
    let mut reasons = [route.list_reasons(), running.list_peer_reasons()].concat();
    reasons.retain(Reason::is_lasting);
    let progress = running.recall_progress(&config.group, *running.any_parked.borrow());
    let Health { reasons, mut warnings } =
        Health::judge(&running, &config, reasons, Some(&progress), None);
    warnings.retain(|one| {
        one.code.is_none_or(|code| code.level == Level::Problem && code != codes::RELAYS_RUNNING)
    });
    reasons.iter().map(Reason::to_notice).chain(warnings).collect()
}

/// Keeps the gauge of problems up to date, even while the database hangs.
pub(crate) async fn export(route: RouteHandle, running: RunningRelay) {
    let gauge = metrics::gauge!("postrider_problems", &running.labels);
    gauge.set(0.0);
    loop {
        // The first pause lets the relay start, which is no problem.
        sleep(EXPORT_EVERY).await;
        gauge.set(to_f64(list_problems(&route).len() as u64));
    }
}

/// Keeps reading the problems that only the database shows. `idle_poll` is long on a database that
/// charges for each request. Errors are ignored, because the relay reports a failing database.
pub(crate) async fn watch_source(running: RunningRelay, idle_poll: Duration) {
    let mut took = Duration::ZERO;
    let mut before: Vec<Notice> = Vec::new();
    loop {
        let usual = if before.is_empty() { STALL_AFTER } else { STALL_AFTER / 3 };
        sleep(usual.max(took.max(idle_poll) * PAUSE_FOR_EACH)).await;
        let began = Instant::now();
        let found = running.opened.read_problems().await.unwrap_or_default();
        took = began.elapsed().min(STALL_AFTER / 4);
        // What shows only once is a passing state, such as a slot that is being created.
        let lasting = found.iter().filter(|one| before.iter().any(|old| old.code == one.code));
        if found.is_empty() || !before.is_empty() {
            running.attention.send_replace(Some(lasting.cloned().collect()));
        }
        before = found;
    }
}

/// Keeps reading what the live relays run, whenever a relay starts, stops or reloads. Errors are
/// ignored, because the relay reports a failing database.
pub(crate) async fn watch_setups(route: RouteHandle, running: RunningRelay) {
    let mut seen = None;
    loop {
        sleep(LOOK_AT_SETUPS_EVERY).await;
        let config = route.config.borrow().clone();
        let rows = Arc::clone(&running.progress.borrow().rows);
        let has_strays = rows.iter().any(|row| config.is_stray(&row.consumer));
        let members = running.status.list_members();
        let known = running.setups.borrow().clone();
        let is_held = |it: &ActiveControl| matches!(it.control, Control::Hold { .. });
        let has_held = running.status.watch_controls().borrow().iter().any(is_held);
        let has_others = !known.others.is_empty();
        if members.len() < 2 && !has_strays && !has_others && !has_held {
            running.setups.send_replace(Arc::default());
            seen = None;
            continue;
        }
        let now = (running.status.revision(), members, has_strays);
        // Nothing tells this relay when a relay of another group has stopped.
        let is_due = |(before, at): &(_, Instant)| {
            *before != now || (has_others && at.elapsed() >= READ_OTHER_GROUPS_EVERY)
        };
        if seen.as_ref().is_none_or(is_due)
            && let Ok(setups) = Setups::read(&running.opened.store, &config.group).await
        {
            running.setups.send_replace(Arc::new(setups));
            seen = Some((now, Instant::now()));
        }
    }
}
