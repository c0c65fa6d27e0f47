//! A member or route that this process is responsible for: its looks and its runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use postrider_adapter::{FoundWork, WorkFinder};
use postrider_core::{ActiveControl, Control, Notice};
use postrider_settings::Value;
use tracing::Span;

use super::awake::AwakeRelay;
use super::context::CheckOutcome;
use super::metrics::{Gauges, retain_lasting};
use super::schedule::{Limits, Server, WorkSummary};
use super::spec::{SourceSection, Spec, is_process_key};
use super::waits::Waits;
use crate::error::to_notice;
use crate::local_metrics::LocalMetrics;
use crate::owner;
use crate::reload::find_request;
use crate::route::Route;
use crate::start::{Observer, RouteOptions};

/// What a member needs in order to sleep.
pub(super) struct WorkChecker {
    pub(super) finder: Arc<dyn WorkFinder>,
    pub(super) database: String,
    /// The settings that the finder was made from.
    values: Vec<Value>,
    /// Whether its outbox is known not to be another member's.
    is_owner_checked: AtomicBool,
}

impl WorkChecker {
    /// Returns whether the outbox belongs to another name. A member with the address of such an
    /// idle outbox would otherwise sleep without a problem, while its own events wait.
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

pub(super) struct LocalMember {
    pub(super) name: String,
    pub(super) spec: Spec,
    pub(super) server: Server,
    pub(super) need: usize,
    pub(super) checker: Option<Arc<WorkChecker>>,
    pub(super) awake: Option<AwakeRelay>,
    pub(super) gauges: Gauges,
    /// It is forgotten when its look or run has ended.
    pub(super) is_leaving: bool,
    /// Whether its tables are known to be up to date, so that `--init` has nothing to do.
    pub(super) has_tables: bool,
    /// The dead letters and the newest entry of the history at the last look.
    last_check: Option<(u64, u64)>,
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

    /// Takes new settings if its running relay can, and returns whether it has them now.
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
            self.waits.clear();
            route.request_reload();
            self.spec = spec.clone();
        }
        can_reload
    }

    pub(super) fn check(&self) -> BoxFuture<'static, Result<CheckOutcome, Notice>> {
        let checker = self.checker.clone().expect("only a member that can sleep is looked at");
        let spec = self.spec.clone();
        let name = self.name.clone();
        Box::pin(async move {
            // A secret's file may hold another login by now.
            if list_values(&spec.configure_source()?) != checker.values {
                return Ok(CheckOutcome::Outdated);
            }
            let template = spec.template();
            let sinks = Vec::from_iter(template.sinks.iter().map(|sink| sink.options.name.clone()));
            let found = checker.finder.find_work(&sinks, template.relay.retention).await;
            let Some(found) = found.map_err(|error| error.to_notice())? else {
                return Ok(CheckOutcome::Unknown);
            };
            // A relay checks the owner when it starts, and reports a wrong one.
            if !found.can_deliver() && checker.has_other_owner(&spec, &name).await? {
                return Ok(CheckOutcome::Unknown);
            }
            Ok(CheckOutcome::Found(found))
        })
    }

    /// Only a relay counts dead letters, pauses and a paused backlog for each sink. So a change in
    /// them is work too, or alerts would miss a member that sleeps.
    pub(super) fn summarize_work(&mut self, found: &FoundWork) -> WorkSummary {
        let is_pause = |active: &ActiveControl| {
            matches!(active.control, Control::Pause { .. } | Control::PauseKey { .. })
        };
        if found.next_due_in.is_none() {
            self.gauges.retain(|(series, _)| series.0 != "postrider_later_events");
        }
        let has_unread = self.gauges.iter().any(|(one, _)| one.0 == "postrider_rows_unaccounted");
        let has_figures =
            found.parked > 0 || found.controls.iter().any(is_pause) || !self.gauges.is_empty();
        let counts = (found.parked, found.history);
        let has_changed = self.last_check.replace(counts) != Some(counts);
        WorkSummary {
            has_work: found.can_deliver() || (has_figures && has_changed),
            has_maintenance: found.can_prune || has_unread || !found.pending.is_empty(),
            next_due_in: found.next_due_in,
        }
    }

    /// Returns whether a reload was requested in its database since the last call. That reloads a
    /// whole fleet, because the member would otherwise wake with the old template.
    pub(super) fn take_reload_request(&mut self, controls: &[ActiveControl]) -> bool {
        let request = find_request(controls, &self.spec.template().group).unwrap_or(0);
        let is_new = self.reload_request.replace(request).is_some_and(|known| known < request);
        is_new && self.spec.member().is_some()
    }

    /// A gauge of the last run stays until this one has set it. A gap would restart its alert.
    pub(super) fn flush_metrics(&mut self) {
        let Some(awake) = &self.awake else { return };
        let mut gauges = awake.metrics.flush();
        retain_lasting(&mut self.gauges, true);
        self.gauges.retain(|(old, _)| gauges.iter().all(|(new, _)| new.0 != old.0));
        self.gauges.append(&mut gauges);
    }

    /// Builds its route, and returns the future that runs it.
    pub(super) fn wake(
        &mut self,
        options: &RouteOptions,
        observer: Arc<dyn Observer>,
    ) -> Result<BoxFuture<'static, Result<(), Notice>>, Notice> {
        let is_member = self.spec.member().is_some();
        let metrics = LocalMetrics::new(if is_member { &["route", "partition"] } else { &[] });
        let options = RouteOptions {
            name: (!is_member).then(|| self.name.clone()),
            init: options.init && !self.has_tables,
            // A member that waited for its database would keep connections from others.
            wait: !is_member,
            is_member,
            is_contested: self.spec.address().is_contested,
            metrics: Some(Arc::clone(&metrics)),
            ..options.clone()
        };
        let route =
            Route::new(self.spec.configure()?, options).map_err(|error| to_notice(&error))?;
        let (awake, run) =
            AwakeRelay::start(route.with_observer(self.waits.add_to(observer)), metrics);
        self.awake = Some(awake);
        Ok(run)
    }
}
