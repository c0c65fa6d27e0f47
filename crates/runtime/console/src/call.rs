//! The context of one request to the console. It is passed to the code that reads a page or carries
//! out an operator's action.
//!
//! Invariant: a request sees one configuration from its start to its end.

use std::sync::Arc;

use anyhow::Result;
use axum::http::StatusCode;
use postrider_core::RelayStore;
use postrider_host::config::{Config, SinkConfig};
use postrider_host::control::Operator;
use postrider_host::fleet::{MemberState, MemberView, Visit};
use postrider_host::{Reason, RunningRelay, StartResult};
use tokio::sync::OwnedSemaphorePermit;

use crate::access::Role;
use crate::handle::Handle;
use crate::params::Params;
use crate::state::Console;

/// An HTTP error status, with a message for the user.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
pub(crate) struct Refusal(pub(crate) StatusCode, pub(crate) String);

/// Returns an error that is answered with this HTTP status and message.
pub(crate) fn refuse<T>(status: StatusCode, text: impl Into<String>) -> Result<T> {
    Err(Refusal(status, text.into()).into())
}

/// The fleet member that a request is about. Its connections stay reserved until this is dropped.
pub(crate) struct OpenMember {
    pub(crate) view: MemberView,
    pub(crate) visit: Visit,
    pub(crate) _permit: OwnedSemaphorePermit,
}

/// One request to the console: its role, its parameters, and the route that it is about.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) console: Arc<Console>,
    pub(crate) config: Arc<Config>,
    pub(crate) started: StartResult,
    pub(crate) handle: Handle,
    pub(crate) member: Option<Arc<OpenMember>>,
    pub(crate) role: Role,
    pub(crate) params: Params,
    pub(crate) is_api: bool,
    /// The numbers that the menu shows beside its links, such as the number of dead letters, each
    /// with the link's path.
    pub(crate) counts: Vec<(&'static str, u64)>,
}

impl Call {
    /// Creates an anonymous request that is not yet about a member.
    pub(crate) fn new(handle: Handle, console: Arc<Console>, is_api: bool) -> Self {
        let config = handle.config().borrow().clone();
        let started = match &handle {
            Handle::Route(route) => route.started.borrow().clone(),
            Handle::Fleet(_) => Err("no route or member is selected".to_owned().into()),
        };
        let role = Role::Anonymous;
        let (member, params, counts) = Default::default();
        Self { console, config, started, handle, member, role, params, is_api, counts }
    }

    /// Returns whether the request is about all routes or the whole fleet, not about one member.
    pub(crate) fn is_for_fleet(&self) -> bool {
        self.handle.fleet().is_some() && self.member.is_none()
    }

    /// Returns the state of the request's member if this process runs no relay for it, for example
    /// because it is asleep or on another relay. The field `started` then still gives access to the
    /// member's database, but its live status is meaningless.
    pub(crate) fn find_inactive(&self) -> Option<MemberState> {
        let view = &self.member.as_ref().filter(|one| !one.visit.is_running)?.view;
        // The member's pages show its failure on another relay too.
        Some(if view.problem.is_some() { MemberState::Failing } else { view.local.state })
    }

    /// Returns the reasons why events are not being delivered, on this relay or another one.
    pub(crate) fn list_reasons(&self) -> Vec<Reason> {
        match (&self.member, &self.handle) {
            (Some(one), _) => {
                let peers = self.started.iter().flat_map(RunningRelay::list_peer_reasons);
                let stuck = peers.filter(Reason::is_of_event);
                let own = one.visit.is_running.then(|| one.visit.route.list_reasons());
                let live = own.map(|own| Vec::from_iter(own.into_iter().chain(stuck)));
                let known = || Vec::from_iter(one.view.problem.clone().map(Reason::from));
                live.filter(|all| !all.is_empty()).unwrap_or_else(known)
            }
            (None, Handle::Route(route)) => {
                let others = self.started.iter().flat_map(RunningRelay::list_peer_reasons);
                route.list_reasons().into_iter().chain(others).collect()
            }
            (None, Handle::Fleet(fleet)) => fleet.list_reasons(),
        }
    }

    /// Returns whether [`list_reasons`](Self::list_reasons) has only another relay's report about
    /// the request's member.
    pub(crate) fn has_only_peer_problem(&self) -> bool {
        self.member.as_ref().is_some_and(|one| {
            let has_own = one.visit.is_running && !one.visit.route.list_reasons().is_empty();
            one.view.problem.is_some() && one.view.local.problem.is_none() && !has_own
        })
    }

    pub(crate) fn is_operator(&self) -> bool {
        self.role == Role::Operator
    }

    pub(crate) fn find_sink(&self, name: &str) -> Option<&SinkConfig> {
        self.config.sinks.iter().find(|sink| sink.options.name.as_str() == name)
    }

    /// Returns the relay, or fails with the reason why its source is not open.
    pub(crate) fn require_running(&self) -> Result<&RunningRelay> {
        self.started.as_ref().or_else(|reason| {
            refuse(StatusCode::SERVICE_UNAVAILABLE, format!("the relay has not started: {reason}"))
        })
    }

    pub(crate) fn store(&self) -> Result<&RelayStore> {
        Ok(&self.require_running()?.opened.store)
    }

    /// Returns the `Operator` that carries out this request's action, such as a pause, and records
    /// it in the history.
    pub(crate) fn build_operator(&self) -> Result<Operator<'_>> {
        Ok(Operator {
            opened: &self.require_running()?.opened,
            config: &self.config,
            actor: if self.is_api { "API operator" } else { "console operator" }.to_owned(),
            reason: self.params.get("reason").unwrap_or_default().to_owned(),
        })
    }
}
