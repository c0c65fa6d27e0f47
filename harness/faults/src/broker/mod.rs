//! The destination for every broker: a real server behind a proxy that injects network faults.
//!
//! Invariant: an event counts as delivered once the server holds it, whatever its sender heard. A
//! server that syncs what it confirms may be killed as well as stopped. Nothing here waits for a
//! server that starts: that has a thread of its own, so that deaths and take-overs are seen.
//!
//! ```text
//! relays ──▶ proxy (cuts, resets, delays, loses answers) ──▶ server (stops, dies, refuses)
//!                                                               ▲
//!                     this runner's own client ─────────────────┘
//! ```

pub(crate) mod server;
mod tap;
mod unconfirmed;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::proxy::{Direction, Proxy};

use crate::deliveries::{Deliveries, Delivery, DeliveryPosition, Mark};
use crate::destination::{ChainCounts, Destination};
use crate::fixture::CommittedEvent;
use crate::relays::Target;
use crate::schedule::{Operation, Outage, Schedule};
use server::{AcceptMode, BrokerProfile, Server, StartServer};
use tap::Tap;
use unconfirmed::UnconfirmedTracker;

/// Nobody listens there.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// A server that has just started holds what it says twice, with so much time between.
const COUNTED_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// Far longer than a server takes to store a request.
const STORED_WITHIN: Duration = Duration::from_secs(1);

/// Something that the server's own thread does.
enum Job {
    Stop,
    Kill,
    TakeNothing,
    Operate(Operation),
    Mend,
    Heal,
    /// Answers once the earlier jobs are done.
    Report(Sender<()>),
}

/// A running broker.
pub struct Broker {
    shared: Arc<Shared>,
    settings: String,
    profile: BrokerProfile,
    relays: usize,
    /// How often it was ended or slowed down; the ways take turns, in each schedule from another.
    turns: [AtomicU64; 2],
    /// Ends the thread when it is dropped.
    jobs: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    server: Mutex<Box<dyn Server>>,
    proxy: Proxy,
    /// Between the proxy and the server, in a schedule with busy keys.
    tap: Option<Mutex<Tap>>,
    usually: Mutex<AcceptMode>,
    drops_repetitions: bool,
    tracker: Mutex<UnconfirmedTracker>,
    /// The most events that it was seen to hold: nothing takes any away before the end, and a
    /// server that has just started may not have counted all of them.
    most: AtomicU64,
    kills: AtomicUsize,
    is_limited: AtomicBool,
    /// How often it was limited, and how often it grew.
    operations: [AtomicUsize; 2],
    releases: AtomicUsize,
    failed: Mutex<Option<anyhow::Error>>,
}

fn lock<T: ?Sized>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Broker {
    /// Starts the schedule's broker on free ports of the loopback interface.
    ///
    /// # Errors
    /// When the server is not installed or does not start.
    pub(crate) fn start(schedule: &Schedule, start: StartServer) -> Result<Self> {
        let usually =
            if schedule.moods.refused_one_in > 0 { AcceptMode::Small } else { AcceptMode::All };
        let mut server = start(schedule, usually)?;
        server.take(usually)?;
        let broker = Self::start_with_server(server, usually, schedule)?;
        // More than the largest event has, so that each comes through some time.
        let cut_after = 2 * schedule.largest_payload() as u64;
        broker.shared.proxy.cut_after(Some((Direction::ToServer, cut_after)));
        Ok(broker)
    }

    /// Starts one whose way is not disturbed until somebody asks for it, with the settings that
    /// users have.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub(crate) fn start_without_faults(schedule: &Schedule, start: StartServer) -> Result<Self> {
        let mut broker = Self::start(schedule, start)?;
        broker.shared.proxy.cut_after(None);
        broker.settings = lock(&broker.shared.server).format_settings(broker.shared.proxy.port());
        Ok(broker)
    }

    /// A proxy and a thread before a server.
    fn start_with_server(
        server: Box<dyn Server>,
        usually: AcceptMode,
        schedule: &Schedule,
    ) -> Result<Self> {
        let tap = schedule.busy_keys.then(|| Tap::start(server.address())).transpose()?;
        let upstream = tap.as_ref().map_or(server.address(), Tap::address);
        let proxy = Proxy::start(upstream).context("start a proxy")?;
        let settings = server.format_settings(proxy.port()) + server.fast_settings();
        let profile = server.profile();
        let shared = Arc::new(Shared {
            server: Mutex::new(server),
            proxy,
            tap: tap.map(Mutex::new),
            usually: Mutex::new(usually),
            drops_repetitions: profile.drops_repetitions,
            tracker: Mutex::new(UnconfirmedTracker::new(profile.under_way)),
            most: AtomicU64::new(0),
            kills: AtomicUsize::new(0),
            is_limited: AtomicBool::new(false),
            operations: Default::default(),
            releases: AtomicUsize::new(0),
            failed: Mutex::default(),
        });
        let (jobs, todo) = channel();
        let thread = std::thread::Builder::new().name("broker".to_owned());
        let own = Arc::clone(&shared);
        let thread = thread.spawn(move || own.run_jobs(&todo)).context("start a thread")?;
        let turns = [schedule.index, schedule.index].map(AtomicU64::new);
        let jobs = Some(jobs);
        let thread = Some(thread);
        let relays = schedule.relays;
        Ok(Self { shared, settings, profile, relays, turns, jobs, thread })
    }

    fn post(&self, job: Job) -> Result<()> {
        let jobs = self.jobs.as_ref().context("the broker's thread runs")?;
        jobs.send(job).ok().context("give the broker's thread work")
    }

    /// Returns whether it is this kind's other turn.
    fn take_turn(&self, kind: usize) -> bool {
        self.turns[kind].fetch_add(1, Ordering::Relaxed) % 2 == 1
    }

    /// How many events the server holds.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn count_stored(&self) -> Result<u64> {
        lock(&self.shared.server).count()
    }

    /// Waits until each stop or start that was asked for is complete.
    ///
    /// # Errors
    /// When the server did not end or start at some time.
    pub fn wait_for_jobs(&self) -> Result<()> {
        let (sender, done) = channel();
        self.post(Job::Report(sender))?;
        // It fails only if the thread has ended, and the thread has reported why.
        let _ = done.recv();
        match lock(&self.shared.failed).take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

impl Destination for Broker {
    fn list_targets(&self, name: &'static str) -> Vec<(&'static str, Target)> {
        vec![(name, Target::Sink(self.settings.clone()))]
    }

    fn mark(&self) -> Result<Option<Mark>> {
        Ok(self.shared.count().map(Mark::Count))
    }

    fn read_deliveries(&self) -> Result<Deliveries> {
        let drops_repetitions = self.profile.drops_repetitions;
        let ends_calmly = self.shared.tap.is_some();
        let mut arrived = Deliveries { drops_repetitions, ends_calmly, ..Deliveries::default() };
        let held = lock(&self.shared.server).read_stored()?;
        for (index, message) in held.into_iter().enumerate() {
            match message {
                Ok(message) => {
                    let at = lock(&self.shared.server).find_place(index).unwrap_or(index as u64);
                    let place = DeliveryPosition::Stored { at };
                    arrived.deliveries.push(Delivery { message, place });
                }
                Err(error) => arrived.unreadable.push(format!("{error:#}")),
            }
        }
        arrived.withheld = lock(&self.shared.tracker).list_unconfirmed(&arrived.deliveries);
        Ok(arrived)
    }

    /// If the server fails at this, healing reports it.
    fn set_outage(&self, outage: Option<Outage>) -> Result<()> {
        let proxy = &self.shared.proxy;
        let mut tracker = lock(&self.shared.tracker);
        match outage {
            None => return self.post(Job::Mend),
            Some(Outage::ServerError) => {
                let kills = self.take_turn(0) || self.shared.tap.is_some();
                return self.post(if kills { Job::Kill } else { Job::Stop });
            }
            Some(Outage::Throttled) if self.take_turn(1) => return self.post(Job::TakeNothing),
            Some(Outage::Throttled) => {
                tracker.begin_delay();
                proxy.delay(self.profile.slow);
            }
            Some(Outage::Silent) => {
                // An event may be on a connection of each, once the next has taken its lease over.
                (0..self.relays).for_each(|_| tracker.begin());
                proxy.lose_all(Direction::ToClient);
            }
            Some(Outage::Refused) => {
                tracker.begin();
                proxy.switch_upstream(NOWHERE);
                proxy.reset_all();
            }
        }
        Ok(())
    }

    fn operate(&self, operation: Operation) -> Result<()> {
        self.post(Job::Operate(operation))
    }

    fn hold_requests(&self) -> Result<()> {
        lock(&self.shared.tracker).begin();
        self.shared.proxy.hold_requests();
        Ok(())
    }

    fn release_requests(&self) {
        self.shared.releases.fetch_add(1, Ordering::Relaxed);
        self.shared.proxy.release_requests();
        std::thread::sleep(STORED_WITHIN);
    }

    fn heal(&self) -> Result<()> {
        self.post(Job::Heal)?;
        self.wait_for_jobs()
    }

    fn count_chains(&self, committed: &[CommittedEvent]) -> ChainCounts {
        let messages = Vec::from_iter(committed.iter().map(|event| &event.message));
        self.shared.tap.as_ref().map(|tap| lock(tap).update_counts(&messages)).unwrap_or_default()
    }

    fn count_own_faults(&self) -> Vec<(&'static str, usize)> {
        let Some(tap) = &self.shared.tap else {
            return lock(&self.shared.server).count_own_faults();
        };
        let chains = lock(tap).counts;
        vec![
            ("broker_kills", self.shared.kills.load(Ordering::Relaxed)),
            ("broker_limits", self.shared.operations[0].load(Ordering::Relaxed)),
            ("broker_growths", self.shared.operations[1].load(Ordering::Relaxed)),
            ("late_releases", self.shared.releases.load(Ordering::Relaxed)),
            ("pipelined_events", chains.events),
            ("peak_chain", chains.longest),
            ("refused_in_mid_chain", chains.refused_midway),
        ]
    }

    /// Notes which events the faults since the last look left unconfirmed.
    fn observe(&self) {
        if self.profile.drops_repetitions {
            return;
        }
        let mut tracker = lock(&self.shared.tracker);
        tracker.record_cuts(self.shared.proxy.cuts());
        if tracker.needs_position()
            && let Some(count) = self.shared.count()
        {
            tracker.settle(count);
        }
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // A panic of the thread was printed when it happened.
            let _ = thread.join();
        }
    }
}

impl Shared {
    /// None while the server is away or being changed.
    fn count(&self) -> Option<u64> {
        let now = self.server.try_lock().ok()?.count().ok()?;
        Some(self.raise_max_count(now))
    }

    fn raise_max_count(&self, now: u64) -> u64 {
        self.most.fetch_max(now, Ordering::SeqCst).max(now)
    }

    fn run_jobs(&self, todo: &Receiver<Job>) {
        while let Ok(job) = todo.recv() {
            let done = match job {
                Job::Stop => self.end(|server| server.stop()).context("stop the broker"),
                Job::Kill => {
                    self.kills.fetch_add(1, Ordering::Relaxed);
                    self.end(|server| server.kill()).context("kill the broker")
                }
                Job::TakeNothing => self.take_nothing(),
                Job::Operate(operation) => self.operate(operation).context("change the broker"),
                Job::Mend => self.recover(),
                Job::Heal => self.heal(),
                Job::Report(tell) => tell.send(()).context("report that the jobs are done"),
            };
            if let Err(error) = done {
                lock(&self.failed).get_or_insert(error);
            }
        }
    }

    /// Ends it. Whatever it had confirmed to nobody is unconfirmed; it tells once it is there
    /// again, before anybody else reaches it: what is published then comes behind the unconfirmed
    /// events.
    fn end(&self, how: impl Fn(&mut dyn Server) -> Result<()>) -> Result<()> {
        let mut server = lock(&self.server);
        lock(&self.tracker).begin();
        if server.can_fail_over() {
            // Relays go on meanwhile, so the span reaches from here until the node is back.
            let count = self.raise_max_count(server.count().unwrap_or(0));
            let mut tracker = lock(&self.tracker);
            tracker.begin_delay();
            tracker.settle(count);
        }
        let ended = how(server.as_mut());
        self.proxy.switch_upstream(NOWHERE);
        ended
    }

    /// A server that is away takes nothing as it is.
    fn take_nothing(&self) -> Result<()> {
        let mut server = lock(&self.server);
        match server.count() {
            Ok(_) => server.take(AcceptMode::Nothing).context("let the broker take nothing"),
            Err(_) => Ok(()),
        }
    }

    fn operate(&self, operation: Operation) -> Result<()> {
        let mut server = lock(&self.server);
        self.operations[operation as usize].fetch_add(1, Ordering::Relaxed);
        match operation {
            Operation::Grow => server.grow(),
            Operation::Limit => {
                self.is_limited.store(true, Ordering::Relaxed);
                lock(&self.tracker).begin_delay();
                server.limit(true)
            }
        }
    }

    fn recover(&self) -> Result<()> {
        let address = {
            let mut server = lock(&self.server);
            server.start_again().context("start the broker again")?;
            if self.is_limited.swap(false, Ordering::Relaxed) {
                server.limit(false).context("lift the broker's limit")?;
                // A broker goes on ignoring the connections that have exceeded its quota.
                lock(&self.tracker).begin();
                self.proxy.reset_all();
            }
            let usually = *lock(&self.usually);
            server.take(usually).context("let the broker take events again")?;
            if !self.drops_repetitions && lock(&self.tracker).needs_position() {
                let count = self.wait_for_stable_count(server.as_mut())?;
                lock(&self.tracker).settle(count);
            }
            self.tap.as_ref().map_or(server.address(), |tap| lock(tap).address())
        };
        self.proxy.delay(Duration::ZERO);
        self.proxy.switch_upstream(address);
        lock(&self.tracker).end_delay();
        Ok(())
    }

    /// What it holds. One that has just started may not have counted all of it yet.
    fn wait_for_stable_count(&self, server: &mut dyn Server) -> Result<u64> {
        let mut count = self.raise_max_count(server.count()?);
        loop {
            std::thread::sleep(COUNTED_AGAIN_AFTER);
            let now = self.raise_max_count(server.count()?);
            if now == count {
                return Ok(count);
            }
            count = now;
        }
    }

    fn heal(&self) -> Result<()> {
        let refused =
            std::mem::replace(&mut *lock(&self.usually), AcceptMode::All) == AcceptMode::Small;
        self.proxy.cut_after(None);
        lock(&self.server).end_own_faults();
        self.recover()?;
        // Neither sink that has busy keys needs that, and their connections are held back next.
        if refused && self.tap.is_none() {
            // A connection may learn a limit only once.
            lock(&self.tracker).begin();
            self.proxy.reset_all();
            let mut server = lock(&self.server);
            if !self.drops_repetitions {
                let count =
                    self.raise_max_count(server.count().context("count after the healing")?);
                lock(&self.tracker).settle(count);
            }
        }
        Ok(())
    }
}
