//! The handle through which the console and health checks watch a running route.

use std::sync::Arc;

use postrider_adapter::text::format_time;
use postrider_core::{Clock, ConsumerName, Timestamp};
use postrider_relay::{Fault, SystemClock};
use tokio::sync::{Notify, watch};

use crate::config::Config;
use crate::reason::Reason;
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
        let faults = faults.chain(running.status.list_side_faults());
        faults.map(|fault| self.describe(fault, &running)).collect()
    }

    /// Makes the route read its file again, as SIGHUP does for the binary.
    pub fn request_reload(&self) {
        self.reload.notify_one();
    }

    fn describe(&self, fault: Fault, running: &RunningRelay) -> Reason {
        let Fault { code: effect, cause, sink, is_unready, mut text, stuck, .. } = fault;
        let sink = if fault.is_of_sink { sink } else { None };
        let config = self.config.borrow().clone();
        if let Some(one) = sink.as_ref().and_then(|name| config.find_sink(name)) {
            let hosts = one.chosen.adapter.list_hosts(&one.chosen.section);
            let mut facts = Vec::from_iter(hosts.iter().map(|host| format!("at {host}")));
            facts.push(format!("on relay {}", running.id));
            let lasted_ms = postrider_settings::units::to_millis(fault.lasted);
            let since = SystemClock.now().as_millis().saturating_sub(lasted_ms);
            facts.push(format!("since {}", format_time(Timestamp::from_millis(since))));
            facts.push(format!("events waiting: {}", count_waiting(running, &one.options.name)));
            text += &format!(" ({})", facts.join(", "));
        }
        let relays = vec![running.id.to_string()];
        let reason = Reason::new(effect, cause.unwrap_or(effect), text);
        Reason { sink, is_unready, relays, ..reason }.with_stuck(stuck, &config.format_selection())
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
