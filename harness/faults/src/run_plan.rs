//! Runs many schedules, a few at a time, and sums up their results.
//!
//! Invariant: the exit code is success only if every schedule passed; a failed one prints what it
//! takes to replay it.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use postrider_conformance::oracle::{RunInfo, Verdict};

use crate::cluster::Templates;
use crate::driver::{ScheduleOutcome, run_jobs, to_exit_code};
use crate::play::RunContext;
use crate::routing;
use crate::schedule::Schedule;
use crate::sinks::SinkKind;
use crate::sources::SourceKind;

/// Which schedules to run.
#[derive(Clone)]
pub struct RunPlan {
    /// From which source.
    pub source: SourceKind,
    /// To which sink.
    pub sink: SinkKind,
    /// The run's seed.
    pub seed: u64,
    /// The schedules' numbers.
    pub indices: Vec<u64>,
    /// How many events each of them appends at least, if not as many as come.
    pub events: Option<u64>,
    /// Whether an operator pauses, resumes, reloads and drains meanwhile.
    pub control: bool,
    /// Whether it has filters, a rate and events for later.
    pub routing: bool,
    /// Whether a sink that stays below its rate fails, which needs a quiet machine.
    pub judges_times: bool,
    /// Whether schedules of `postgres-changes` have their full size.
    pub large: bool,
    /// How many nodes Kafka has, if it is the sink.
    pub kafka_nodes: usize,
    /// Whether a few keys have all events.
    pub busy_keys: bool,
    /// How many at once.
    pub jobs: usize,
    /// Whether the closing line is printed.
    pub json: bool,
}

impl RunPlan {
    fn schedule(&self, index: u64) -> Schedule {
        let Self { seed, source, sink, events, .. } = *self;
        let mut schedule = source.derive(seed, index, sink.profile, events);
        schedule.kafka_nodes = self.kafka_nodes;
        if self.busy_keys {
            schedule.make_keys_busy();
        }
        // A relay needs up to a second to see a control. A small disk has no room for more events.
        if self.control && schedule.small_disk.is_none() {
            schedule.writing *= 2;
            schedule.steps.iter_mut().for_each(|step| step.at *= 2);
            // Without faults, no crash can hide a duplicate that a control has caused.
            if index.is_multiple_of(5) && schedule.postgres.is_none_or(|plan| !plan.replaced) {
                schedule.steps.clear();
                (schedule.moods.lost_confirm, schedule.moods.cut, schedule.moods.closed) =
                    (0, 0, 0);
            }
        }
        if self.routing { routing::adapt(schedule) } else { schedule }
    }

    fn play(
        &self,
        schedule: &Schedule,
        context: &RunContext<'_>,
    ) -> anyhow::Result<ScheduleOutcome> {
        if !self.routing {
            return self.source.run_schedule(schedule, context);
        }
        let fixture = self.source.create_fixture(schedule, context)?;
        routing::run_schedule(schedule, context, fixture, self.judges_times)
    }
}

/// The totals of all schedules that were run.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    run: RunInfo,
    verdict: Verdict,
    failed: Vec<u64>,
    controls: BTreeMap<&'static str, usize>,
    counts: BTreeMap<&'static str, usize>,
}

impl Summary {
    /// Adds a schedule; `None` when it could not be played.
    fn add(&mut self, index: u64, outcome: Option<&ScheduleOutcome>) {
        self.run.schedules += 1;
        let passed = outcome.is_some_and(|outcome| outcome.evaluation.has_passed());
        if let Some(outcome) = outcome {
            self.verdict = self.verdict.merge(outcome.evaluation.verdict);
            self.run.duplicates_allowed += outcome.evaluation.duplicates_allowed;
            for (kind, count) in &outcome.controls {
                *self.controls.entry(kind).or_default() += count;
            }
            for (kind, count) in &outcome.counts {
                let sum = self.counts.entry(kind).or_default();
                *sum = if kind.starts_with("peak_") { *count.max(sum) } else { *sum + count };
            }
        }
        if !passed {
            self.failed.push(index);
        }
    }

    /// Success only if every schedule passed and the sums agree.
    pub fn exit_code(&self) -> ExitCode {
        // An operator whom nobody obeyed proves nothing.
        let has_obeyed = self.controls.is_empty() || self.controls.values().sum::<usize>() > 0;
        let passed = self.failed.is_empty() && self.verdict.is_passing(&self.run) && has_obeyed;
        to_exit_code(passed && self.run.schedules > 0)
    }
}

/// Runs several campaigns, so many at once. It succeeds only if each of them does.
pub fn run_all(plans: &[RunPlan], at_once: usize, binary: &Path) -> ExitCode {
    let codes = run_jobs(at_once, plans.iter(), |plan| run(plan, binary).exit_code());
    to_exit_code(codes.iter().all(|code| *code == ExitCode::SUCCESS))
}

/// Runs the campaign.
pub fn run(run_plan: &RunPlan, binary: &Path) -> Summary {
    let begun = Instant::now();
    let run = RunInfo {
        source: run_plan.source.to_string(),
        sink: run_plan.sink.to_string(),
        seed: run_plan.seed,
        ..RunInfo::default()
    };
    let RunPlan { sink, control, large, .. } = *run_plan;
    let context = RunContext { binary, sink, control, large, templates: Templates::default() };
    let mut outcomes = run_jobs(run_plan.jobs, run_plan.indices.iter(), |index| {
        let begun = Instant::now();
        let schedule = run_plan.schedule(*index);
        let outcome = run_plan.play(&schedule, &context);
        report(&schedule, &outcome, begun.elapsed(), run_plan);
        (*index, outcome.ok())
    });
    let mut sum = Summary { run, ..Summary::default() };
    outcomes.sort_by_key(|(index, _)| *index);
    for (index, outcome) in outcomes {
        sum.add(index, outcome.as_ref());
    }
    close(&sum, run_plan, begun);
    sum
}

fn report(
    schedule: &Schedule,
    outcome: &anyhow::Result<ScheduleOutcome>,
    took: Duration,
    run_plan: &RunPlan,
) {
    // The lines of one schedule stay together.
    let _stderr = std::io::stderr().lock();
    let Schedule { source, sink, index, seed, .. } = schedule;
    let events = schedule.events.filter(|_| !sink.is_feed());
    let events = events.map(|events| format!(" --events {events}")).unwrap_or_default();
    let events = if run_plan.control { events + " --control" } else { events };
    let events = if run_plan.routing { events + " --routing" } else { events };
    let events = if run_plan.large { events + " --large" } else { events };
    let events = if schedule.kafka_nodes > 1 { events + " --cluster" } else { events };
    let events = if schedule.busy_keys { events + " --busy-keys" } else { events };
    let replay = format!(
        "cargo xtask faults --source {source} --sink {sink}{events} --seed {seed} --only {index}"
    );
    match outcome {
        Err(error) => {
            eprintln!("{source} {sink} {index}: NOT PLAYED: {error:#}\n    replay: {replay}")
        }
        Ok(outcome) => {
            let evaluation = &outcome.evaluation;
            let verdict = evaluation.verdict;
            let word = if evaluation.has_passed() { "passed" } else { "FAILED" };
            eprintln!(
                "{source} {sink} {index}: {word} in {:.1} s: {} faults, {} appended, {} delivered, \
                 {} duplicates of {} allowed",
                took.as_secs_f64(),
                outcome.faults,
                verdict.appended,
                verdict.delivered,
                verdict.duplicates,
                evaluation.duplicates_allowed
            );
            if !outcome.counts.is_empty() {
                eprintln!("    {:?}", outcome.counts);
            }
            for finding in &evaluation.findings {
                eprintln!("    {finding}");
            }
            if let Some(kept) = &outcome.kept {
                eprintln!("    kept in {}\n    replay: {replay}", kept.display());
            }
        }
    }
}

fn close(sum: &Summary, run_plan: &RunPlan, begun: Instant) {
    eprintln!(
        "{} schedules with seed {}, {} failed {:?}, in {:.0} s",
        sum.run.schedules,
        run_plan.seed,
        sum.failed.len(),
        sum.failed,
        begun.elapsed().as_secs_f64()
    );
    if run_plan.control {
        eprintln!("controls that relays obeyed: {:?}", sum.controls);
    }
    if !sum.counts.is_empty() {
        eprintln!("in all schedules: {:?}", sum.counts);
    }
    let mut line = sum.verdict.to_json_line(&sum.run);
    if run_plan.source.profile().has_replica || run_plan.routing || run_plan.busy_keys {
        line.pop();
        line += &format!(",\"counts\":{}}}", serde_json::json!(sum.counts));
    }
    if run_plan.json {
        println!("{line}");
    } else {
        eprintln!("{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::Evaluation;

    fn outcome(verdict: Verdict, findings: &[&str]) -> ScheduleOutcome {
        let findings = findings.iter().map(|text| (*text).to_owned()).collect();
        let evaluation = Evaluation { verdict, duplicates_allowed: 2, findings };
        ScheduleOutcome { evaluation, ..ScheduleOutcome::default() }
    }

    fn is_success(all: &[Option<ScheduleOutcome>]) -> bool {
        let mut sum = Summary::default();
        for (index, outcome) in all.iter().enumerate() {
            sum.add(index as u64, outcome.as_ref());
        }
        format!("{:?}", sum.exit_code()) == format!("{:?}", ExitCode::SUCCESS)
    }

    #[test]
    fn the_exit_code_is_success_only_if_every_count_is() {
        let good = Verdict { appended: 5, delivered: 5, ..Verdict::default() };
        let clean = || Some(outcome(good, &[]));
        assert!(is_success(&[clean(), clean()]));
        for bad in [
            Verdict { missing: 1, ..good },
            Verdict { inversions: 1, ..good },
            Verdict { phantom: 1, ..good },
            Verdict { altered: 1, ..good },
            Verdict { duplicates: 3, ..good },
        ] {
            assert!(!is_success(&[clean(), Some(outcome(bad, &[])), clean()]), "{bad:?}");
        }
        assert!(is_success(&[Some(outcome(Verdict { duplicates: 2, ..good }, &[]))]));
        assert!(!is_success(&[clean(), Some(outcome(good, &["a relay ended with code 1"]))]));
        assert!(!is_success(&[clean(), None]), "what could not be played has not passed");
        assert!(!is_success(&[]), "nothing run proves nothing");
    }
}
