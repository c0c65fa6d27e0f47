//! One schedule: events flow, the fault lasts a while, and an operator repairs it.
//!
//! Invariant: what is pending is counted from commits and arrivals, never asked of the relay.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use postrider_conformance::oracle::{AppendedEvent, Verdict};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::EventId;
use postrider_servers::wait::Wait;
use rand::RngExt;
use rand::rngs::StdRng;

use super::causes::{Cause, Step};
use super::deployment::{Deployment, PATIENCE, POLL_INTERVAL};
use super::rows::Replica;

/// Transactions during the fault. There is one more before it and one after it.
const BATCHES: u32 = 6;
/// After so long without an arrival, `/readyz` is asked. Its answer counts for that time.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// What one schedule showed.
pub(super) struct Outcome {
    pub verdict: Verdict,
    /// An upper bound: all that arrived before the repair, if checkpoints may have been lost.
    pub duplicates_allowed: u64,
    /// How long events were pending, none arrived, and the relay said that it was ready.
    pub ready_lies: Duration,
    /// From the end of the repair to the next new event.
    pub recovery: Duration,
    /// How often the relay asked for `init`.
    pub inits: usize,
}

struct Timeline {
    deployment: Deployment,
    appended: Vec<AppendedEvent>,
    delivered: Vec<ReceivedMessage>,
    /// How many requests of the receiver were read.
    collected: usize,
    /// Only for the changes of a table.
    replica: Option<Replica>,
    batch: usize,
    is_attended: bool,
    pending: HashSet<EventId>,
    /// Where the time begins that the next answer of `/readyz` counts for.
    quiet_since: Instant,
    ready_lies: Duration,
}

pub(super) fn run_timeline(
    deployment: Deployment,
    cause: &Cause,
    length: Duration,
    events: usize,
    rng: &mut StdRng,
) -> Result<Outcome> {
    let mut timeline = Timeline {
        replica: (deployment.source.profile().has_replica).then(Replica::default),
        deployment,
        collected: 0,
        batch: events.div_ceil(BATCHES as usize + 2),
        is_attended: false,
        appended: Vec::new(),
        delivered: Vec::new(),
        pending: HashSet::new(),
        quiet_since: Instant::now(),
        ready_lies: Duration::ZERO,
    };
    timeline.append()?;
    timeline.drain()?;
    timeline.ready_lies = Duration::ZERO;

    cause.fault.iter().try_for_each(|step| timeline.apply(*step, rng))?;
    for _ in 0..BATCHES {
        if !cause.needs_small_disk() {
            timeline.append()?;
        }
        // So that repairs fall into different phases of the relay's backoff.
        let jitter = Duration::from_millis(rng.random_range(0..1_000));
        timeline.monitor(length / BATCHES + jitter, |_| false)?;
    }
    let lost_leases = timeline.deployment.count_lost_leases()?;
    let mut duplicates_allowed = if cause.can_repeat_events() {
        timeline.appended.len() - timeline.pending.len()
    } else {
        0
    };
    cause.repair.iter().try_for_each(|step| timeline.apply(*step, rng))?;
    let repaired_at = Instant::now();
    let readiness = Wait::new("the relay is ready again", PATIENCE).every(PROBE_INTERVAL);
    timeline.append()?;
    let backlog = timeline.pending.len();
    timeline.monitor(PATIENCE, |pending| pending < backlog)?;
    let recovery = repaired_at.elapsed();
    timeline.monitor(PATIENCE.saturating_sub(recovery), |pending| pending == 0)?;
    while timeline.pending.is_empty() && !timeline.probe()? {
        readiness.pause()?;
    }
    timeline.deployment.stop()?;
    timeline.collect_arrivals()?;
    // Reads can work again just before a lease ends, and then their events have no checkpoint.
    if cause.can_repeat_events() && timeline.deployment.count_lost_leases()? > lost_leases {
        duplicates_allowed = timeline.appended.len();
    }
    let inits = timeline.deployment.inits;
    // A checkpoint that cannot be proved is not used: the copy and its repair may each repeat all.
    if cause.is_copy() {
        duplicates_allowed = timeline.appended.len() * (1 + inits.min(1));
    }
    let mut verdict = Verdict::compare(&timeline.appended, &timeline.delivered);
    verdict.inversions += timeline.replica.as_ref().map_or(0, Replica::count_stale_rows);
    Ok(Outcome {
        verdict,
        inits,
        duplicates_allowed: duplicates_allowed as u64,
        ready_lies: timeline.ready_lies,
        recovery,
    })
}

impl Timeline {
    fn apply(&mut self, step: Step, rng: &mut StdRng) -> Result<()> {
        match step {
            Step::Append => self.append()?,
            Step::Drain => self.drain()?,
            Step::Attend => self.is_attended = true,
            Step::Copying(step) => {
                self.deployment.apply_copy(step, rng)?;
                // Nobody has asked `/readyz` meanwhile.
                self.quiet_since = Instant::now();
            }
            step => self.deployment.apply(step, rng)?,
        }
        Ok(())
    }

    fn drain(&mut self) -> Result<()> {
        self.monitor(PATIENCE, |pending| pending == 0)?;
        ensure!(self.pending.is_empty(), "events did not arrive before the fault");
        Ok(())
    }

    /// Returns whether the relay is ready. If not, the operator has a look.
    fn probe(&mut self) -> Result<bool> {
        let is_ready = self.deployment.is_ready()?;
        if !is_ready && self.is_attended {
            self.deployment.attend()?;
            self.quiet_since = Instant::now();
        }
        Ok(is_ready)
    }

    fn append(&mut self) -> Result<()> {
        let first = self.appended.len();
        let messages = self.deployment.append(first..first + self.batch)?;
        if self.pending.is_empty() {
            self.quiet_since = Instant::now();
        }
        self.pending.extend(messages.iter().map(|message| message.id));
        self.appended.extend(messages.into_iter().map(|message| AppendedEvent { message }));
        Ok(())
    }

    fn collect_arrivals(&mut self) -> Result<()> {
        for request in self.deployment.receiver.list_messages_after(self.collected) {
            self.collected += 1;
            let ids = if let Some(replica) = &mut self.replica {
                replica.apply(&request.payload, &mut self.delivered)?
            } else {
                let id = request.id;
                self.delivered.push(request);
                vec![id]
            };
            for id in ids {
                if self.pending.remove(&id) {
                    self.quiet_since = Instant::now();
                }
            }
        }
        Ok(())
    }

    /// Watches for `limit`, or until `is_done` accepts the number of pending events.
    fn monitor(&mut self, limit: Duration, is_done: impl Fn(usize) -> bool) -> Result<()> {
        let begun = Instant::now();
        while begun.elapsed() < limit && !is_done(self.pending.len()) {
            std::thread::sleep(POLL_INTERVAL);
            self.collect_arrivals()?;
            let quiet = self.quiet_since.elapsed();
            if !self.pending.is_empty() && quiet >= PROBE_INTERVAL {
                self.quiet_since += quiet;
                if self.probe()? {
                    self.ready_lies += quiet;
                }
            }
        }
        Ok(())
    }
}
