//! The reader of a schedule with `--sink http-feed`, and the load balancer in front of its servers.
//!
//! Invariant: an event may come again only after the reader has crashed in its page, or after a
//! restore. A restart of a server or a database, a raise and a split allow no duplicate.

mod log;
mod protocols;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::proxy::{Direction, Proxy};
use tokio::runtime::{Builder, Runtime};
use uuid::Uuid;

use super::jsonl;
use super::kind::{SinkKind, Start};
use crate::allowance::{Incidents, Replacement};
use crate::deliveries::{Deliveries, Mark};
use crate::destination::{Destination, Reader};
use crate::fixture::CommittedEvent;
use crate::relays::Target;
use crate::schedule::{FeedPlan, Medium, Outage, Protocol, Schedule, SinkProfile};
use crate::verdict::{Evaluation, SourceState, evaluate};
use log::SharedLog;
use protocols::ProtocolReader;

/// `--sink http-feed`.
pub const KIND: SinkKind = SinkKind {
    profile: SinkProfile {
        medium: Medium::Feed,
        can_refuse: false,
        ..SinkProfile::new("http-feed")
    },
    about: "A reader of the feed over HTTP",
    start: Start::Own(|schedule, folder| Ok(Box::new(FeedReader::start(schedule, folder)?))),
};

const PORT: u16 = 9181;
/// After the last event, the reader goes on for so long, in case it repeats events.
const LINGER: Duration = Duration::from_millis(300);

/// One reader of the feed.
pub struct FeedReader {
    // Dropped first: fields drop in this order.
    _runtime: Runtime,
    balancer: Proxy,
    servers: Vec<SocketAddr>,
    turn: AtomicUsize,
    plan: FeedPlan,
    folder: PathBuf,
    token: String,
    log: SharedLog,
}

impl FeedReader {
    /// Starts to read from the schedule's servers, which need not run yet.
    ///
    /// # Errors
    /// The machine's.
    pub fn start(schedule: &Schedule, folder: &Path) -> Result<Self> {
        // A server keeps its address over restarts. Other schedules have other loopback addresses.
        let id = Uuid::new_v4();
        let [a, b, c, ..] = id.into_bytes();
        let address = |slot| SocketAddr::from(([127, a | 1, b, (c & 0xf0) + slot], PORT));
        let servers: Vec<_> = (1..=u8::try_from(schedule.relays)?).map(address).collect();
        let balancer = Proxy::start(servers[0]).context("start the load balancer")?;
        let plan = FeedPlan::derive(schedule);
        let token = id.simple().to_string();
        let log = SharedLog::new(schedule);
        let url = format!("http://127.0.0.1:{}/feed", balancer.port());
        let reading = ProtocolReader::new(schedule, url, &token, folder, log.clone())?;
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        runtime.spawn(reading.run(plan.protocol));
        let turn = AtomicUsize::new(0);
        let folder = folder.to_owned();
        Ok(Self { _runtime: runtime, balancer, servers, turn, plan, folder, token, log })
    }
}

impl Destination for FeedReader {
    /// Nobody judges the sink of a relay among the servers.
    fn list_targets(&self, name: &'static str) -> Vec<(&'static str, Target)> {
        let write_section = |address| {
            format!(
                "\n[serve]\nlisten = \"{address}\"\nheartbeat_interval = \"1s\"\n\
                 \n[[serve.reader]]\nname = \"reader\"\ntoken = \"{}\"\n",
                self.token
            )
        };
        let feed = Target::Feed { sections: self.servers.iter().map(write_section).collect() };
        let file = jsonl::build_target(&self.folder, None);
        [("feed", feed)].into_iter().chain(self.plan.has_relay.then_some((name, file))).collect()
    }

    fn mark(&self) -> Result<Option<Mark>> {
        Ok(Some(Mark::Count(self.log.lock().arrived.deliveries.len() as u64)))
    }

    fn read_deliveries(&self) -> Result<Deliveries> {
        Ok(self.log.lock().arrived.clone())
    }

    fn set_outage(&self, outage: Option<Outage>) -> Result<()> {
        match outage {
            Some(Outage::ServerError) => {
                self.balancer.cut_after(Some((Direction::ToClient, 3_000)))
            }
            Some(Outage::Throttled) => self.balancer.delay(Duration::from_millis(30)),
            Some(Outage::Silent) => self.balancer.freeze(),
            Some(Outage::Refused) => self.balancer.reset_all(),
            None => {
                self.balancer.cut_after(None);
                self.balancer.delay(Duration::ZERO);
                self.balancer.thaw();
            }
        }
        Ok(())
    }

    /// The reader also no longer crashes.
    fn heal(&self) -> Result<()> {
        self.set_outage(None)?;
        self.log.lock().heal();
        Ok(())
    }

    /// Sends new connections to the next server.
    fn observe(&self) {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        self.balancer.switch_upstream(self.servers[turn % self.servers.len()]);
    }

    /// A relay's leases and checkpoints don't count.
    fn evaluate(
        &self,
        source_state: &SourceState,
        arrived: &Deliveries,
        incidents: &Incidents,
    ) -> Evaluation {
        let published = source_state.committed.len() as i64;
        let source_state = SourceState { published, unsettled: 0, ..source_state.clone() };
        let replaced =
            incidents.replaced.clone().map(|one| Replacement { marks: Vec::new(), ..one });
        let log = self.log.lock();
        let mut arrived = arrived.clone();
        let mut findings = log.findings.clone();
        match &replaced {
            // The cursors at the server go back with the database, also without status 410.
            Some(replaced) if self.plan.protocol == Protocol::FeedApiAck => {
                arrived.withheld.extend(&replaced.past.shared);
            }
            Some(_) => arrived.withheld.extend(&log.read_before_gone),
            None if log.gone > 0 => findings.push("status 410 without a restore".to_owned()),
            None => {}
        }
        let mut judged =
            evaluate(&source_state, &arrived, &Incidents { replaced, ..Incidents::default() });
        judged.findings.extend(findings);
        judged
    }

    fn as_reader(&self) -> Option<&dyn Reader> {
        Some(self)
    }
}

impl Reader for FeedReader {
    fn is_settled(&self, read_truth: &dyn Fn() -> Result<Vec<CommittedEvent>>) -> Result<bool> {
        if !self.log.lock().awaited.is_empty() {
            return Ok(false);
        }
        std::thread::sleep(LINGER);
        let committed = read_truth()?;
        Ok(self.log.lock().await_events(&committed))
    }

    fn count(&self) -> [(&'static str, usize); 5] {
        let log = self.log.lock();
        [
            (self.plan.protocol.name(), 1),
            ("beside_a_relay", usize::from(self.plan.has_relay)),
            ("read_during_faults", log.read_during_faults.unwrap_or(0)),
            ("reader_crashes", log.crashes),
            ("status_410", log.gone),
        ]
    }
}
