//! The handle through which the console and health checks watch a running route.

use std::sync::Arc;

use postrider_adapter::text::format_time;
use postrider_core::{Clock, Code, ConsumerName, Notice, Timestamp, codes};
use postrider_relay::{Fault, SystemClock};
use tokio::sync::{Notify, watch};

use crate::config::Config;
use crate::running::{RunningRelay, StartResult};

/// Watches one route. It can be cloned, and used before the route runs.
#[derive(Clone)]
pub struct RouteHandle {
    /// The configuration in force. It changes at a reload.
    pub config: watch::Receiver<Arc<Config>>,
    /// The running relay, or the reason why no relay runs.
    pub started: watch::Receiver<StartResult>,
    pub(crate) reload: Arc<Notify>,
}

/// One reason why events do not flow, for all the partitions that it concerns.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Reason {
    /// The effect on the relay, such as `relay.halted`.
    pub effect: &'static Code,
    /// The code of the cause. It equals `effect` if the cause has no code.
    pub code: &'static Code,
    /// The sink that fails. `None` if the database fails.
    pub sink: Option<ConsumerName>,
    /// Whether the failure has lasted so long that the route is not ready.
    pub is_unready: bool,
    /// What is wrong. For a sink, the text also has the sink's hosts, the failure's start and the
    /// number of waiting events.
    pub text: String,
}

impl From<Notice> for Reason {
    fn from(Notice { code, text }: Notice) -> Self {
        let code = code.unwrap_or(codes::SOURCE_OPEN);
        Self { effect: codes::RELAY_READY, code, sink: None, is_unready: true, text }
    }
}

impl Reason {
    /// Returns whether the fault has lasted too long to be a hiccup.
    pub(crate) fn is_lasting(&self) -> bool {
        self.is_unready || self.is_of_retention()
    }

    fn is_of_retention(&self) -> bool {
        [codes::RETENTION_STALLED, codes::RETENTION_BEHIND].contains(&self.effect)
    }

    /// Returns whether `code` explains the fault, and has its remedy. Not public API.
    #[doc(hidden)]
    pub fn is_explained(&self) -> bool {
        self.code != self.effect || self.is_of_retention()
    }

    /// Returns what to do about the fault. Not public API.
    #[doc(hidden)]
    pub fn describe_remedy(&self) -> String {
        let cure = if self.is_explained() { self.code.remedy } else { "correct the cause" };
        if self.effect == codes::RELAY_HALTED {
            format!("{cure}; then pause and resume the sink to restart it")
        } else if self.effect == codes::RETENTION_BEHIND {
            cure.to_owned()
        } else {
            format!("{cure}; the relay retries by itself")
        }
    }

    pub(crate) fn to_notice(&self) -> Notice {
        self.code.notice(format!("{}; {}", self.text, self.describe_remedy()))
    }
}

impl RouteHandle {
    /// Returns whether events can flow.
    pub fn is_ready(&self) -> bool {
        self.started.borrow().as_ref().is_ok_and(|running| running.status.snapshot().ready)
    }

    /// Returns what keeps events from flowing, without contacting a server.
    pub fn list_reasons(&self) -> Vec<Reason> {
        let running = match self.started.borrow().clone() {
            Ok(running) => running,
            Err(notice) => return vec![notice.into()],
        };
        let faults = running.status.list_faults().into_iter();
        let faults = faults.chain(running.status.find_pruning_fault());
        faults.map(|fault| self.describe(fault, &running)).collect()
    }

    /// Makes the route read its file again, as SIGHUP does for the binary.
    pub fn request_reload(&self) {
        self.reload.notify_one();
    }

    fn describe(&self, fault: Fault, running: &RunningRelay) -> Reason {
        let Fault { code: effect, cause, sink, is_unready, mut text, .. } = fault;
        let sink = if fault.is_of_sink { sink } else { None };
        let config = self.config.borrow().clone();
        if let Some(one) = config.sinks.iter().find(|one| Some(&one.options.name) == sink.as_ref())
        {
            let hosts = one.chosen.adapter.list_hosts(&one.chosen.section);
            let mut facts = Vec::from_iter(hosts.iter().map(|host| format!("at {host}")));
            let lasted_ms = postrider_settings::units::to_millis(fault.lasted);
            let since = SystemClock.now().as_millis().saturating_sub(lasted_ms);
            facts.push(format!("since {}", format_time(Timestamp::from_millis(since))));
            facts.push(format!("events waiting: {}", count_waiting(running, &one.options.name)));
            text += &format!(" ({})", facts.join(", "));
        }
        Reason { effect, code: cause.unwrap_or(effect), sink, is_unready, text }
    }
}

/// Returns the number of events that wait for a sink. The database's count is up to ten seconds
/// old, and zero if the source cannot count, so the relay's own count is used if it is higher.
fn count_waiting(running: &RunningRelay, sink: &ConsumerName) -> u64 {
    let rows = Arc::clone(&running.progress.borrow().rows);
    let stored: u64 = rows.iter().filter(|row| row.consumer == *sink).map(|row| row.pending).sum();
    let own = running.status.snapshot().sinks.into_iter().find(|one| one.name == *sink);
    stored.max(own.map_or(0, |own| own.outstanding))
}
