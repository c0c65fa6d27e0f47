//! A scenario: the random steps of one simulation, until it has settled.
//!
//! Invariant: after the faults end, everything recovers by itself, except what an operator
//! requeues.

use std::time::Duration;

use postrider_conformance::faulty::FaultRates;
use postrider_conformance::oracle::Verdict;
use postrider_conformance::samples::{consumer, group, key};
use postrider_core::{
    Action, Checkpoints, Control, DeadLetterFilter, DeadLetterState, DeadLetters, ErrorKind, Event,
    Feed, Leases, NewEvent, RelayStore,
};
use postrider_sink_memory::{Fault, MemorySink};
use postrider_store_memory::MemoryTransaction;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::checks::{InvariantChecker, check_rules, compute_verdict};
use crate::later::Schedule;
use crate::simulation::{GROUP, RunningRelay, SINKS, Simulation};

const STEPS: u32 = 150;
const KEYS: u64 = 12;
const TYPES: [&str; 3] = ["order.placed", "order.paid", "invoice.paid"];
/// How long a simulation may take to settle after the faults end, in virtual time.
const SETTLE: Duration = Duration::from_secs(600);

/// The result of one scenario.
#[derive(Debug)]
pub struct Outcome {
    /// The oracle's counts.
    pub verdict: Verdict,
    /// Repetitions that its faults explain.
    pub duplicates_allowed: u64,
    /// Which promise was broken, if one was.
    pub broken: Option<String>,
}

impl Outcome {
    pub(crate) fn judge(verdict: Verdict, duplicates_allowed: u64) -> Self {
        let kept = verdict.missing == 0
            && verdict.inversions == 0
            && verdict.phantom == 0
            && verdict.altered == 0
            && verdict.duplicates <= duplicates_allowed;
        Self { verdict, duplicates_allowed, broken: (!kept).then(|| format!("{verdict:?}")) }
    }
}

pub(crate) fn build_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without input and output can always be made")
}

/// Runs the scenario of this seed to its end.
///
/// # Panics
/// If the runtime cannot be created.
pub fn run_scenario(seed: u64) -> Outcome {
    build_runtime().block_on(async {
        let mut scenario = Scenario::new(seed);
        match scenario.run().await {
            Ok(verdict) => scenario.outcome(verdict),
            Err(reason) => {
                Outcome { verdict: Verdict::default(), duplicates_allowed: 0, broken: Some(reason) }
            }
        }
    })
}

/// A transaction under way, and the events in it.
struct OpenTransaction {
    tx: MemoryTransaction,
    events: Vec<Event>,
}

struct Scenario {
    simulation: Simulation,
    checker: InvariantChecker,
    relays: Vec<RunningRelay>,
    open: Vec<OpenTransaction>,
    /// Everything committed, in the order in which it entered the outbox: what must arrive.
    committed: Vec<Event>,
    later: Schedule,
    next: u64,
    /// A calm scenario has only planned stops and rejections, so it allows no duplicates.
    calm: bool,
    /// Whether an operator pauses, drains and pins. That allows no duplicates either.
    has_operator: bool,
    raises: u32,
}

impl Scenario {
    fn new(seed: u64) -> Self {
        Self {
            simulation: Simulation::new(seed),
            checker: InvariantChecker::default(),
            relays: Vec::new(),
            open: Vec::new(),
            committed: Vec::new(),
            later: Schedule::default(),
            next: 0,
            calm: seed.is_multiple_of(4),
            has_operator: seed % 8 >= 4,
            raises: 0,
        }
    }

    async fn run(&mut self) -> Result<Verdict, String> {
        for _ in 0..STEPS {
            self.step().await;
            let pause = self.simulation.rng.random_range(1..120);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            self.check().await?;
        }
        self.settle().await?;
        check_rules(&self.simulation, &self.committed).await?;
        Ok(compute_verdict(&self.simulation, &self.committed))
    }

    async fn check(&mut self) -> Result<(), String> {
        self.committed.extend(self.later.take_moved(&self.simulation).await);
        self.checker.check(&self.simulation).await
    }

    fn make_event(&mut self) -> postrider_core::Result<NewEvent> {
        let rng = &mut self.simulation.rng;
        let key = key(&format!("k{}", rng.random_range(0..KEYS)));
        let event_type = TYPES.choose(rng).expect("there are types").parse()?;
        let mut builder = NewEvent::builder(key, "orders".parse()?, event_type)
            .payload("application/json".parse()?, self.next.to_string());
        if rng.random_ratio(1, 6) {
            builder = builder.not_before(self.later.choose_time(&mut self.simulation));
        }
        builder.build()
    }

    async fn step(&mut self) {
        match self.simulation.rng.random_range(0..100u32) {
            0..40 => self.append(),
            40..50 => self.commit_or_roll_back(),
            50..58 if self.relays.len() < 3 => {
                let relay = self.simulation.start_relay();
                self.relays.push(relay);
            }
            58..62 => self.stop_one().await,
            62..66 if !self.calm => self.kill_one(),
            66..72 if !self.calm => self.roll_other_dice(),
            72..78 => self.refuse_a_key(),
            78..82 if !self.calm => self.toggle_outage(),
            82..86 if !self.calm => {
                let times = self.simulation.rng.random_range(1..6);
                self.pick_broker().fail_next(times, Fault::LoseConfirm);
            }
            86..90 => {
                let latency = self.simulation.rng.random_range(0..80);
                self.pick_broker().set_latency(Duration::from_millis(latency));
            }
            90..94 => self.requeue().await,
            94 if self.raises < 2 => self.raise(),
            95.. if self.has_operator => self.operate().await,
            _ => self.later.cancel_one(&mut self.simulation),
        }
    }

    /// Sets a control, or removes all.
    async fn operate(&mut self) {
        let relays =
            self.simulation.store.relays(&group(GROUP)).await.expect("the memory store lists");
        let rng = &mut self.simulation.rng;
        let sink = consumer(SINKS.choose(rng).expect("there are sinks"));
        let partitions =
            self.simulation.store.partitions(&sink).await.expect("the memory store lists");
        let relay = relays.choose(rng).cloned();
        let partition = partitions.choose(rng).cloned();
        let control = match rng.random_range(0..7u32) {
            0 => Some(Control::Pause { sink, partition: None }),
            1 => Some(Control::Pause { sink, partition }),
            2 => Some(Control::PauseKey {
                sink,
                key: key(&format!("k{}", rng.random_range(0..KEYS))),
            }),
            3 => relay.map(|relay| Control::Drain { group: group(GROUP), relay }),
            4 => partition.zip(relay).map(|(partition, relay)| Control::Pin {
                group: group(GROUP),
                partition,
                relay,
            }),
            _ => None,
        };
        self.set_control(control).await;
    }

    async fn set_control(&self, control: Option<Control>) {
        let [actor, verb, detail, reason] = ["operator", "change", "", ""].map(str::to_owned);
        let store = RelayStore::from(std::sync::Arc::new(self.simulation.store.clone()));
        let action = Action { actor, verb, detail, reason };
        let recorded = store.record(&action, &|_| control.is_none(), control.as_slice()).await;
        recorded.expect("the memory store records");
    }

    /// Appends to a transaction, which commits now or stays open for a while.
    fn append(&mut self) {
        let mut open = OpenTransaction { tx: self.simulation.store.begin(), events: Vec::new() };
        for _ in 0..self.simulation.rng.random_range(1..8u32) {
            let new = self.make_event().expect("a valid event");
            let ids = open.tx.append(std::slice::from_ref(&new)).expect("a valid event");
            open.events.push(new.identified(|| ids[0]));
            self.next += 1;
        }
        if self.simulation.rng.random_range(0..4u32) == 0 {
            self.open.push(open);
        } else {
            self.commit(open);
        }
    }

    fn commit(&mut self, open: OpenTransaction) {
        open.tx.commit().expect("the memory store commits");
        for event in open.events {
            match event.not_before() {
                Some(time) => self.later.waiting.extend([(time, event)]),
                None => self.committed.push(event),
            }
        }
    }

    fn commit_or_roll_back(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let at = self.simulation.rng.random_range(0..self.open.len());
        let open = self.open.swap_remove(at);
        if self.simulation.rng.random_range(0..5u32) == 0 {
            open.tx.rollback();
        } else {
            self.commit(open);
        }
    }

    /// One of the brokers.
    fn pick_broker(&mut self) -> MemorySink {
        let at = self.simulation.rng.random_range(0..self.simulation.brokers.len());
        self.simulation.brokers[at].clone()
    }

    fn take_relay(&mut self) -> Option<RunningRelay> {
        if self.relays.is_empty() {
            return None;
        }
        let at = self.simulation.rng.random_range(0..self.relays.len());
        Some(self.relays.swap_remove(at))
    }

    async fn stop_one(&mut self) {
        if let Some(relay) = self.take_relay() {
            relay.stop().await;
        }
    }

    fn kill_one(&mut self) {
        drop(self.take_relay());
    }

    fn roll_other_dice(&mut self) {
        let mut part = |most: f64| self.simulation.rng.random::<f64>() * most;
        let rates = FaultRates {
            before: part(0.2),
            after: part(0.1),
            cut: part(0.1),
            delayed: part(0.2),
            longest_delay: Duration::from_millis(400),
        };
        let sink_rates = FaultRates { longest_delay: Duration::from_secs(3), ..rates };
        let calm = self.simulation.rng.random();
        self.simulation.injector.set_rates(if calm { FaultRates::CALM } else { rates });
        self.simulation.sink_injector.set_rates(if calm { FaultRates::CALM } else { sink_rates });
    }

    fn refuse_a_key(&mut self) {
        let at = self.simulation.rng.random_range(0..KEYS);
        let key = key(&format!("k{at}"));
        let kinds = [
            ErrorKind::Permanent,
            ErrorKind::Transient,
            ErrorKind::Throttled { retry_after: Some(Duration::from_millis(300)) },
        ];
        if self.simulation.rng.random() {
            let kind = *kinds.choose(&mut self.simulation.rng).expect("there are kinds");
            self.pick_broker().fail_key(key, Fault::Refuse(kind));
        } else {
            self.pick_broker().heal_key(&key);
        }
    }

    fn toggle_outage(&mut self) {
        let down: bool = self.simulation.rng.random();
        let fault = down.then_some(Fault::Refuse(ErrorKind::Transient));
        self.pick_broker().set_outage(fault);
    }

    async fn requeue(&mut self) {
        let parked = DeadLetterFilter {
            state: Some(DeadLetterState::Parked),
            ..DeadLetterFilter::default()
        };
        self.simulation.store.requeue(&parked).await.expect("the memory store requeues");
    }

    fn raise(&mut self) {
        self.raises += 1;
        let factor = 2u32.pow(self.raises);
        // Refused when it is no multiple of the present number: then it stays as it is.
        let _ = self.simulation.store.raise_partitions(4 * factor);
    }

    /// Ends every fault, requeues what was parked, and waits until all has arrived.
    async fn settle(&mut self) -> Result<(), String> {
        self.simulation.injector.set_rates(FaultRates::CALM);
        self.simulation.sink_injector.set_rates(FaultRates::CALM);
        for broker in &self.simulation.brokers {
            broker.set_outage(None);
            broker.fail_next(0, Fault::LoseConfirm);
            broker.set_latency(Duration::ZERO);
            for at in 0..KEYS {
                broker.heal_key(&key(&format!("k{at}")));
            }
        }
        self.set_control(None).await;
        while !self.open.is_empty() {
            self.commit_or_roll_back();
        }
        let relay = self.simulation.start_relay();
        self.relays.push(relay);
        let give_up = self.simulation.clock.elapsed() + SETTLE;
        let mut quiet = 0;
        while quiet < 20 {
            self.requeue().await;
            tokio::time::sleep(Duration::from_millis(250)).await;
            self.check().await?;
            let progress = self.simulation.store.progress().await.map_err(|error| error.chain())?;
            let left: u64 = progress.iter().map(|one| one.pending + one.parked).sum();
            let left = left + self.later.waiting.len() as u64;
            quiet = if left == 0 && !progress.is_empty() { quiet + 1 } else { 0 };
            if self.next == 0 {
                break;
            }
            if self.simulation.clock.elapsed() > give_up {
                let relays: Vec<String> = self
                    .relays
                    .iter()
                    .map(|relay| format!("{:?}", relay.status.snapshot()))
                    .collect();
                return Err(format!(
                    "{left} events did not arrive within {SETTLE:?}: {progress:?}\n{}",
                    relays.join("\n")
                ));
            }
        }
        while let Some(relay) = self.relays.pop() {
            relay.stop().await;
        }
        Ok(())
    }

    fn outcome(&self, verdict: Verdict) -> Outcome {
        // Faults repeat what was published above the last checkpoint, so at most everything.
        let duplicates_allowed = if self.calm { 0 } else { verdict.duplicates };
        Outcome::judge(verdict, duplicates_allowed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenarios_keep_every_guarantee() {
        let seeds = Vec::from_iter(1..=40);
        std::thread::scope(|scope| {
            for share in seeds.chunks(5) {
                scope.spawn(move || {
                    for &seed in share {
                        assert_eq!(run_scenario(seed).broken, None, "seed {seed}");
                    }
                });
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn the_same_seed_lives_the_same_life() {
        for seed in 1..=12 {
            assert_eq!(run_scenario(seed).verdict, run_scenario(seed).verdict, "seed {seed}");
        }
        assert_ne!(run_scenario(7).verdict, run_scenario(9).verdict);
    }
}
