//! Slots in a control database. The simulation covers many relays and their members' events.

use std::sync::Arc;
use std::time::Duration;

use postrider_conformance::clock::TokioClock;
use postrider_conformance::faulty::{FaultInjector, FaultRates, Faulty};
use postrider_conformance::samples::{group, relay};
use postrider_core::{Action, Clock, Control, RelayStore};
use postrider_relay::{Placement, RelayOptions, Slots, find_slot};
use postrider_store_memory::MemoryStore;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

struct Fleet {
    clock: Arc<dyn Clock>,
    control: MemoryStore,
    faults: Arc<FaultInjector>,
    slots: Vec<watch::Receiver<Slots>>,
    tasks: JoinSet<()>,
}

impl Fleet {
    fn new() -> Self {
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        let control = MemoryStore::new(1, Arc::clone(&clock));
        let faults = FaultInjector::new(1, FaultRates::CALM, Arc::clone(&clock));
        Self { clock, control, faults, slots: Vec::new(), tasks: JoinSet::new() }
    }

    fn start(&mut self, name: &str, slots: u32) -> CancellationToken {
        let options = RelayOptions::new(group("g"), relay(name));
        let placement = Placement::new(&options, slots, Arc::clone(&self.clock)).expect("valid");
        let store = Faulty::new(Arc::new(self.control.clone()), Arc::clone(&self.faults));
        let open = std::future::ready(RelayStore::from(Arc::new(store)));
        let stop = CancellationToken::new();
        self.slots.push(placement.subscribe());
        self.tasks.spawn(placement.run(open, stop.clone()));
        stop
    }

    async fn count_after(&self, seconds: u64) -> Vec<usize> {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        self.slots.iter().map(|slots| slots.borrow().held.len()).collect()
    }
}

#[test]
fn a_members_slot_never_changes() {
    assert_eq!([find_slot("a", 256), find_slot("order-42", 4_096)], [0x12, 0x157]);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_or_drained_relay_hands_over_before_its_leases_expire() {
    let mut fleet = Fleet::new();
    let [first, ..] = ["a", "b", "c"].map(|name| fleet.start(name, 16));
    assert_eq!(fleet.count_after(5).await, [6, 5, 5]);
    first.cancel();
    assert_eq!(fleet.count_after(2).await, [0, 8, 8]);

    let [actor, verb, detail, reason] = ["operator", "drain", "", ""].map(str::to_owned);
    let drain = [Control::Drain { group: group("g"), relay: relay("b") }];
    let store = RelayStore::from(Arc::new(fleet.control.clone()));
    store.record(&Action { actor, verb, detail, reason }, &|_| false, &drain).await.unwrap();
    assert_eq!(fleet.count_after(3).await, [0, 0, 16]);
    assert!(fleet.slots[1].borrow().is_drained);
}

#[tokio::test(start_paused = true)]
async fn without_the_control_database_a_relay_keeps_its_slots_and_a_new_one_serves_all() {
    let mut fleet = Fleet::new();
    fleet.start("a", 12);
    fleet.start("b", 12);
    assert_eq!(fleet.count_after(5).await, [6, 6]);
    fleet.faults.set_rates(FaultRates { before: 1.0, ..FaultRates::CALM });
    fleet.start("c", 12);
    assert_eq!(fleet.count_after(9).await, [6, 6, 0]);
    assert_eq!(fleet.count_after(60).await, [6, 6, 12]);
    assert!(fleet.slots[0].borrow().problem.is_some());
    fleet.faults.set_rates(FaultRates::CALM);
    assert_eq!(fleet.count_after(12).await, [4, 4, 4]);
    assert_eq!(fleet.slots[0].borrow().problem, None);
}

#[tokio::test(start_paused = true)]
async fn relays_that_disagree_on_the_number_of_slots_leave_no_member_out() {
    let mut fleet = Fleet::new();
    fleet.start("a", 8);
    fleet.start("b", 12);
    assert_eq!(fleet.count_after(5).await, [8, 12]);
}
