//! Runs a file with several routes, or a fleet. A route is a member that never sleeps.
//!
//! The module `schedule` decides when each member runs, and describes a member's states. The module
//! `supervisor` carries the decisions out. See `docs/design/fleets.md`.
//! Invariant: nothing here moves a checkpoint, so a wrong decision costs time and never an event.

mod awake;
mod board;
mod context;
mod control;
mod handle;
mod member;
mod metrics;
mod orphaned_slots;
mod picture;
mod recount;
mod roster;
mod schedule;
mod servers;
mod sharing;
mod size;
mod spec;
mod summary;
mod supervisor;
#[cfg(test)]
mod tests;
mod waits;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use futures_util::FutureExt;
use postrider_relay::Shared;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::config::Deployment;
use crate::error::Usage;
use crate::start::{Observer, RouteOptions};
use board::Board;
pub use board::MemberSnapshot;
use context::{Context, Message};
pub use handle::{FleetHandle, Visit};
pub use orphaned_slots::SlotSearch;
pub use picture::{MemberView, Picture, RelayView};
use roster::ConfigWatcher;
use schedule::Limits;
pub use size::describe_empty_list;
pub use summary::{Counts, MemberState, RelayFacts};
use supervisor::Supervisor;

/// The limits for a file with `[[route]]`. They are so high that routes never take turns, and
/// routes never sleep.
const ROUTE_LIMITS: Limits = Limits {
    connections: 1 << 30,
    server_connections: 1 << 30,
    sleep_after: None,
    poll_every: Duration::ZERO,
    maintenance_every: Duration::ZERO,
    turn: Duration::ZERO,
    max_backoff: Duration::from_secs(30),
};

/// Runs the routes, or the fleet's members, of one configuration file.
pub struct Fleet {
    watcher: ConfigWatcher,
    inbox: mpsc::UnboundedReceiver<Message>,
}

impl Fleet {
    /// Builds the fleet without connecting. Of `options`, only `init` and `admin` apply.
    ///
    /// # Errors
    /// When the file is a single route, or a sink's settings are invalid.
    pub fn new(file: Deployment, mut options: RouteOptions) -> Result<Self> {
        let (limits, budget) = match &file {
            Deployment::Single(_) => {
                let text = "the file has neither [[route]] nor [fleet]; run it as a Route";
                return Err(Usage(text.to_owned()).into());
            }
            Deployment::Routes(_) => (ROUTE_LIMITS, usize::MAX),
            Deployment::Fleet(fleet) => {
                // A member builds its logins again at each wake, so login tokens must outlive them.
                postrider_transport::Credential::share_tokens();
                let settings = &fleet.settings;
                let limits = Limits {
                    connections: settings.max_connections,
                    server_connections: settings.max_server_connections,
                    sleep_after: settings.sleep_after,
                    poll_every: settings.poll_every,
                    maintenance_every: settings.poll_every.max(fleet.template.relay.prune_every),
                    turn: settings.turn,
                    max_backoff: settings.max_backoff,
                };
                (limits, settings.budget)
            }
        };
        file.check_sinks()?;
        options.shared = Some(Shared::new(budget));
        let mut process = file.process().clone();
        options.apply_admin(&mut process)?;
        let board = Mutex::new(Board {
            is_fleet: matches!(file, Deployment::Fleet(_)),
            unready: Some("the list of members has not been read yet"),
            ..Board::default()
        });
        let (messages, inbox) = mpsc::unbounded_channel();
        let context = Arc::new(Context {
            limits,
            board,
            reload: Notify::new(),
            reload_request: 0.into(),
            last_reload: watch::Sender::new(None),
            messages,
        });
        let process = watch::Sender::new(Arc::new(process));
        let watcher =
            ConfigWatcher { context, first: file, process, options, observer: Arc::new(()) };
        Ok(Self { watcher, inbox })
    }

    /// Lets `observer` trace the sinks and follow the file's log level.
    #[must_use]
    pub fn with_observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.watcher.observer = observer;
        self
    }

    /// Returns a handle for the console and for health checks.
    pub fn handle(&self) -> FleetHandle {
        let context = Arc::clone(&self.watcher.context);
        FleetHandle { config: self.watcher.process.subscribe(), context }
    }

    /// Delivers until `stop`, and then drains. The fleet waits for databases that are down, and no
    /// member's failure ends it.
    ///
    /// # Errors
    /// At once, if the group's name is too long for the control database.
    pub async fn run(self, stop: CancellationToken) -> Result<()> {
        let mut placement_task = JoinSet::new();
        if let Deployment::Fleet(fleet) = &self.watcher.first
            && let Some(control) = &fleet.control
        {
            let placement = control::join(&self.watcher, fleet, control.clone(), stop.clone())?;
            placement_task.spawn(placement.instrument(tracing::error_span!("control")));
        }
        let (supervisor, _watching) = self.start();
        supervisor.run(&stop).boxed().await;
        placement_task.join_all().await;
        Ok(())
    }

    /// Returns the supervisor, and the tasks that look for orphaned slots, read the list of members
    /// and count for those that sleep.
    fn start(self) -> (Supervisor, JoinSet<()>) {
        let handle = self.handle();
        let supervisor = Supervisor::new(&self.watcher, self.inbox);
        let mut watching = JoinSet::new();
        watching.spawn(orphaned_slots::watch_slots(Arc::clone(&handle.context)));
        watching.spawn(self.watcher.run());
        watching.spawn(recount::recount_asleep(handle));
        (supervisor, watching)
    }
}
