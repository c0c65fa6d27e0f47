//! A fleet's scenario: relays are lost and replaced, and the control database fails, under traffic.
//!
//! Invariant: it is a function of its seed and its size.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use postrider_conformance::clock::TokioClock;
use postrider_conformance::faulty::{FaultInjector, FaultRates, Faulty};
use postrider_conformance::oracle::{AppendedEvent, Verdict};
use postrider_conformance::samples::{event, group, relay};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{Clock, RelayStore};
use postrider_relay::{Keeper, Placement, RelayOptions, Slots, find_slot};
use postrider_sink_memory::MemorySink;
use postrider_store_memory::MemoryStore;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::fleet_relay::{FleetRelay, Member};
use crate::scenario::{Outcome, build_runtime};
use crate::simulation::{GROUP, SharedSink};

/// The default of a fleet.
const SLOTS: u32 = 256;
/// Two lifetimes of a lease.
const SETTLE_SECONDS: u32 = 10;
const LOSSES: usize = 5;

/// What the loss of one relay has caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayLoss {
    /// The members that it served.
    pub share: usize,
    /// The members whose relay changed, if only for a moment.
    pub moved: usize,
}

/// Runs a fleet's scenario to its end.
///
/// # Panics
/// Without members or relays.
pub fn run_fleet(seed: u64, members: usize, relays: usize) -> (Outcome, Vec<RelayLoss>) {
    build_runtime().block_on(async {
        let mut fleet = Fleet::new(seed, members);
        let placed = fleet.run(relays).await;
        let deliveries = fleet.broker.deliveries();
        let delivered = deliveries.iter().map(|one| ReceivedMessage::from_event(&one.event));
        let verdict = Verdict::compare(&fleet.appended, &delivered.collect::<Vec<_>>());
        // A killed relay's last events are repeated.
        let outcome = Outcome::judge(verdict, verdict.duplicates);
        (Outcome { broken: placed.err().or(outcome.broken), ..outcome }, fleet.losses)
    })
}

/// Dropping it is like kill -9.
struct Process {
    id: u64,
    slots: watch::Receiver<Slots>,
    _tasks: JoinSet<()>,
}

struct Fleet {
    clock: Arc<dyn Clock>,
    rng: StdRng,
    control: RelayStore,
    control_faults: Arc<FaultInjector>,
    broker: MemorySink,
    members: Arc<[Member]>,
    by_slot: Arc<[Vec<usize>]>,
    processes: Vec<Process>,
    appended: Vec<AppendedEvent>,
    losses: Vec<RelayLoss>,
}

impl Fleet {
    fn new(seed: u64, count: usize) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        let mut rng = StdRng::seed_from_u64(seed);
        let create_injector = || FaultInjector::new(seed, FaultRates::CALM, Arc::clone(&clock));
        let mut create_store = || MemoryStore::seeded(1, Arc::clone(&clock), rng.random());
        let broker = MemorySink::new(Arc::clone(&clock));
        broker.set_latency(Duration::from_millis(200));
        let sink = Arc::new(SharedSink {
            broker: Faulty::new(Arc::new(broker.clone()), create_injector()),
            clock: Arc::clone(&clock),
            attempts: Arc::default(),
        });
        let mut by_slot = vec![Vec::new(); SLOTS as usize];
        let mut members = Vec::new();
        for at in 0..count {
            by_slot[find_slot(&format!("tenant-{at}"), SLOTS) as usize].push(at);
            let appended = AtomicU64::new(0);
            members.push(Member { store: create_store(), sink: Arc::clone(&sink) as _, appended });
        }
        let control_faults = create_injector();
        let control = Faulty::new(Arc::new(create_store()), Arc::clone(&control_faults));
        Self {
            clock,
            rng,
            control: Arc::new(control).into(),
            control_faults,
            broker,
            members: members.into(),
            by_slot: by_slot.into(),
            processes: Vec::new(),
            appended: Vec::new(),
            losses: Vec::new(),
        }
    }

    async fn run(&mut self, relays: usize) -> Result<(), String> {
        for _ in 0..relays {
            self.start();
            self.clock.sleep(Duration::from_millis(self.rng.random_range(1..50))).await;
        }
        self.settle().await?;
        for _ in 0..LOSSES {
            let share = self.kill();
            let loss = RelayLoss { share, moved: self.settle().await? };
            self.losses.push(loss);
            if loss.moved * 10 > share * 12 {
                return Err(format!("a lost relay moved over 1.2 times its share: {loss:?}"));
            }
            self.start();
            self.settle().await?;
        }
        for before in [1.0, 0.0] {
            self.control_faults.set_rates(FaultRates { before, ..FaultRates::CALM });
            if self.settle().await? > 0 {
                return Err("an outage of the control database moved members".to_owned());
            }
        }
        let longest_delay = Duration::from_secs(3);
        let rates = FaultRates { before: 0.2, after: 0.1, cut: 0.0, delayed: 0.2, longest_delay };
        self.control_faults.set_rates(rates);
        for _ in 0..10 {
            self.kill();
            self.start();
            self.pass(2).await;
        }
        self.control_faults.set_rates(FaultRates::CALM);
        self.pass(SETTLE_SECONDS).await;
        self.settle().await?;
        self.clock.sleep(Duration::from_secs(SETTLE_SECONDS.into())).await;
        Ok(())
    }

    fn start(&mut self) {
        let id: u64 = self.rng.random();
        let mut options = RelayOptions::new(group(GROUP), relay(&format!("{id:x}")));
        options.keeper = Keeper::SameRuntime;
        options.seed = Some(id);
        let clock = Arc::clone(&self.clock);
        let placement = Placement::new(&options, SLOTS, Arc::clone(&clock)).expect("valid options");
        let slots = placement.subscribe();
        let members = Arc::clone(&self.members);
        let by_slot = Arc::clone(&self.by_slot);
        let open = std::future::ready(self.control.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(placement.run(open, CancellationToken::new()));
        tasks.spawn(FleetRelay { members, by_slot, options, clock, slots: slots.clone() }.run());
        self.processes.push(Process { id, slots, _tasks: tasks });
    }

    /// Kills any relay, and returns how many members it served.
    fn kill(&mut self) -> usize {
        let at = self.rng.random_range(0..self.processes.len());
        let held = self.processes.swap_remove(at).slots.borrow().held.clone();
        held.iter().map(|slot| self.by_slot[*slot as usize].len()).sum()
    }

    fn list_holders(&self) -> Vec<Vec<u64>> {
        let mut holders = vec![Vec::new(); SLOTS as usize];
        for process in &self.processes {
            for slot in &process.slots.borrow().held {
                holders[*slot as usize].push(process.id);
            }
        }
        holders
    }

    /// Appends to the members in turn, so that each has events at least twice in a scenario.
    fn append(&mut self) {
        let at = self.appended.len() / 2 % self.members.len();
        for _ in 0..2 {
            let number = self.members[at].appended.fetch_add(1, Ordering::Relaxed);
            let new = event(&format!("tenant-{at}"), number);
            let ids = self.members[at].store.append(std::slice::from_ref(&new)).expect("valid");
            let message = ReceivedMessage::from_event(&new.identified(|| ids[0]));
            self.appended.push(AppendedEvent { message });
        }
    }

    /// Lets time pass under traffic, and returns how many members changed their relay.
    async fn pass(&mut self, seconds: u32) -> usize {
        let before = self.list_holders();
        let mut moved = BTreeSet::new();
        for _ in 0..seconds * 4 {
            (0..self.members.len().div_ceil(300)).for_each(|_| self.append());
            self.clock.sleep(Duration::from_millis(250)).await;
            let now = self.list_holders();
            moved.extend((0..now.len()).filter(|slot| now[*slot] != before[*slot]));
        }
        moved.into_iter().map(|slot| self.by_slot[slot].len()).sum()
    }

    /// Like `pass`, and then every slot must have one holder and no relay more than its share.
    async fn settle(&mut self) -> Result<usize, String> {
        let moved = self.pass(SETTLE_SECONDS).await;
        if let Some(holders) = self.list_holders().iter().find(|holders| holders.len() != 1) {
            return Err(format!("a slot has {} holders", holders.len()));
        }
        let most = (SLOTS as usize).div_ceil(self.processes.len());
        if self.processes.iter().any(|process| process.slots.borrow().held.len() > most) {
            return Err(format!("a relay holds over {most} slots"));
        }
        Ok(moved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_fleet_loses_nothing_and_moves_only_a_lost_relays_members() {
        let (outcome, losses) = run_fleet(1, 100, 7);
        assert_eq!(outcome.broken, None);
        assert!(outcome.verdict.delivered > 1_000, "{outcome:?}");
        assert!(losses.iter().all(|loss| loss.share > 0 && loss.moved == loss.share), "{losses:?}");
    }
}
