//! A member or route that this process serves: how it is checked for work, and how its relay
//! starts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use postrider_adapter::{FoundWork, WorkFinder};
use postrider_core::{ActiveControl, Notice, lock};
use postrider_settings::Value;
use tracing::Span;

use super::awake::AwakeRelay;
use super::context::CheckOutcome;
use super::metrics::{Gauges, retain_lasting};
use super::schedule::{Limits, Server, WorkSummary};
use super::spec::{Spec, is_process_key};
use super::waits::{WaitingObserver, Waits};
use crate::config::SourceSection;
use crate::error::to_notice;
use crate::local_metrics::LocalMetrics;
use crate::owner;
use crate::pauses::split_pause;
use crate::reload::find_request;
use crate::route::Route;
use crate::start::{Observer, RouteOptions};

/// Checks a sleeping member for work. A member without a checker never sleeps.
pub(super) struct WorkChecker {
    pub(super) finder: Arc<dyn WorkFinder>,
    pub(super) database: String,
    /// The values of the source's settings when `finder` was built, to detect a rewritten secret.
    values: Vec<Value>,
    /// Whether the outbox is known not to belong to another member.
    is_owner_checked: AtomicBool,
}

impl WorkChecker {
    /// Returns whether the outbox belongs to a member other than `name`. Without this check, a
    /// member that wrongly points at another's idle outbox would sleep and report no problem, while
    /// its own events wait.
    async fn has_other_owner(&self, spec: &Spec, name: &str) -> Result<bool, Notice> {
        if self.is_owner_checked.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let (group, partition) = owner::name_lease(spec.template());
        let holder = self.finder.read_holder((group, &partition)).await;
        let holder = holder.map_err(|error| error.to_notice())?;
        let is_other = holder.is_some_and(|holder| holder != name && holder != owner::NOBODY);
        self.is_owner_checked.store(!is_other, Ordering::Relaxed);
        Ok(is_other)
    }
}

/// A member or route that this process serves.
pub(super) struct LocalMember {
    pub(super) name: String,
    pub(super) spec: Spec,
    pub(super) server: Server,
    /// The number of connections that the member's relay takes.
    pub(super) need: usize,
    pub(super) checker: Option<Arc<WorkChecker>>,
    pub(super) awake: Option<AwakeRelay>,
    pub(super) gauges: Gauges,
    /// Whether the member was changed, removed or moved to another relay. The supervisor drops it
    /// once its check or run has ended.
    pub(super) is_leaving: bool,
    /// Whether the member's tables are known to be up to date, so that `--init` has nothing to do.
    pub(super) has_tables: bool,
    /// Whether the last run was stopped for `init --remove`, which `--init` must not undo.
    pub(super) is_removed: bool,
    /// Whether the member's database was written to since its last check.
    pub(super) is_written: bool,
    /// The number of dead letters, and the number of the history's newest entry, at the last check.
    last_check: Option<(u64, u64)>,
    /// The number of the newest request to reload that was seen in the member's database.
    reload_request: Option<u64>,
    waits: Waits,
}

fn list_values(source: &SourceSection) -> Vec<Value> {
    source.section.list_values().map(|(_, value)| value).collect()
}

impl LocalMember {
    pub(super) fn new(name: &str, spec: Spec, limits: &Limits) -> Result<Self, Notice> {
        let source = spec.configure_source()?;
        let (server, need) = spec.measure_need(&source, limits)?;
        let mut checker = None;
        if let Some(location) = limits.sleep_after.and(source.adapter.locate(&source.section)) {
            let finder = source.adapter.prepare_sleep(&source.section);
            let values = list_values(&source);
            let database = location.database;
            let is_owner_checked = AtomicBool::new(false);
            let create =
                |finder| Arc::new(WorkChecker { finder, database, values, is_owner_checked });
            checker = finder.map_err(|error| error.to_notice())?.map(create);
        }
        Ok(Self {
            name: name.to_owned(),
            spec,
            server,
            need,
            checker,
            awake: None,
            gauges: Gauges::new(),
            is_leaving: false,
            has_tables: false,
            is_removed: false,
            is_written: false,
            last_check: None,
            reload_request: None,
            waits: Waits::default(),
        })
    }

    pub(super) fn create_span(&self) -> Span {
        match self.spec {
            Spec::Route(_) => tracing::error_span!("route", route = self.name),
            Spec::Member(..) => tracing::error_span!("member", member = self.name),
        }
    }

    /// Applies `spec` without a restart if that is possible, by asking the running relay to reload.
    /// Returns whether the member has `spec` now.
    pub(super) fn try_update(&mut self, spec: &Spec, limits: &Limits) -> bool {
        if self.spec.is_same(spec) {
            return true;
        }
        let Some(AwakeRelay { route, .. }) = &self.awake else { return false };
        let Ok(new) = spec.configure() else { return false };
        let fits = spec.member().is_none()
            || spec.measure_need(&new.source, limits).is_ok_and(|(_, need)| need <= self.need);
        let (_, restart) = route.config.borrow().merge(new);
        let can_reload = fits
            && self.spec.member() == spec.member()
            && self.spec.address() == spec.address()
            && route.started.borrow().is_ok()
            && restart.iter().all(|key| is_process_key(key));
        if can_reload {
            // The sinks may have other destinations after the reload.
            lock(&self.waits).clear();
            route.request_reload();
            self.spec = spec.clone();
        }
        can_reload
    }

    /// Returns the future that checks the member's database for work.
    pub(super) fn check(&self) -> BoxFuture<'static, Result<CheckOutcome, Notice>> {
        let checker = self.checker.clone().expect("only a member that can sleep is checked");
        let spec = self.spec.clone();
        let name = self.name.clone();
        Box::pin(async move {
            // The finder is outdated if a secret's file has changed since the finder was built.
            if list_values(&spec.configure_source()?) != checker.values {
                return Ok(CheckOutcome::Outdated);
            }
            let template = spec.template();
            let names = Vec::from_iter(template.sinks.iter().map(|sink| sink.options.name.clone()));
            // Only the answer tells whether a sink has been renamed, and has another identity.
            let mut ids = names.clone();
            let found = loop {
                let found = checker.finder.find_work(&ids, template.relay.retention).await;
                let Some(found) = found.map_err(|error| error.to_notice())? else {
                    return Ok(CheckOutcome::Unknown);
                };
                if std::mem::replace(&mut ids, found.wanted.identify(&names)) == ids {
                    break found;
                }
            };
            // If the outbox belongs to another member, start the relay: it checks the owner too,
            // and reports the problem.
            if !found.can_deliver() && checker.has_other_owner(&spec, &name).await? {
                return Ok(CheckOutcome::Unknown);
            }
            Ok(CheckOutcome::Found(found))
        })
    }

    /// Decides whether the result of a check is a reason to start the member's relay.
    ///
    /// Only a relay updates the gauges of dead letters, pauses and a paused backlog. So a change in
    /// these also counts as work, or alerts would miss a sleeping member.
    pub(super) fn summarize_work(&mut self, found: &FoundWork) -> WorkSummary {
        if found.next_due_in.is_none() {
            self.gauges.retain(|(series, _)| series.0 != "postrider_later_events");
        }
        let has_unread = self.gauges.iter().any(|(one, _)| one.0 == "postrider_rows_unaccounted");
        let has_figures = found.parked > 0
            || found.wanted.controls.iter().any(|it| split_pause(&it.control).is_some())
            || !self.gauges.is_empty();
        let counts = (found.parked, found.history);
        let has_changed = self.last_check.replace(counts) != Some(counts);
        WorkSummary {
            has_work: found.can_deliver() || (has_figures && has_changed),
            has_maintenance: found.can_prune || has_unread || !found.pending.is_empty(),
            next_due_in: found.next_due_in,
        }
    }

    /// Returns whether a reload was requested in the member's database since the last call. Such a
    /// request reloads the whole fleet, because the member would otherwise wake with the old
    /// template.
    pub(super) fn take_reload_request(&mut self, controls: &[ActiveControl]) -> bool {
        let request = find_request(controls, &self.spec.template().group).unwrap_or(0);
        let is_new = self.reload_request.replace(request).is_some_and(|known| known < request);
        is_new && self.spec.member().is_some()
    }

    /// Copies the running relay's gauges. A gauge of the previous run stays until the current run
    /// sets it, because a gap in the series would reset its alert.
    pub(super) fn flush_metrics(&mut self) {
        let Some(awake) = &self.awake else { return };
        let mut gauges = awake.metrics.flush();
        retain_lasting(&mut self.gauges, true);
        self.gauges.retain(|(old, _)| gauges.iter().all(|(new, _)| new.0 != old.0));
        self.gauges.append(&mut gauges);
    }

    /// Builds the member's route, and returns the future that runs it.
    pub(super) fn wake(
        &mut self,
        options: RouteOptions,
        observer: Arc<dyn Observer>,
    ) -> Result<BoxFuture<'static, Result<(), Notice>>, Notice> {
        let is_member = self.spec.member().is_some();
        let metrics = LocalMetrics::new(if is_member { &["route", "partition"] } else { &[] });
        let options = RouteOptions {
            name: (!is_member).then(|| self.name.clone()),
            init: options.init && !self.has_tables && !self.is_removed,
            // A member fails instead of waiting for its database, because it would block
            // connections that others need.
            wait: !is_member,
            is_member,
            is_contested: self.spec.address().is_contested,
            metrics: Some(Arc::clone(&metrics)),
            ..options
        };
        let route =
            Route::new(self.spec.configure()?, options).map_err(|error| to_notice(&error))?;
        let observer = WaitingObserver { inner: observer, waits: Arc::clone(&self.waits) };
        let (awake, run) = AwakeRelay::start(route.with_observer(Arc::new(observer)), metrics);
        self.awake = Some(awake);
        Ok(run)
    }
}
