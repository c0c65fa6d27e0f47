//! The consoles behind one listener: the process's own, and one for each member that is viewed.
//!
//! Invariant: a member's console holds database connections only during a request or a replay.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use axum::http::StatusCode;
use postrider_host::FleetHandle;
use postrider_telemetry::metrics::Metrics;

use crate::call::{Call, OpenMember, refuse};
use crate::demo::Demo;
use crate::handle::Handle;
use crate::pages::fleet_charts;
use crate::route::MEMBERS;
use crate::state::Console;

/// The number of fleet members whose consoles, with their charts and the results of recent actions,
/// stay in memory. If the file has routes instead of a fleet, all their consoles stay.
const KEPT_MEMBERS: usize = 32;
/// How often the members' figures are recorded for their charts. It matches how often a relay reads
/// its checkpoints.
const SAMPLE_EVERY: Duration = Duration::from_secs(10);

pub(crate) struct Site {
    pub(crate) handle: Handle,
    pub(crate) console: Arc<Console>,
    /// The members' consoles with their names, most recently used first.
    members: Mutex<VecDeque<(String, Arc<Console>)>>,
}

impl Site {
    pub(crate) fn new(handle: Handle, demo: Option<Arc<Demo>>) -> Self {
        Self { handle, console: Arc::new(Console::new(demo)), members: Mutex::default() }
    }

    /// Returns the member that a path names, and the path within its console.
    pub(crate) fn split_path<'a>(&self, path: &'a str) -> (Option<&'a str>, &'a str) {
        let rest = self.handle.fleet().and(path.strip_prefix(MEMBERS));
        match rest.and_then(|rest| rest.strip_prefix('/')) {
            None => (None, path),
            Some("") => (None, MEMBERS),
            Some(rest) => {
                let (name, own) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
                (Some(name), own)
            }
        }
    }

    /// Directs the request to a member's console. This may connect to the member's database, so
    /// check the request's role first.
    pub(crate) async fn enter_member(&self, call: &mut Call, name: &str) -> Result<()> {
        let found = self.handle.fleet().and_then(|fleet| Some((fleet, fleet.view_member(name)?)));
        let Some((fleet, view)) = found else {
            return refuse(StatusCode::NOT_FOUND, format!("there is no route or member {name:?}"));
        };
        let console = self.find_or_add(fleet, name);
        let Ok(_permit) = Arc::clone(&console.requests).try_acquire_owned() else {
            let text = format!("the console of {name} is busy; try again");
            return refuse(StatusCode::SERVICE_UNAVAILABLE, text);
        };
        let visit = fleet.visit(name).await;
        let visit =
            visit.or_else(|why| refuse(StatusCode::SERVICE_UNAVAILABLE, why.to_string()))?;
        call.console = console;
        call.config = visit.route.config.borrow().clone();
        call.started = visit.route.started.borrow().clone();
        call.member = Some(Arc::new(OpenMember { view, visit, _permit }));
        Ok(())
    }

    fn find_or_add(&self, fleet: &FleetHandle, name: &str) -> Arc<Console> {
        let mut all = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        let known = all.iter().position(|(own, _)| own == name).and_then(|at| all.remove(at));
        let console = known.map_or_else(|| Arc::new(Console::for_member()), |(_, own)| own);
        all.push_front((name.to_owned(), Arc::clone(&console)));
        // Evict only an unused console. Otherwise nobody could stop a replay that runs in it.
        let unused = all.iter().rposition(|(_, one)| Arc::strong_count(one) == 1);
        if let Some(oldest) = unused.filter(|at| fleet.is_fleet() && *at >= KEPT_MEMBERS) {
            all.remove(oldest);
        }
        console
    }

    /// Records samples for the charts until the future is dropped.
    pub(crate) async fn follow_progress(self: Arc<Self>, metrics: Metrics) {
        match &self.handle {
            Handle::Route(route) => self.console.follow_progress(route, &metrics).await,
            Handle::Fleet(fleet) => loop {
                self.sample_members(fleet, &metrics);
                fleet_charts::record_sample(&self.console, fleet);
                tokio::time::sleep(SAMPLE_EVERY).await;
            },
        }
    }

    fn sample_members(&self, fleet: &FleetHandle, metrics: &Metrics) {
        // Only routes have their own latency histograms. A fleet's members share one.
        let mut series = Vec::new();
        if !fleet.is_fleet() {
            series = metrics.list_series();
            for route in fleet.list_members() {
                self.find_or_add(fleet, &route.name);
            }
        }
        let mut all = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|(name, _)| fleet.view_member(name).is_some());
        for (name, console) in all.iter() {
            let Some(route) = fleet.find_route(name) else { continue };
            let Ok(running) = route.started.borrow().clone() else { continue };
            let latest = running.progress.borrow().clone();
            if latest.at.is_some() && latest.error.is_none() {
                console.record_readings(&route, &latest, &series);
            }
        }
    }
}
