//! What keeps events from flowing, grouped by cause.
//!
//! Invariant: one outage is reported as one fault, even if its partitions have different errors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use postrider_core::codes::{
    EVENT_STUCK, RELAY_CHECKPOINTS, RELAY_HALTED, RELAY_READING, RELAY_READY, RELAY_RETRY_AFTER,
};
use postrider_core::{Code, ConsumerName, Notice, PartitionId, Step, format_duration, lock};

use super::counters::{PipelineStatus, STALL_AFTER, SinkState};
use super::stuck::OldestFailure;
use super::{RecentOutcomes, RelayStatus, StuckEvent};
use crate::flow::outage::OUTAGE_ONSET;

/// The reason that is shown if events are pending, but reads neither fail nor return them.
pub(super) const UNREAD: &str = "the database has pending events, but reading the source returns \
     none; look for a lock or a long transaction, and for rows that bypassed append";

pub(super) type Pipelines = BTreeMap<(ConsumerName, PartitionId), Arc<PipelineStatus>>;

/// One thing that keeps events from flowing, in any number of partitions.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Fault {
    /// The fault's effect on the relay: `relay.halted`, `relay.retry-after`, `relay.reading`,
    /// `relay.checkpoints`, `event.stuck`, or else `relay.ready`.
    pub code: &'static Code,
    /// The code of the error or notice that causes the fault.
    pub cause: Option<&'static Code>,
    /// The sink whose events wait. `None` if the fault concerns the whole relay.
    pub sink: Option<ConsumerName>,
    /// For how long the fault has lasted, in the worst partition.
    pub lasted: Duration,
    /// Whether the fault comes from the sink, not from the database.
    pub is_of_sink: bool,
    /// Whether the fault makes the relay not ready. A sink's outage does so after 20 s, and an
    /// unsafe destination at once.
    pub is_unready: bool,
    /// What is wrong, as one sentence.
    pub text: String,
    /// The events that are the likely cause, at most one for each partition. It is empty in an
    /// outage.
    pub stuck: Vec<StuckEvent>,
}

impl Fault {
    pub(super) fn new(lasted: Duration, why: Notice) -> Self {
        let (cause, text) = (why.code, why.into());
        let (code, stuck) = (RELAY_READY, Vec::new());
        Self { code, cause, sink: None, lasted, is_of_sink: false, is_unready: true, text, stuck }
    }
}

/// How a sink is failing in a partition. Partitions with the same symptom are reported as one
/// fault.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Symptom {
    /// The sink is halted. Halts with different codes are separate faults, because an operator has
    /// to fix each cause.
    Halted(Option<&'static str>),
    Unreadable,
    /// Events wait because their destination is unsafe, whether or not other events flow.
    Unsafe,
    Stalled,
    /// An event keeps failing with this code, while the sink confirms others.
    Stuck(Option<&'static str>),
    Unwritten,
}

impl RelayStatus {
    /// Returns whether a sink's events in a partition have waited for an unsafe destination for
    /// `quiet`, and nothing else has moved there for as long.
    pub(crate) fn is_only_refused(
        &self,
        pair: &(ConsumerName, PartitionId),
        quiet: Duration,
    ) -> bool {
        let Some(status) = lock(&self.inner.pipelines).get(pair).cloned() else { return false };
        let moved_at = Duration::from_millis(status.progress_ms.load(Ordering::Relaxed));
        let since = lock(&status.refusal).as_ref().map(|(since, _)| moved_at.max(*since));
        since.is_some_and(|since| since + quiet <= self.clock.elapsed())
    }
}

/// Adds the faults of the pipelines to those of the whole relay.
pub(super) fn add_pipeline_faults(
    faults: &mut Vec<Fault>,
    pipelines: &Pipelines,
    find_outcomes: &dyn Fn(&ConsumerName) -> RecentOutcomes,
    now: Duration,
) {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for ((sink, partition), status) in pipelines {
        let unwritten = status.write_failure(now).filter(|(lasted, _)| *lasted >= STALL_AFTER);
        let unwritten = unwritten.map(|(lasted, why)| {
            (Symptom::Unwritten, Fault { code: RELAY_CHECKPOINTS, ..Fault::new(lasted, why) })
        });
        let found = blame_event(find_fault(status, now), status, || find_outcomes(sink), now);
        for (symptom, fault) in found.into_iter().chain(unwritten) {
            groups.entry((sink, symptom, fault.is_of_sink)).or_default().push((partition, fault));
        }
    }
    // Without a connection to the database, the reads and writes of every sink fail too.
    let is_unconnected = |fault: &Fault| fault.cause.is_some_and(|code| code.step == Step::Connect);
    let is_database_down = faults.iter().any(is_unconnected);
    for ((sink, symptom, _), parts) in groups {
        let fault = merge_partitions(sink, &symptom, &parts);
        let is_of_database = matches!(symptom, Symptom::Unreadable | Symptom::Unwritten);
        if !(is_database_down && is_of_database && is_unconnected(&fault)) {
            faults.push(fault);
        }
    }
}

/// Adds a fault for a sink that is not known to work, unless its deliveries already have one.
pub(super) fn add_sink_fault(faults: &mut Vec<Fault>, sink: &ConsumerName, new: Fault) {
    let mut of_sinks = faults.iter_mut().filter(|it| it.is_of_sink && it.code != EVENT_STUCK);
    match of_sinks.find(|fault| fault.sink.as_ref() == Some(sink)) {
        Some(known) => known.is_unready = true,
        None => faults.push(Fault { sink: Some(sink.clone()), is_of_sink: true, ..new }),
    }
}

/// Returns one partition's fault. The fault's text is only the error's text, and is empty if there
/// was no error yet.
fn find_fault(status: &PipelineStatus, now: Duration) -> Option<(Symptom, Fault)> {
    let is_outage = match status.state() {
        SinkState::Halted { reason: text } => {
            let (since, code) = *lock(&status.halt);
            let is_of_sink = status.is_halted_by_sink.load(Ordering::Relaxed);
            let fault = Fault::new(now.saturating_sub(since), Notice::new(code, text));
            let symptom = Symptom::Halted(code.map(|code| code.id));
            return Some((symptom, Fault { code: RELAY_HALTED, is_of_sink, ..fault }));
        }
        SinkState::Outage { .. } => status.running.load(Ordering::Relaxed),
        SinkState::Flowing => false,
    };
    if let Some((lasted, why)) = status.find_read_stall(now) {
        let fault = Fault { code: RELAY_READING, ..Fault::new(lasted, why) };
        return Some((Symptom::Unreadable, fault));
    }
    if let Some((since, why)) = lock(&status.refusal).clone() {
        let fault = Fault { is_of_sink: true, ..Fault::new(now.saturating_sub(since), why) };
        return Some((Symptom::Unsafe, fault));
    }
    let lasted = status.measure_stall(now);
    let is_unready = lasted >= STALL_AFTER;
    if is_unready && status.is_waiting_for_source() {
        return Some((Symptom::Stalled, Fault::new(lasted, UNREAD.to_owned().into())));
    }
    (is_unready || is_outage).then(|| {
        let moved_ms = if is_outage { 0 } else { status.progress_ms.load(Ordering::Relaxed) };
        let (why, is_pause) =
            status.failure_since(moved_ms).unwrap_or((String::new().into(), false));
        let code = if is_pause { RELAY_RETRY_AFTER } else { RELAY_READY };
        (Symptom::Stalled, Fault { code, is_of_sink: true, is_unready, ..Fault::new(lasted, why) })
    })
}

/// Replaces a partition's stall by a stuck event, if the sink has confirmed other events since. An
/// event that fails all alone is only named, because the sink may be down.
fn blame_event(
    found: Option<(Symptom, Fault)>,
    status: &PipelineStatus,
    find_outcomes: impl FnOnce() -> RecentOutcomes,
    now: Duration,
) -> Option<(Symptom, Fault)> {
    let is_stall = matches!(&found, Some((Symptom::Stalled, fault)) if fault.is_of_sink);
    let is_old = |oldest: &OldestFailure| now >= oldest.since + STALL_AFTER;
    let oldest = lock(&status.oldest_failure).clone();
    // A stall begins shortly before its event first fails. If the event had to be as old as the
    // stall, the relay would be unready for that moment.
    let Some(oldest) = oldest.filter(|oldest| is_stall || is_old(oldest)) else {
        return found;
    };
    if (found.is_some() && !is_stall) || status.state() != SinkState::Flowing {
        return found;
    }
    let outcomes = find_outcomes();
    let since = if is_stall { oldest.newest_since } else { oldest.since };
    let may_name = is_old(&oldest) && oldest.may_blame_event;
    let stuck = vec![oldest.event];
    if outcomes.has_confirmed_after(since + OUTAGE_ONSET) {
        let symptom = Symptom::Stuck(oldest.error.code_id());
        let fault = Fault { stuck, ..Fault::new(now - oldest.since, oldest.error) };
        let code = EVENT_STUCK;
        return Some((symptom, Fault { code, is_of_sink: true, is_unready: false, ..fault }));
    }
    let is_alone = may_name && !outcomes.has_several_failing();
    found.map(|(symptom, fault)| (symptom, if is_alone { Fault { stuck, ..fault } } else { fault }))
}

/// Merges the faults of several partitions into one fault. It takes the text and the codes from the
/// first partition with the most informative error.
fn merge_partitions(
    sink: &ConsumerName,
    symptom: &Symptom,
    parts: &[(&PartitionId, Fault)],
) -> Fault {
    let best = parts.iter().min_by_key(|(_, fault)| {
        (fault.code != RELAY_RETRY_AFTER, fault.cause.is_none(), fault.text.is_empty())
    });
    let (partition, best) = best.expect("a group has a partition");
    let lasted = parts.iter().map(|(_, fault)| fault.lasted).max().unwrap_or_default();
    let time = format_duration(lasted);
    let location = match parts.len() - 1 {
        0 => format!("partition {partition}"),
        more => format!("partition {partition} and {more} more"),
    };
    let what = match symptom {
        Symptom::Halted(_) => format!("sink {sink} is halted in {location}"),
        Symptom::Unreadable => format!("sink {sink} can't read {location}"),
        Symptom::Unsafe => format!("sink {sink} waits in {location}"),
        Symptom::Stalled => format!("sink {sink} made no progress in {location} for {time}"),
        Symptom::Stuck(_) => format!("sink {sink} confirms other events"),
        Symptom::Unwritten => {
            format!("the checkpoint of sink {sink} in {location} could not be written for {time}")
        }
    };
    let text = match symptom {
        _ if best.text.is_empty() => what,
        Symptom::Stalled | Symptom::Stuck(_) if best.is_of_sink => format!("{}; {what}", best.text),
        _ => format!("{what}: {}", best.text),
    };
    let is_unready = parts.iter().any(|(_, fault)| fault.is_unready);
    let stuck = parts.iter().flat_map(|(_, fault)| fault.stuck.clone()).collect();
    Fault { sink: Some(sink.clone()), lasted, is_unready, text, stuck, ..*best }
}

#[cfg(test)]
mod tests {
    use postrider_core::codes::NET_CONNECT;
    use postrider_core::{Key, Position};

    use super::*;

    #[test]
    fn partitions_with_different_errors_or_none_are_one_fault() {
        let errors = [None, Some("late".to_owned().into()), Some(NET_CONNECT.notice("away"))];
        let pipelines = (0..).zip(errors).map(|(number, error)| {
            let status = Arc::new(PipelineStatus::default());
            status.set_outstanding(1, Duration::ZERO);
            if let Some(error) = error {
                status.record_failure(Duration::ZERO, error, false);
            }
            ((ConsumerName::new("broker").unwrap(), PartitionId::numbered(number, 4)), status)
        });
        let mut faults = Vec::new();
        let outcomes = |sink: &ConsumerName| RecentOutcomes::new(&Default::default(), sink);
        add_pipeline_faults(&mut faults, &pipelines.collect(), &outcomes, STALL_AFTER);
        assert_eq!((faults.len(), faults[0].cause), (1, Some(NET_CONNECT)));
        assert!(faults[0].text.starts_with("away; sink broker made no progress"), "{faults:?}");
        assert!(faults[0].text.ends_with("and 2 more for 20s"), "{faults:?}");
    }

    #[test]
    fn a_stall_that_is_older_than_its_events_failure_is_unready_only_if_nothing_is_confirmed() {
        let status = PipelineStatus::default();
        status.set_outstanding(1, Duration::ZERO);
        let event = StuckEvent {
            id: None,
            key: Key::new("k").unwrap(),
            partition: PartitionId::numbered(0, 1),
            position: Position::START,
            status: None,
        };
        let (error, since) = (NET_CONNECT.notice("away"), Duration::from_millis(300));
        *lock(&status.oldest_failure) =
            Some(OldestFailure { event, error, may_blame_event: true, since, newest_since: since });
        let sink = ConsumerName::new("broker").unwrap();
        let outcomes = RecentOutcomes::new(&Default::default(), &sink);
        let is_unready = || {
            let found = find_fault(&status, STALL_AFTER);
            blame_event(found, &status, || outcomes.clone(), STALL_AFTER).unwrap().1.is_unready
        };
        assert!(is_unready());
        outcomes.record_confirmed_elsewhere(STALL_AFTER / 2);
        assert!(!is_unready());
    }
}
