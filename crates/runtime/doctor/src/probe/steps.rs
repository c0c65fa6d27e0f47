//! Runs the steps of a probe in order: it delivers events through a real relay, and checks the
//! result.
//!
//! Invariant: the first failure ends the probe. A signal never interrupts a call that creates
//! something, so the clean-up always runs after that call.

mod setup;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use postrider_adapter::Observation::{AsAssumed, Otherwise};
use postrider_adapter::text::format_duration;
use postrider_adapter::{OpenSource, TransactionEnd, Writer, run_bounded};
use postrider_core::{
    Acquired, Error, ErrorKind, GroupName, PartitionId, RelayId, SchemaOnOpen, Sink, pluralise,
};
use postrider_host::config::OpenSink;
use postrider_host::error::to_notice;
use postrider_host::{RouteOptions, build_relay};
use postrider_relay::RelayStatus;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::meter::{Meter, ROLLED_BACK, SharedTally, build_event};
use super::plan::{Plan, Target, describe_problems, explain_left_out};
use super::report::{Report, Verdict};
use super::sockets::InheritedSockets;

const SOURCE: &str = "source";
/// The size of a typical event.
const PAYLOAD_BYTES: usize = 256;
/// Enough keys to reach every partition of the default eight.
const KEYS: u64 = 32;
/// The number of single events for measuring append time and latency.
const SAMPLES: u64 = 40;
/// The pause between two sampled events, which keeps them from queueing.
const SAMPLE_PAUSE: Duration = Duration::from_millis(50);
/// The number of events in one transaction of the backlog. Cosmos DB allows 100.
const BATCH: u64 = 20;
const POLL: Duration = Duration::from_millis(10);

/// Signals that a step has failed. The failure is in the report already.
struct StepFailed;
type StepResult<T = ()> = Result<T, StepFailed>;

struct Probe<'a> {
    plan: &'a Plan,
    report: &'a mut Report,
    interrupted: CancellationToken,
    step: &'static str,
    tallies: Vec<SharedTally>,
    /// The number of the next event.
    next: u64,
    relay: Option<(RelayStatus, CancellationToken)>,
    tasks: JoinSet<postrider_core::Result<()>>,
}

/// Runs the steps until one fails.
pub async fn run(plan: &Plan, report: &mut Report, interrupted: CancellationToken) {
    let source = &plan.config.source;
    report.kinds.push((SOURCE.to_owned(), source.kind, source.adapter));
    for (target, sink) in plan.sinks.iter().zip(&plan.config.sinks) {
        report.kinds.push((target.subject.clone(), sink.chosen.kind, sink.chosen.adapter));
    }
    for sink in &plan.left_out {
        let subject = crate::sink::format_sink_subject(sink);
        report.add("destination", &subject, Verdict::NotRun, explain_left_out(sink));
        report.kinds.push((subject, sink.chosen.kind, sink.chosen.adapter));
    }
    let tallies = plan.sinks.iter().map(|_| SharedTally::default()).collect();
    let relay = None;
    let tasks = JoinSet::new();
    let mut probe = Probe { plan, report, interrupted, step: "", tallies, next: 1, relay, tasks };
    if probe.run_all().await.is_err() {
        probe.tasks.shutdown().await;
    }
}

impl Probe<'_> {
    async fn run_all(&mut self) -> StepResult {
        let inherited = InheritedSockets::list();
        let opened = self.create_outbox().await?;
        self.create_destinations().await?;
        self.check_leases(&opened).await?;
        drop(opened);

        self.begin("deliver")?;
        let writer = self.open_writer().await?;
        let event = build_event(&self.plan.name, 0, ROLLED_BACK, PAYLOAD_BYTES);
        let event = self.accept(SOURCE, event)?;
        self.accept(SOURCE, run_bounded(writer(vec![event], TransactionEnd::Rollback)).await)?;
        self.start_relay().await?;
        self.deliver_to_every_key(&writer).await?;
        for Target { subject, .. } in &self.plan.sinks {
            let text = format!("the sink confirmed {KEYS} events");
            self.report.observe(subject, "accepted", AsAssumed(text.clone()));
            self.report.pass(self.step, subject, text);
        }
        self.measure_latency(&writer).await?;
        self.measure_rate(&writer).await?;
        drop(writer);
        self.reconnect(&inherited).await?;
        self.begin("verify")?;
        self.stop_relay().await?;
        self.verify()
    }

    fn begin(&mut self, step: &'static str) -> StepResult {
        self.step = step;
        self.check_interrupted()
    }

    fn check_interrupted(&mut self) -> StepResult {
        if !self.interrupted.is_cancelled() {
            return Ok(());
        }
        Err(self.fail("probe", "a signal interrupted the probe".to_owned(), "run it again"))
    }

    fn fail(&mut self, subject: &str, text: String, remedy: &str) -> StepFailed {
        self.report.fail(self.step, subject, text, remedy.to_owned());
        StepFailed
    }

    fn accept<T>(&mut self, subject: &str, result: postrider_core::Result<T>) -> StepResult<T> {
        result.map_err(|error| {
            self.report.fail_with(self.step, subject, &error);
            StepFailed
        })
    }

    /// Records that the source did not behave as its adapter assumes in `fact`, such as `order`,
    /// and fails the step.
    fn contradict(&mut self, subject: &str, fact: &'static str, text: String) -> StepFailed {
        self.report.observe(SOURCE, fact, Otherwise(text.clone()));
        self.fail(subject, text, "this breaks a guarantee; send the report to Postrider's authors")
    }

    async fn open_source(&self, schema: SchemaOnOpen) -> postrider_core::Result<OpenSource> {
        run_bounded(self.plan.config.open(schema)).await
    }

    async fn open_writer(&mut self) -> StepResult<Writer> {
        let source = &self.plan.config.source;
        self.accept(SOURCE, run_bounded(source.adapter.open_writer(&source.section)).await)
    }

    fn build_sinks(&mut self) -> StepResult<Vec<OpenSink>> {
        self.plan.config.build_sinks().map_err(|problems| {
            let text = describe_problems(problems).to_string();
            self.fail("probe", text, "correct --to or the sink's settings")
        })
    }

    async fn check_leases(&mut self, opened: &OpenSource) -> StepResult {
        self.begin("lease")?;
        let contest = run_bounded(async {
            let group = GroupName::new(format!("{}_lease", self.plan.name))?;
            let partition = PartitionId::new("probe")?;
            let acquire = async |relay: &str| {
                let relay = RelayId::new(relay)?;
                let ttl = Duration::from_secs(600);
                opened.store.leases.acquire(&group, &partition, &relay, ttl).await
            };
            Ok((acquire("first").await?, acquire("second").await?))
        });
        let contest = contest.await;
        let (Acquired::Held(_), Acquired::Busy { .. }) = self.accept(SOURCE, contest)? else {
            let text = "the lease test failed: only the first of two relays should have acquired \
                 the lease";
            return Err(self.contradict(SOURCE, "lease", text.to_owned()));
        };
        let text = "as expected, a second relay was refused the lease that the first relay holds";
        self.report.observe(SOURCE, "lease", AsAssumed(text.to_owned()));
        self.report.pass(self.step, SOURCE, text);
        Ok(())
    }

    /// Starts a relay with connections of its own.
    async fn start_relay(&mut self) -> StepResult {
        let opened = self.open_source(SchemaOnOpen::Require).await;
        let opened = self.accept(SOURCE, opened)?;
        let mut sinks = self.build_sinks()?;
        for ((_, sink), tally) in sinks.iter_mut().zip(&self.tallies) {
            let name = self.plan.name.clone();
            let tally = tally.clone();
            *sink = Arc::new(Meter { name, sink: Arc::clone(sink), tally }) as Arc<dyn Sink>;
        }
        let mut options = RouteOptions::default();
        options.wait = true;
        let relay = build_relay(&self.plan.config, &opened, &sinks, &options);
        let relay = relay.map_err(|error| to_notice(&error).to_error(ErrorKind::Permanent));
        let relay = self.accept(SOURCE, relay)?;
        let stop = CancellationToken::new();
        self.relay = Some((relay.status(), stop.clone()));
        self.tasks.spawn(relay.run(stop));
        Ok(())
    }

    async fn stop_relay(&mut self) -> StepResult {
        if let Some((_, stop)) = self.relay.take() {
            stop.cancel();
        }
        let Some(ended) = self.tasks.join_next().await else { return Ok(()) };
        self.accept(SOURCE, ended.unwrap_or_else(|_| Err(Error::permanent("the relay crashed"))))
    }

    /// Appends events of one key in one transaction, and returns how long that took.
    async fn append(&mut self, writer: &Writer, key: u64, count: u64) -> StepResult<Duration> {
        self.check_interrupted()?;
        let numbers = self.next..self.next + count;
        self.next = numbers.end;
        let build = |number| build_event(&self.plan.name, key % KEYS, number, PAYLOAD_BYTES);
        let events = numbers.map(build).collect();
        let events = self.accept(SOURCE, events)?;
        let began = Instant::now();
        self.accept(SOURCE, run_bounded(writer(events, TransactionEnd::Commit)).await)?;
        Ok(began.elapsed())
    }

    async fn deliver_to_every_key(&mut self, writer: &Writer) -> StepResult {
        for key in 0..KEYS {
            self.append(writer, key, 1).await?;
        }
        self.await_confirmations().await
    }

    /// Waits until every sink has confirmed every event.
    async fn await_confirmations(&mut self) -> StepResult {
        let appended = self.next - 1;
        for (target, tally) in self.plan.sinks.iter().zip(self.tallies.clone()) {
            let mut known = 0;
            let mut progress_at = Instant::now();
            while known < appended {
                self.check_interrupted()?;
                tokio::time::sleep(POLL).await;
                let tally = tally.lock();
                let extra = usize::from(tally.confirmed.contains_key(&ROLLED_BACK));
                let confirmed = (tally.confirmed.len() - extra) as u64;
                if confirmed > known {
                    known = confirmed;
                    progress_at = Instant::now();
                }
                let is_late = progress_at.elapsed() > self.plan.args.timeout;
                match tally.error.clone() {
                    Some(error) if is_late || !error.is_retryable() => {
                        return self.accept(&target.subject, Err(error));
                    }
                    None if is_late => return Err(self.explain_silence(target, known)),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn explain_silence(&mut self, target: &Target, confirmed: u64) -> StepFailed {
        let reasons = self.relay.iter().flat_map(|(status, _)| status.snapshot().reasons);
        let reason = reasons.take(1).map(|reason| format!(": {reason}")).collect::<String>();
        let appended = self.next - 1;
        let waited = format_duration(self.plan.args.timeout);
        let text = format!(
            "only {confirmed} of {appended} events arrived; no more arrived within \
                 {waited}{reason}"
        );
        let remedy = "run postrider doctor; if it finds nothing, raise --timeout";
        self.fail(&target.subject, text, remedy)
    }

    /// Returns when a sink confirmed each of these events.
    fn list_confirmations(tally: &SharedTally, numbers: Range<u64>) -> Vec<Instant> {
        let tally = tally.lock();
        numbers.filter_map(|number| tally.confirmed.get(&number).copied()).collect()
    }

    async fn measure_latency(&mut self, writer: &Writer) -> StepResult {
        self.begin("append")?;
        let first = self.next;
        let mut costs = Vec::new();
        let mut commits = Vec::new();
        for key in 0..SAMPLES {
            costs.push(self.append(writer, key, 1).await?);
            commits.push(Instant::now());
            tokio::time::sleep(SAMPLE_PAUSE).await;
        }
        let times = self.report.record_times(SOURCE, "append", costs);
        self.report.pass(self.step, SOURCE, format!("a transaction with one event: {times}"));

        self.begin("latency")?;
        self.await_confirmations().await?;
        for (Target { subject, .. }, tally) in self.plan.sinks.iter().zip(&self.tallies) {
            let confirmations = Self::list_confirmations(tally, first..self.next);
            let times = confirmations.iter().zip(&commits).map(|(end, start)| *end - *start);
            let times = self.report.record_times(subject, "latency", times.collect());
            self.report.pass(self.step, subject, format!("from commit to confirmation: {times}"));
        }
        Ok(())
    }

    /// Measures the throughput: appends a backlog while no relay runs, and then starts a new relay,
    /// which resumes at the checkpoints.
    async fn measure_rate(&mut self, writer: &Writer) -> StepResult {
        self.begin("rate")?;
        self.stop_relay().await?;
        let first = self.next;
        let count = self.plan.args.events;
        for key in 0..count.div_ceil(BATCH) {
            self.append(writer, key, BATCH.min(first + count - self.next)).await?;
        }
        let mut repeated = 0;
        for tally in &self.tallies {
            let mut tally = tally.lock();
            tally.first_call = None;
            repeated += tally.repeated;
        }
        self.start_relay().await?;
        self.await_confirmations().await?;
        for (Target { subject, .. }, tally) in self.plan.sinks.iter().zip(&self.tallies) {
            let last = Self::list_confirmations(tally, first..self.next).into_iter().max();
            let took = last.zip(tally.lock().first_call).map(|(last, first)| last - first);
            let rate = count as f64 / took.unwrap_or_default().as_secs_f64().max(1e-6);
            self.report.record_figure(subject, "eventsPerSecond", rate);
            let text = format!("a backlog of {count} events: {rate:.0} events a second");
            self.report.pass(self.step, subject, text);
        }

        self.begin("restart")?;
        let repeated = self.tallies.iter().map(|one| one.lock().repeated).sum::<u64>() - repeated;
        let text = format!(
            "a new relay resumed at the checkpoints, and repeated {}",
            pluralise(repeated, "event")
        );
        // Duplicates are allowed, and a slow drain causes some, so they do not disprove that a
        // relay resumes at its checkpoints.
        if repeated == 0 {
            self.report.observe(SOURCE, "resume", AsAssumed(text.clone()));
        }
        self.report.pass(self.step, SOURCE, text);
        Ok(())
    }

    async fn reconnect(&mut self, inherited: &InheritedSockets) -> StepResult {
        self.begin("reconnect")?;
        let cut = inherited.close_others();
        let Ok(count @ 1..) = cut else {
            let reason = match cut {
                Ok(_) => "the probe found no TCP connection to cut".to_owned(),
                Err(error) => {
                    format!("this system does not let the probe cut connections: {error}")
                }
            };
            self.report.add(self.step, "probe", Verdict::NotRun, reason);
            return Ok(());
        };
        let began = Instant::now();
        let writer = self.open_writer().await?;
        self.deliver_to_every_key(&writer).await?;
        let took = began.elapsed();
        self.report.record_figure("probe", "reconnectMs", took.as_secs_f64() * 1000.0);
        let text = format!(
            "{count} connections were cut; new events arrived within {}",
            format_duration(took)
        );
        for subject in self.plan.sinks.iter().map(|target| &*target.subject).chain([SOURCE]) {
            self.report.observe(subject, "reconnect", AsAssumed(text.clone()));
        }
        self.report.pass(self.step, "probe", text);
        Ok(())
    }

    fn verify(&mut self) -> StepResult {
        for (Target { subject, .. }, tally) in self.plan.sinks.iter().zip(self.tallies.clone()) {
            let tally = tally.lock();
            if tally.confirmed.contains_key(&ROLLED_BACK) {
                let text = "an event arrived although its transaction failed".to_owned();
                return Err(self.contradict(subject, "rollback", text));
            }
            if tally.overtaken > 0 {
                let text =
                    format!("{} arrived out of key order", pluralise(tally.overtaken, "event"));
                return Err(self.contradict(subject, "order", text));
            }
        }
        let count = self.next - 1;
        let text = format!("all {count} events arrived in order, and the rolled-back one did not");
        for fact in ["complete", "order", "rollback"] {
            self.report.observe(SOURCE, fact, AsAssumed(text.clone()));
        }
        self.report.pass(self.step, "probe", text);
        Ok(())
    }
}
