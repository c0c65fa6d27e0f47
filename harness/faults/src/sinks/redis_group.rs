//! Redis Cluster and Sentinel: every schedule has a failover, and in a cluster a slot migration.
//!
//! Invariant: Redis may lose nothing. A planned failover meets the sink's defaults, and a crash
//! meets `min_replicas = 1`.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::redis::{Failover, Group, Redis, SENTINEL_MASTER, ask};
use postrider_servers::wait::Wait;

use super::kind::{SinkKind, Start};
use super::redis::{STREAM, read_stream};
use crate::deliveries::{Deliveries, Delivery, DeliveryPosition, Mark};
use crate::destination::Destination;
use crate::relays::Target;
use crate::schedule::{Outage, Schedule, SinkProfile};

/// `--sink redis-cluster`.
pub const CLUSTER: SinkKind = SinkKind {
    profile: build_profile("redis-cluster"),
    about: "A Redis Cluster, with a slot migration and a failover",
    start: Start::Own(|schedule, _| Ok(Replicated::start(Group::start_cluster(USER)?, schedule))),
};

/// `--sink redis-sentinel`.
pub const SENTINEL: SinkKind = SinkKind {
    profile: build_profile("redis-sentinel"),
    about: "Redis under Sentinels, with a failover",
    start: Start::Own(|schedule, _| Ok(Replicated::start(Group::start_sentinels(USER)?, schedule))),
};

/// Both kinds.
pub const KINDS: [SinkKind; 2] = [CLUSTER, SENTINEL];

/// The rights that the sink's page lists.
const USER: &str = "user relay on >relay ~events ~postrider:seen:* -@all +evalsha +script|load \
                    +set +xadd +role +wait +asking +cluster|nodes";
/// How long each stage of a migration lasts, so that relays meet it.
const STAGE: Duration = Duration::from_millis(100);

const fn build_profile(name: &'static str) -> SinkProfile {
    let extra_writing = Duration::from_secs(2);
    SinkProfile { can_refuse: false, extra_writing, ..SinkProfile::new(name) }
}

/// The names of faults, each with the length of the stream when it struck.
type Faults = Vec<(&'static str, u64)>;

struct Replicated {
    shared: Arc<Shared>,
    settings: String,
    thread: RefCell<Option<JoinHandle<Result<Faults>>>>,
    faults: RefCell<Faults>,
}

struct Shared {
    group: Mutex<Group>,
    addresses: Vec<SocketAddr>,
    failover: Failover,
    is_healed: AtomicBool,
}

impl Replicated {
    fn start(group: Group, schedule: &Schedule) -> Box<dyn Destination> {
        let (seeds, name) = match group.sentinels.as_slice() {
            [] => (group.servers.as_slice(), String::new()),
            sentinels => (sentinels, format!("sentinel_master = \"{SENTINEL_MASTER}\"\n")),
        };
        let mut urls = Vec::from_iter(seeds.iter().map(Redis::url));
        let url = urls.remove(schedule.index as usize % urls.len());
        let is_planned = schedule.index % 2 == 1;
        let least = u8::from(!is_planned);
        let settings = format!(
            "kind = \"redis\"\nurl = {url:?}\nservers = {urls:?}\n{name}user = \"relay\"\n\
             password = \"relay\"\nstream = \"{STREAM}\"\nseen_for = \"1h\"\n\
             min_replicas = {least}\ntimeout = \"1500ms\"\nconnect_timeout = \"1500ms\"\n"
        );
        let shared = Arc::new(Shared {
            addresses: group.servers.iter().map(Redis::address).collect(),
            group: Mutex::new(group),
            failover: if is_planned { Failover::Planned } else { Failover::Crash },
            is_healed: AtomicBool::new(false),
        });
        Box::new(Self { shared, settings, thread: RefCell::default(), faults: RefCell::default() })
    }
}

impl Shared {
    fn count(&self) -> Option<u64> {
        let command = format!("XLEN {STREAM}");
        self.addresses.iter().filter_map(|node| ask(*node, &command).ok()?.parse().ok()).max()
    }

    /// Waits until relays append, so that the next fault meets calls in flight.
    fn wait_for_load(&self) -> Result<u64> {
        let before = self.count().unwrap_or(0);
        // The end of the schedule ends the wait.
        Wait::new("relays append", Duration::MAX).find(|| {
            let now = self.count().unwrap_or(0);
            Ok((now > before || self.is_healed.load(Ordering::Relaxed)).then_some(now))
        })
    }

    fn inject_faults(&self) -> Result<Faults> {
        let mut group = self.group.lock().unwrap_or_else(PoisonError::into_inner);
        let mut faults = Vec::new();
        self.wait_for_load()?;
        sleep(3 * STAGE);
        if group.sentinels.is_empty() {
            faults.push(("migrations_under_load", self.wait_for_load()?));
            let migration = group.begin_migration(STREAM)?;
            sleep(STAGE);
            migration.move_keys(20)?;
            sleep(STAGE);
            while migration.move_keys(200)? {}
            sleep(STAGE);
            migration.finish()?;
        }
        let primary = group.find_owner(STREAM)?;
        faults.push(("failovers_under_load", self.wait_for_load()?));
        group.fail_over(primary, self.failover)?;
        group.rejoin(primary)?;
        Ok(faults)
    }
}

impl Destination for Replicated {
    fn list_targets(&self, name: &'static str) -> Vec<(&'static str, Target)> {
        vec![(name, Target::Sink(self.settings.clone()))]
    }

    fn mark(&self) -> Result<Option<Mark>> {
        Ok(self.shared.count().map(Mark::Count))
    }

    fn read_deliveries(&self) -> Result<Deliveries> {
        let group = self.shared.group.lock().unwrap_or_else(PoisonError::into_inner);
        let stored = read_stream(&group.servers[group.find_owner(STREAM)?])?;
        let mut arrived = Deliveries { drops_repetitions: true, ..Deliveries::default() };
        for (at, message) in (0..).zip(stored) {
            let place = DeliveryPosition::Stored { at };
            match message {
                Ok(message) => arrived.deliveries.push(Delivery { message, place }),
                Err(error) => arrived.unreadable.push(format!("{error:#}")),
            }
        }
        Ok(arrived)
    }

    /// Nodes announce their own ports, so no proxy can make the outages.
    fn set_outage(&self, outage: Option<Outage>) -> Result<()> {
        let commands: &[&str] = match outage {
            None => &["ACL SETUSER relay on +xadd"],
            Some(Outage::Throttled) => &["ACL SETUSER relay -xadd", "SCRIPT FLUSH"],
            Some(_) => &["ACL SETUSER relay off", "CLIENT KILL USER relay"],
        };
        for node in &self.shared.addresses {
            // The failover may have killed this one.
            let _ = commands.iter().try_for_each(|command| ask(*node, command).map(drop));
        }
        Ok(())
    }

    fn observe(&self) {
        if !self.shared.is_healed.load(Ordering::Relaxed) {
            let shared = Arc::clone(&self.shared);
            let start = || std::thread::spawn(move || shared.inject_faults());
            self.thread.borrow_mut().get_or_insert_with(start);
        }
    }

    fn heal(&self) -> Result<()> {
        self.shared.is_healed.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            self.faults.replace(thread.join().ok().context("inject the faults of Redis")??);
        }
        self.set_outage(None)
    }

    fn count_own_faults(&self) -> Vec<(&'static str, usize)> {
        let last = self.shared.count().unwrap_or(0);
        let is_under_load = |length| (1..last).contains(&length);
        self.faults.borrow().iter().map(|&(name, at)| (name, is_under_load(at).into())).collect()
    }
}

impl Drop for Replicated {
    fn drop(&mut self) {
        // Ends the thread of a schedule that failed early, and has reported why.
        let _ = self.heal();
    }
}
