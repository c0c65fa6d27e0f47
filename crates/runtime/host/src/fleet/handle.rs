//! The handle through which the console and health checks watch a running fleet.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Notice, codes};
use tokio::sync::watch;

use super::board::{MemberSnapshot, Row};
use super::context::{Context, Message};
use super::picture::{MemberView, Picture};
use super::spec::Spec;
use super::summary::{Counts, MemberState};
use crate::config::Config;
use crate::error::to_notice;
use crate::handle::RouteHandle;
use crate::reason::Reason;
use crate::running::RunningRelay;
use crate::start::{RouteOptions, build_relay, open};

/// How long `FleetHandle::visit` waits for free connections and for the member's database. This is
/// longer than the default of `turn` in `[fleet]`, after which a busy member gives up its
/// connections, and than the default timeout for connecting.
const VISIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Watches a [`Fleet`](super::Fleet). It can be cloned, and only [`visit`](Self::visit) connects.
#[derive(Clone)]
pub struct FleetHandle {
    /// The configuration with the `[admin]`, `[log]` and `[trace]` in force. Do not open its source
    /// or sinks.
    pub config: watch::Receiver<Arc<Config>>,
    pub(super) context: Arc<Context>,
}

/// Access to one member's database. Drop it soon, because it holds connections that other members
/// may need.
pub struct Visit {
    /// The member as a route.
    pub route: RouteHandle,
    /// Whether the member's relay runs in this process. If not, the relay's status in `route` is
    /// meaningless.
    pub is_running: bool,
    _held: Box<dyn Send + Sync>,
}

impl FleetHandle {
    /// Returns whether the file has `[fleet]`, not routes.
    pub fn is_fleet(&self) -> bool {
        self.context.board().is_fleet
    }

    /// Returns whether the fleet runs and has read its list of members. A failing member does not
    /// change that. With routes, the process must also have reached one of their databases once.
    pub fn is_ready(&self) -> bool {
        self.context.board().explain_unready().is_none()
    }

    /// Returns the problems that concern no single member.
    pub fn list_reasons(&self) -> Vec<Reason> {
        let mut board = self.context.board();
        let unready = board.explain_unready();
        let is_unready = unready.is_some();
        let notices = board.problems.values().cloned().chain(unready);
        notices.map(|notice| Reason { is_unready, ..notice.into() }).collect()
    }

    /// Makes the fleet read its file and its list of members again, as SIGHUP does for the binary.
    pub fn request_reload(&self) {
        self.context.reload.notify_one();
    }

    /// Returns all members, worst first: failing members, and then by lag, dead letters, pauses and
    /// state.
    pub fn list_members(&self) -> Vec<MemberSnapshot> {
        let mut members =
            Vec::from_iter(self.context.board().rows.values().map(Row::take_snapshot));
        members.sort_by_key(|one| {
            let is_failing = one.state == MemberState::Failing;
            let Counts { lag, dead_letters, pauses, .. } = one.counts;
            (Reverse((is_failing, lag.as_secs(), dead_letters, pauses)), one.state)
        });
        members
    }

    /// Returns all members and relays of the fleet, from memory.
    pub fn take_picture(&self) -> Picture {
        self.context.board().take_picture()
    }

    /// Returns the member with this name, whichever relay serves it.
    pub fn view_member(&self, name: &str) -> Option<MemberView> {
        let board = self.context.board();
        board.rows.get(name).map(|row| board.view_member(row))
    }

    /// Returns the member's route while its relay runs in this process. Holding the route does not
    /// keep the member awake.
    pub fn find_route(&self, name: &str) -> Option<RouteHandle> {
        self.context.board().rows.get(name)?.route.clone()
    }

    /// Checks a member for work now, if it sleeps or backs off in this process.
    pub fn wake(&self, name: &str) {
        self.context.send(Message::Wake(name.to_owned()));
    }

    /// Returns the member's running relay, or opens its source within the limits on connections. If
    /// opening fails, the route's `started` holds the error.
    ///
    /// # Errors
    /// When there is no such member, or its settings are invalid.
    pub async fn visit(&self, name: &str) -> Result<Visit, Notice> {
        let mut options = RouteOptions::default();
        let spec = {
            let board = self.context.board();
            let unknown = || Notice::from(format!("there is no member or route named {name:?}"));
            let row = board.rows.get(name).ok_or_else(unknown)?;
            if let Some(route) = row.route.clone() {
                let is_running = route.started.borrow().is_ok();
                if is_running || !board.is_fleet {
                    let held = Box::new(Arc::clone(&row.visits));
                    return Ok(Visit { route, is_running, _held: held });
                }
            }
            options.deliveries = Some(row.deliveries.clone());
            row.spec.clone().ok_or_else(|| row.refusal.clone().unwrap_or_else(unknown))?
        };
        self.open_idle(&spec, &options).await
    }

    async fn open_idle(&self, spec: &Spec, options: &RouteOptions) -> Result<Visit, Notice> {
        let mut config = spec.configure()?;
        config.admin = self.config.borrow().admin.clone();
        let (server, need) = spec.measure_need(&config.source, &self.context.limits)?;
        let mut reservation = None;
        let opening = async {
            reservation = self.context.reserve(server, need).await;
            anyhow::ensure!(reservation.is_some(), "the relay has stopped");
            let opened = open(&config).await?;
            let relay = build_relay(&config, &opened, &config.build_sinks()?, options)?;
            let idle = RunningRelay::new(&relay, Arc::new(opened), None);
            // An error is stored in the relay's `progress`, where the caller finds it.
            let _ = idle.read_progress().await;
            Ok(idle)
        };
        let opened = tokio::time::timeout(VISIT_TIMEOUT, opening).await;
        let started = watch::Sender::new(match opened {
            Ok(opened) => opened.map_err(|error| to_notice(&error)),
            Err(_) if reservation.is_some() => {
                Err(codes::NET_CONNECT.notice("the member's database did not answer in time"))
            }
            Err(_) => Err(codes::SOURCE_OPEN
                .notice("all connections are in use")
                .with_remedy("try again, or raise the limits in [fleet]")),
        });
        let config = watch::Sender::new(Arc::new(config));
        let reload = Arc::default();
        let route =
            RouteHandle { config: config.subscribe(), started: started.subscribe(), reload };
        Ok(Visit { route, is_running: false, _held: Box::new((config, started, reservation)) })
    }
}
