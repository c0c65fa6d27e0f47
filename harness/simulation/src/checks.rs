//! The invariants of a simulation, at every step and at its end.
//!
//! Invariant: the checks read the store and the brokers directly, never through a faulty wrapper.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use postrider_conformance::oracle::{AppendedEvent, Verdict};
use postrider_conformance::samples::consumer;
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{
    BatchLimit, Checkpoints, ConsumerName, DeadLetterFilter, DeadLetters, Entry, Event, EventId,
    Feed, PartitionId, Position, Record,
};

use crate::simulation::{SINKS, Simulation};

const PAGE: BatchLimit = BatchLimit { records: 10_000, bytes: 1 << 30 };

/// Compares each step of a simulation with the previous one.
#[derive(Default)]
pub(crate) struct InvariantChecker {
    checkpoints: HashMap<(ConsumerName, PartitionId), Position>,
    /// Everything committed, by partition, in feed order.
    read: HashMap<PartitionId, Vec<Record>>,
}

impl InvariantChecker {
    /// Checks a moment: no checkpoint moved back, and none covers a wanted event that is neither at
    /// the broker nor among the dead letters.
    pub(crate) async fn check(&mut self, simulation: &Simulation) -> Result<(), String> {
        let progress = simulation.store.progress().await.map_err(|error| error.chain())?;
        let mut settled = Vec::new();
        for (name, broker) in SINKS.iter().zip(&simulation.brokers) {
            let mut ids = list_dead_letters(simulation, &consumer(name)).await?;
            ids.extend(broker.deliveries().iter().map(|one| one.event.id()));
            settled.push(ids);
        }
        for one in progress {
            let at = SINKS.iter().position(|name| *name == one.consumer.as_str());
            let at = at.ok_or_else(|| format!("{} is no sink", one.consumer))?;
            let position = one.checkpoint.position;
            let place = (one.consumer.clone(), one.partition.clone());
            let last = self.checkpoints.insert(place, position.clone());
            if last.is_some_and(|last| last.as_bytes() > position.as_bytes()) {
                return Err(format!("the checkpoint of partition {} moved back", one.partition));
            }
            self.read_on(simulation, &one.partition).await?;
            let covered = self.read[&one.partition]
                .iter()
                .take_while(|record| record.position.as_bytes() <= position.as_bytes());
            for record in covered {
                let id = record.event.id();
                if !settled[at].contains(&id)
                    && simulation.sink_options[at].filter.is_match(&record.event)
                {
                    return Err(format!(
                        "the checkpoint of {} in partition {} covers event {id} at {}, which is \
                         neither delivered nor a dead letter",
                        one.consumer, one.partition, record.position
                    ));
                }
            }
        }
        Ok(())
    }

    async fn read_on(
        &mut self,
        simulation: &Simulation,
        partition: &PartitionId,
    ) -> Result<(), String> {
        let known = self.read.entry(partition.clone()).or_default();
        let after = known.last().map_or(Position::START, |record| record.position.clone());
        let page = Feed::read(&simulation.store, partition, &after, PAGE).await;
        for entry in page.map_err(|error| error.chain())?.entries {
            if let Entry::Record(record) = entry {
                known.push(record);
            }
        }
        Ok(())
    }
}

/// The end: the oracle's verdict over everything that was ever committed, for each broker.
pub(crate) fn compute_verdict(simulation: &Simulation, committed: &[Event]) -> Verdict {
    let mut verdict = Verdict::default();
    for (broker, options) in simulation.brokers.iter().zip(&simulation.sink_options) {
        let wanted = committed.iter().filter(|event| options.filter.is_match(event));
        let appended: Vec<_> = wanted
            .map(|event| AppendedEvent { message: ReceivedMessage::from_event(event) })
            .collect();
        let delivered: Vec<ReceivedMessage> =
            broker.deliveries().iter().map(|one| ReceivedMessage::from_event(&one.event)).collect();
        verdict = verdict.merge(Verdict::compare(&appended, &delivered));
    }
    verdict
}

/// The end: filtered events were counted once, no event came early, and no rate was exceeded.
pub(crate) async fn check_rules(
    simulation: &Simulation,
    committed: &[Event],
) -> Result<(), String> {
    let counts = simulation.store.count_filtered().await.map_err(|error| error.chain())?;
    let due: HashMap<_, _> = committed.iter().map(|one| (one.id(), one.not_before())).collect();
    for (at, name) in SINKS.iter().enumerate() {
        let options = &simulation.sink_options[at];
        let filtered = committed.iter().filter(|event| !options.filter.is_match(event)).count();
        if counts.get(&consumer(name)).copied().unwrap_or(0) != filtered as u64 {
            return Err(format!("{name} left out {filtered} events, but the store has {counts:?}"));
        }
        for one in simulation.brokers[at].deliveries() {
            if due.get(&one.event.id()).is_some_and(|due| *due > Some(one.at)) {
                return Err(format!("{name} got event {} before its time", one.event.id()));
            }
        }
        let Some(rate) = options.rate else { continue };
        let most = rate.per_second as usize * 11;
        let times = simulation.attempts[at].lock().expect("no holder panics");
        if times.windows(most + 1).any(|run| run[most] - run[0] < Duration::from_secs(10)) {
            return Err(format!("{name} got over {most} events in 10 s; its limit is {rate}"));
        }
    }
    Ok(())
}

async fn list_dead_letters(
    simulation: &Simulation,
    consumer: &ConsumerName,
) -> Result<HashSet<EventId>, String> {
    let theirs =
        DeadLetterFilter { consumer: Some(consumer.clone()), ..DeadLetterFilter::default() };
    let letters =
        simulation.store.list(&theirs, None, usize::MAX).await.map_err(|error| error.chain())?;
    Ok(letters
        .iter()
        .filter_map(|letter| match &letter.entry {
            Entry::Record(record) => Some(record.event.id()),
            Entry::Malformed(_) => None,
        })
        .collect())
}
