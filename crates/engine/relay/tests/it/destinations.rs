//! One destination of a sink fails while others work: which events wait, and what is logged.
//!
//! Invariant: times are those of a virtual clock, so that they are exact.

use std::io::Write;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use postrider_conformance::samples::{event, key, number};
use postrider_core::{Capabilities, Chain, ErrorKind, Outcome, Publish, Sink};
use postrider_relay::{Relay, SinkState};
use postrider_sink_memory::{Delivery, Fault, MemorySink};
use tracing::Dispatch;
use tracing::subscriber::NoSubscriber;

use crate::fixture::{Fixture, RunningRelay, start};

const MISSING: Fault = Fault::Refuse(ErrorKind::Throttled { retry_after: None });
const TROUBLE: Fault = Fault::Refuse(ErrorKind::Transient);
/// Between two events that nothing is wrong with.
const BEAT: Duration = Duration::from_millis(25);

/// What the relay logs while this lives.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    pub(crate) fn capture(&self) -> tracing::subscriber::DefaultGuard {
        // With only one subscriber, `tracing` lets a thread that has none switch a log line off.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(NoSubscriber::new()));
        let log = self.clone();
        let writer = move || log.clone();
        tracing::subscriber::set_default(
            tracing_subscriber::fmt().with_ansi(false).with_writer(writer).finish(),
        )
    }

    fn lines(&self) -> Vec<String> {
        let text = self.0.lock().expect("not poisoned").clone();
        String::from_utf8(text).expect("UTF-8").lines().map(str::to_owned).collect()
    }

    pub(crate) fn count(&self, part: &str) -> usize {
        self.lines().iter().filter(|line| line.contains(part)).count()
    }
}

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().expect("not poisoned").write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A partition of a broker that answers in 10 ms, and what flows through it.
struct Flow {
    fixture: Fixture,
    relay: RunningRelay,
    next: u64,
    /// When each good event was appended.
    appended: Vec<Duration>,
}

impl Flow {
    fn new() -> Self {
        Self::with_budget(Fixture::sink_options().budget_bytes)
    }

    fn with_budget(budget_bytes: usize) -> Self {
        let fixture = Fixture::new(1);
        fixture.sink.set_latency(Duration::from_millis(10));
        let mut options = Fixture::sink_options();
        options.budget_bytes = budget_bytes;
        let relay = fixture.start_with(Fixture::options("a"), options);
        Self { fixture, relay, next: 0, appended: Vec::new() }
    }

    /// Appends a good event with a new key at each beat, and calls `each`.
    async fn run(&mut self, beats: u32, beat: Duration, mut each: impl FnMut(&Fixture, u32)) {
        for at in 0..beats {
            each(&self.fixture, at);
            self.fixture.append(&[event(&format!("good{}", self.next), self.next)]);
            self.next += 1;
            self.appended.push(self.fixture.clock.elapsed());
            assert_eq!(self.relay.status.snapshot().sinks[0].state, SinkState::Flowing);
            tokio::time::sleep(beat).await;
        }
    }

    /// How long each good event took, the longest last.
    async fn latencies(&self) -> Vec<Duration> {
        self.latencies_from(0).await
    }

    /// The same without the first ones.
    async fn latencies_from(&self, first: usize) -> Vec<Duration> {
        self.wait_for_good_events().await;
        let clock = &self.fixture.clock;
        let began = clock.now().as_millis() - clock.elapsed().as_millis() as u64;
        let mut took: Vec<Duration> = Vec::new();
        for one in self.good_deliveries() {
            let index = usize::try_from(number(&one.event)).expect("few");
            if index >= first {
                let at = Duration::from_millis(one.at.as_millis() - began);
                took.push(at.saturating_sub(self.appended[index]));
            }
        }
        took.sort_unstable();
        took
    }

    fn good_deliveries(&self) -> Vec<Delivery> {
        let mut all = self.fixture.sink.deliveries();
        all.retain(|one| one.event.key().as_str().starts_with("good"));
        all
    }

    async fn wait_for_good_events(&self) {
        let all = usize::try_from(self.next).expect("few");
        self.fixture
            .wait_until("all good events arrive", |_| self.good_deliveries().len() >= all)
            .await;
    }

    fn calls(&self) -> u64 {
        self.relay.status.snapshot().sinks[0].calls
    }
}

/// Returns the latency that `percent` of the events do not exceed.
fn percentile(took: &[Duration], percent: usize) -> Duration {
    took[(took.len() * percent / 100).min(took.len() - 1)]
}

fn fail(fixture: &Fixture, keys: u64, fault: Fault) {
    for n in 0..keys {
        fixture.sink.fail_key(key(&format!("bad{n}")), fault);
        fixture.append(&[event(&format!("bad{n}"), n)]);
    }
}

/// A stream that is missing with hundreds of keys: others are as fast as without it, nothing says
/// that the sink is away, and the keys arrive once it is there.
#[tokio::test(start_paused = true)]
async fn a_missing_destination_with_many_keys_holds_up_nobody_else_and_is_no_outage() {
    let log = Log::default();
    let _taken = log.capture();
    let mut flow = Flow::new();
    flow.run(400, BEAT, |_, _| {}).await;
    let calm = flow.latencies().await;
    let before = flow.calls();
    let lines = log.lines().len();
    flow.run(4_800, BEAT, |fixture, at| {
        if at == 0 {
            fail(fixture, 500, MISSING);
        }
    })
    .await;
    let took = flow.latencies().await;
    for percent in [50, 90, 99] {
        let was = percentile(&calm, percent);
        let is = percentile(&took, percent);
        assert!(is <= was.mul_f64(1.1), "{percent} %: {was:?} before, {is:?} with it");
    }
    assert!(*took.last().expect("some") <= Duration::from_millis(250), "{:?}", took.last());
    // One call for each good event, and twenty a second for the others.
    let calls = flow.calls() - before;
    assert!(calls < 4_800 + 20 * 120 + 100, "{calls} calls in two minutes");
    assert_eq!(log.count("outage") + log.count("takes events again"), 0, "{:#?}", log.lines());
    // One line for each step of the back-off: 1, 2, 4, … 30 s.
    let lines = log.lines().len() - lines;
    assert!((1..=9).contains(&lines), "{lines} lines: {:#?}", log.lines());
    assert!(log.count("keys_waiting=500") > 0, "{:#?}", log.lines());

    assert!(flow.fixture.dead_letters().await.is_empty(), "they wait");
    for n in 0..500 {
        flow.fixture.sink.heal_key(&key(&format!("bad{n}")));
    }
    flow.fixture.wait_for_delivered(500 + flow.next).await;
    flow.relay.stop().await;
    assert_eq!(flow.fixture.count_duplicates(), 0);
}

/// More failing events than fit in memory arrive among others. They are set aside as dead letters,
/// so that reading continues.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_missing_destination_never_fills_the_memory_of_the_others() {
    const BAD: u32 = 3_000;
    let mut flow = Flow::with_budget(1 << 20);
    flow.run(40, BEAT, |_, _| {}).await;
    flow.run(BAD, BEAT, |fixture, at| {
        fixture.sink.fail_key(key(&format!("bad{at}")), MISSING);
        fixture.append(&[event(&format!("bad{at}"), at.into())]);
    })
    .await;
    flow.run(400, BEAT, |_, _| {}).await;
    let took = flow.latencies().await;
    assert!(percentile(&took, 99) <= Duration::from_millis(250), "{:?}", took.last());
    for n in 0..BAD {
        flow.fixture.sink.heal_key(&key(&format!("bad{n}")));
    }
    flow.fixture.wait_for_delivered(u64::from(BAD) + flow.next).await;
    flow.relay.stop().await;
    assert_eq!(flow.fixture.count_duplicates(), 0);
}

/// Keys that were in calls of which others got through fail for no reason of their own: it may be
/// an outage that began in the middle of them.
#[tokio::test(start_paused = true)]
async fn an_outage_is_seen_by_the_same_few_keys_too() {
    let flow = Flow::new();
    let fixture = &flow.fixture;
    for n in 0..40 {
        fixture.append(&[event(&format!("k{}", n % 20), n)]);
    }
    fixture.wait_for_delivered(40).await;
    // Half of each call fails first, then all of it.
    for n in 0..10 {
        fixture.sink.fail_key(key(&format!("k{n}")), TROUBLE);
    }
    for n in 40..60 {
        fixture.append(&[event(&format!("k{}", n % 20), n)]);
    }
    fixture.wait_for_delivered(50).await;
    for n in 0..20 {
        fixture.sink.fail_key(key(&format!("k{n}")), TROUBLE);
    }
    tokio::time::sleep(Duration::from_secs(120)).await;
    let state = flow.relay.status.snapshot().sinks[0].state.clone();
    assert!(matches!(state, SinkState::Outage { .. }), "{state:?}");
    // Back-offs have grown to half a minute; its end is heard of sooner.
    for n in 0..20 {
        fixture.sink.heal_key(&key(&format!("k{n}")));
    }
    let back = fixture.clock.elapsed();
    fixture.wait_for_delivered(60).await;
    let took = fixture.clock.elapsed().saturating_sub(back);
    assert!(took <= Duration::from_secs(5), "{took:?}");
    flow.relay.stop().await;
}

/// The same where little else flows: a good event every three seconds goes at once.
#[tokio::test(start_paused = true)]
async fn a_missing_destination_holds_up_nobody_else_where_little_else_flows() {
    let log = Log::default();
    let _taken = log.capture();
    let mut flow = Flow::new();
    let beat = Duration::from_secs(3);
    flow.run(20, beat, |_, _| {}).await;
    let calm = flow.latencies().await;
    flow.run(1, beat, |fixture, _| fail(fixture, 300, MISSING)).await;
    let lines = log.lines().len();
    // The first good event after them shows that the sink is not the cause.
    let from = flow.appended.len() + 1;
    flow.run(200, beat, |_, _| {}).await;
    let took = flow.latencies_from(from).await;
    assert!(took.last() <= calm.last(), "{:?} before, {:?} with it", calm.last(), took.last());
    assert_eq!(log.lines()[lines..].iter().filter(|line| line.contains("outage")).count(), 0);
    flow.relay.stop().await;
}

/// Ever new keys of a missing stream, three in a beat: none of them was tried before, so each
/// might be the first sign of an outage.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn ever_new_keys_of_a_missing_destination_hold_up_nobody_else() {
    let log = Log::default();
    let _taken = log.capture();
    let mut flow = Flow::new();
    flow.run(400, BEAT, |_, _| {}).await;
    let calm = flow.latencies().await;
    flow.run(2_400, BEAT, |fixture, at| {
        for n in 0..3 {
            let name = format!("bad{at}-{n}");
            fixture.sink.fail_key(key(&name), MISSING);
            fixture.append(&[event(&name, u64::from(at))]);
        }
    })
    .await;
    let took = flow.latencies().await;
    let was = percentile(&calm, 99);
    let is = percentile(&took, 99);
    assert!(is <= was.mul_f64(1.1), "{was:?} before, {is:?} with it");
    assert_eq!(log.count("outage") + log.count("takes events again"), 0, "{:#?}", log.lines());
    flow.relay.stop().await;
}

/// A real outage is reported for as long as it lasts, even beside a missing stream.
#[tokio::test(start_paused = true)]
async fn an_outage_beside_a_missing_destination_is_logged_once_and_calls_seldom() {
    let log = Log::default();
    let _taken = log.capture();
    let mut flow = Flow::new();
    flow.run(800, BEAT, |fixture, at| {
        if at == 0 {
            fail(fixture, 500, MISSING);
        }
    })
    .await;
    flow.latencies().await;
    let lines = log.lines().len();
    for _ in 0..3 {
        flow.fixture.sink.set_outage(Some(TROUBLE));
        let before = flow.calls();
        for _ in 0..400 {
            flow.fixture.append(&[event(&format!("good{}", flow.next), flow.next)]);
            flow.next += 1;
            flow.appended.push(flow.fixture.clock.elapsed());
            tokio::time::sleep(BEAT).await;
        }
        let state = flow.relay.status.snapshot().sinks[0].state.clone();
        assert!(matches!(state, SinkState::Outage { .. }), "{state:?}");
        let calls = flow.calls() - before;
        assert!(calls < 60, "{calls} calls in ten seconds of an outage");
        flow.fixture.sink.set_outage(None);
        flow.wait_for_good_events().await;
    }
    let logged = log.lines().split_off(lines);
    let count = |part: &str| logged.iter().filter(|line| line.contains(part)).count();
    assert_eq!((count("an outage"), count("takes events again")), (3, 3), "{logged:#?}");
    assert!(flow.fixture.dead_letters().await.is_empty(), "no attempt was used up");
    flow.relay.stop().await;
}

/// A sink with one destination that never answers. Its events fail after five seconds, which delays
/// their whole call.
struct SilentSink(MemorySink);

#[async_trait::async_trait]
impl Sink for SilentSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities { chain: Chain::Many, max_in_flight: 4, ..self.0.capabilities() }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let silent = batch.records().iter().any(|one| one.event.key().as_str().starts_with("bad"));
        if silent {
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
        self.0.publish(batch).await
    }

    async fn check(&self) -> postrider_core::Result<()> {
        self.0.check().await
    }

    async fn close(&self) -> postrider_core::Result<()> {
        Ok(())
    }
}

/// Retries are sent separately, so a destination that does not answer delays other events at most
/// once.
#[tokio::test(start_paused = true)]
async fn a_destination_that_does_not_answer_holds_up_nobody_else_once_it_is_known() {
    let fixture = Fixture::new(1);
    fixture.sink.set_latency(Duration::from_millis(10));
    let relay =
        Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(Fixture::sink_options(), Arc::new(SilentSink(fixture.sink.clone())))
            .build()
            .expect("valid options");
    let relay = start(relay);
    let log = Log::default();
    let _taken = log.capture();
    let mut flow = Flow { fixture, relay, next: 0, appended: Vec::new() };
    flow.run(40, BEAT, |_, _| {}).await;
    // Tried for the first time they may keep all calls busy.
    flow.run(1_200, BEAT, |fixture, at| {
        if at == 0 {
            fail(fixture, 50, MISSING);
        }
    })
    .await;
    let known_from = flow.appended.len();
    flow.run(2_400, BEAT, |_, _| {}).await;
    let took = flow.latencies_from(known_from).await;
    assert!(*took.last().expect("some") <= Duration::from_millis(250), "{:?}", took.last());
    assert_eq!(log.count("outage"), 0, "{:#?}", log.lines());
    flow.relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_long_retry_after_is_limited_logged_and_shown_with_its_end() {
    const PAUSE: &str = "paused for 1h 0m, until ";
    let log = Log::default();
    let _taken = log.capture();
    let flow = Flow::new();
    let sink = &flow.fixture.sink;
    // The answer comes to a probe, and must stop the probes.
    sink.set_outage(Some(TROUBLE));
    flow.fixture.append_dealt(6, 6);
    tokio::time::sleep(Duration::from_secs(10)).await;
    let retry_after = Some(Duration::from_secs(86_400));
    sink.set_outage(Some(Fault::Refuse(ErrorKind::Throttled { retry_after })));
    tokio::time::sleep(Duration::from_secs(40)).await;
    assert_eq!(log.count(PAUSE), 1, "{:#?}", log.lines());
    let reasons = flow.relay.status.snapshot().reasons;
    assert!(reasons.iter().any(|reason| reason.contains(PAUSE)), "{reasons:?}");
    sink.set_outage(None);
    tokio::time::sleep(Duration::from_secs(3_550)).await;
    assert_eq!(sink.delivered(), 0);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(sink.delivered(), 6);
    flow.relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn parking_over_one_percent_of_a_minutes_events_raises_an_alarm() {
    let log = Log::default();
    let _taken = log.capture();
    let flow = Flow::new();
    for (good, bad, alarms) in [(990, 0, 0), (99, 1, 0), (98, 2, 1), (100, 0, 1)] {
        flow.fixture.append_dealt(good, 10);
        fail(&flow.fixture, bad, Fault::Refuse(ErrorKind::Permanent));
        tokio::time::sleep(Duration::from_secs(130)).await;
        assert_eq!(log.count("events were parked"), alarms, "{:#?}", log.lines());
    }
    flow.relay.stop().await;
}
