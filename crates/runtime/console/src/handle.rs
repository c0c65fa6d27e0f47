//! The handle through which a console reaches one route, several routes or a fleet.

use std::sync::Arc;

use postrider_host::config::Config;
use postrider_host::{FleetHandle, RouteHandle};
use tokio::sync::watch;

/// A handle to the route, routes or fleet that a process runs.
#[derive(Clone)]
#[non_exhaustive]
pub enum Handle {
    /// One route.
    Route(RouteHandle),
    /// Several routes, or a fleet.
    Fleet(FleetHandle),
}

impl From<RouteHandle> for Handle {
    fn from(route: RouteHandle) -> Self {
        Self::Route(route)
    }
}

impl From<FleetHandle> for Handle {
    fn from(fleet: FleetHandle) -> Self {
        Self::Fleet(fleet)
    }
}

impl Handle {
    /// Returns the configuration whose `[admin]`, `[log]` and `[trace]` are in force.
    pub fn config(&self) -> &watch::Receiver<Arc<Config>> {
        match self {
            Self::Route(route) => &route.config,
            Self::Fleet(fleet) => &fleet.config,
        }
    }

    /// Returns whether the process is ready, as `/readyz` reports it.
    pub fn is_ready(&self) -> bool {
        match self {
            Self::Route(route) => route.is_ready(),
            Self::Fleet(fleet) => fleet.is_ready(),
        }
    }

    /// Requests a reload of the configuration file.
    pub fn request_reload(&self) {
        match self {
            Self::Route(route) => route.request_reload(),
            Self::Fleet(fleet) => fleet.request_reload(),
        }
    }

    pub(crate) fn fleet(&self) -> Option<&FleetHandle> {
        match self {
            Self::Route(_) => None,
            Self::Fleet(fleet) => Some(fleet),
        }
    }
}
