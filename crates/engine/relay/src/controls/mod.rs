//! Follows the operators' controls in the source's database.
//!
//! Invariant: no partition is acquired before the controls have been read once. If a later read
//! fails, the known controls stay in force, and the relay is not ready.

pub(crate) mod filter;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::codes::CONTROLS_READ;
use postrider_core::{
    ActiveControl, Backoff, Control, Notice, RelayStore, Result, Retry, SinkNames, Wanted, lock,
};
use tokio::sync::{Notify, watch};

/// The controls in force, oldest first.
pub(crate) type Controls = Arc<[ActiveControl]>;

/// The latest controls, for all tasks of a relay.
///
/// A `watch` channel wakes its receivers in random order, which a seeded simulation could not
/// repeat. So workers and pipelines wait for `changed`, which wakes them in a fixed order.
#[derive(Clone, Default)]
pub(crate) struct SharedControls {
    pub(crate) latest: watch::Sender<Controls>,
    /// The revision that was read last.
    pub(crate) revision: Arc<AtomicU64>,
    /// The version of what is wanted that `latest` shows.
    pub(crate) version: watch::Sender<u64>,
    /// What was read last, with the names into which it is translated.
    source: Arc<Mutex<(Wanted, SinkNames)>>,
    changed: Arc<Notify>,
}

impl SharedControls {
    pub(crate) fn subscribe(&self) -> ControlWatch {
        ControlWatch { latest: self.latest.subscribe(), changed: Arc::clone(&self.changed) }
    }

    /// Tells all tasks the controls under the sinks' present names. Returns whether they differ.
    pub(crate) fn publish(&self) -> bool {
        let source = lock(&self.source);
        let (wanted, names) = &*source;
        let controls = names.list_controls(wanted);
        let has_changed = self.latest.send_if_modified(|known| {
            let has_changed = **known != *controls;
            for (kind, scope, entry) in list_missing(&controls, known) {
                tracing::info!(event = "control_set", kind, scope, entry, "control set");
            }
            for (kind, scope, entry) in list_missing(known, &controls) {
                tracing::info!(event = "control_removed", kind, scope, entry, "control removed");
            }
            *known = controls.into();
            has_changed
        });
        if has_changed {
            self.changed.notify_waiters();
        }
        self.version.send_if_modified(|it| std::mem::replace(it, wanted.version) != wanted.version);
        has_changed
    }
}

/// One task's view of [`SharedControls`].
pub(crate) struct ControlWatch {
    pub(crate) latest: watch::Receiver<Controls>,
    changed: Arc<Notify>,
}

impl ControlWatch {
    /// Waits until `latest` has controls that are not marked as seen. Cancel-safe.
    pub(crate) async fn wait_for_change(&self) {
        // The future is created before the check, so that it also sees a change right after the
        // check.
        let changed = self.changed.notified();
        if !self.latest.has_changed().unwrap_or(false) {
            changed.await;
        }
    }
}

pub(crate) struct ControlReader {
    store: RelayStore,
    controls: SharedControls,
    /// The revision that was read last, and when the last read was sent.
    known: Option<(u64, Duration)>,
    retry: Retry,
    /// Why the last read failed, if it did.
    pub(crate) problem: Option<Notice>,
}

impl ControlReader {
    pub(crate) fn new(store: RelayStore, controls: SharedControls) -> Self {
        let backoff = Backoff::fixed(store.history.history_poll_interval());
        let retry = Retry::new("reading the controls", backoff);
        Self { store, controls, known: None, retry, problem: None }
    }

    pub(crate) fn get(&self) -> Controls {
        self.controls.latest.borrow().clone()
    }

    /// Returns whether to read the controls again. `reported` is the revision, if a recent lease
    /// renewal has returned it.
    pub(crate) fn is_due(&self, reported: Option<u64>, now: Duration) -> bool {
        let Some((number, asked_at)) = self.known else { return true };
        let has_waited = now >= asked_at + self.store.history.history_poll_interval();
        match reported {
            // A lower number comes from a lease renewal before the last read, or from a restored
            // database.
            Some(reported) if self.problem.is_none() => {
                reported > number || (reported < number && has_waited)
            }
            _ => has_waited,
        }
    }

    /// Works like [`read`](Self::read). But if no revision was `reported`, so that nothing suggests
    /// a change, it first looks for one with a single request.
    pub(crate) async fn poll(&mut self, reported: Option<u64>, now: Duration) -> Result<bool> {
        let known = *self.controls.version.borrow();
        if let (None, None, Some((_, asked_at))) = (reported, &self.problem, &mut self.known)
            && self.store.read_wanted_version().await.is_ok_and(|version| version == known)
        {
            *asked_at = now;
            return Ok(false);
        }
        self.read(now).await
    }

    /// Reads the controls, and returns whether they have changed. It returns an error only until
    /// the first read succeeds; later failures are kept in `problem`.
    pub(crate) async fn read(&mut self, now: Duration) -> Result<bool> {
        let wanted = match (self.store.read_wanted().await, &mut self.known) {
            (Ok(latest), _) => latest,
            (Err(error), None) => return Err(error),
            (Err(error), Some((_, asked_at))) => {
                *asked_at = now;
                self.retry.record_failure(&error, now);
                let mut problem = error.to_notice().prefixed("the controls can't be read: ");
                problem.code.get_or_insert(CONTROLS_READ);
                self.problem = Some(problem);
                return Ok(false);
            }
        };
        self.retry.record_success();
        self.problem = None;
        self.known = Some((wanted.revision, now));
        self.controls.revision.store(wanted.revision, Ordering::Relaxed);
        *lock(&self.controls.source) = (wanted, self.store.names.clone());
        Ok(self.controls.publish())
    }
}

/// Returns the kind, the scope and the history entry's number for each pause, hold, drain and pin
/// that is in `controls` but not in `others`.
fn list_missing(
    controls: &[ActiveControl],
    others: &[ActiveControl],
) -> Vec<(&'static str, String, u64)> {
    let mut missing = Vec::new();
    for active in controls.iter().filter(|active| !others.contains(active)) {
        let kind = match active.control {
            Control::Pause { .. } | Control::PauseKey { .. } => "pause",
            Control::Hold { .. } => "hold",
            Control::Drain { .. } => "drain",
            Control::Pin { .. } => "pin",
            // Skips and reloads are logged when they take effect.
            _ => continue,
        };
        // Log lines never show an event's key. An operator finds the key in the history.
        let scope = match &active.control {
            Control::PauseKey { sink, .. } => format!("sink {sink}, a single key"),
            other => other.to_string(),
        };
        missing.push((kind, scope, active.number));
    }
    missing
}
