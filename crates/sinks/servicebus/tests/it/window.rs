//! Tests the warnings about unconfirmed events and the duplicate detection window. The tests move
//! the emulator's clock and the sink's clock together.

use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use postrider_core::{Outcome, Record};
use postrider_servicebus_emulator::{Entity, Status};
use postrider_sink_servicebus::ServiceBus;
use tracing::subscriber::DefaultGuard;

use crate::{Bus, ManualClock, QUEUE, confirm, ids, publish, record};

const WINDOW: Duration = Duration::from_secs(600);
/// What the lines say.
const BEFORE: &str = "events were sent but not confirmed; receivers may get them twice";
const AFTER: &str = "events were sent again after the duplicate detection window";

#[derive(Clone, Default)]
struct LogBuffer(Arc<Mutex<Vec<u8>>>);

impl Write for LogBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().expect("not poisoned").write(bytes)
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A queue that detects duplicates, a sink, and the logs and metrics of this test's thread.
struct Fixture {
    bus: Bus,
    clock: Arc<ManualClock>,
    sink: ServiceBus,
    log: LogBuffer,
    _subscriber: DefaultGuard,
    metrics: PrometheusHandle,
}

impl Fixture {
    async fn start(recorder: &PrometheusRecorder, dedup_window: Option<Duration>) -> Self {
        let log = LogBuffer::default();
        let writer = log.clone();
        let subscriber =
            tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone());
        let telling = tracing::subscriber::set_default(subscriber.finish());
        let entity = Entity {
            requires_session: true,
            duplicate_detection_window: Some(WINDOW),
            ..Entity::default()
        };
        let bus = Bus::with(entity).await;
        let mut config = bus.config().timeout(Duration::from_millis(500));
        config.dedup_window = dedup_window;
        let clock = Arc::new(ManualClock::default());
        let sink = ServiceBus::new(&config, clock.clone()).expect("valid");
        Self { bus, clock, sink, log, _subscriber: telling, metrics: recorder.handle() }
    }

    /// Lets time pass, for the sink and for the service.
    fn advance(&self, time: Duration) {
        self.clock.advance(time);
        self.bus.emulator.advance(time);
    }

    /// Sends, and hears of nothing.
    async fn lose_confirmations(&self, records: &[Record]) {
        publish(&self.sink, &[record(900, "connects", b"{}")]).await;
        self.bus.emulator.faults().lose_confirmations(QUEUE, records.len() as u64);
        let outcomes = publish(&self.sink, records).await;
        assert!(outcomes.iter().all(|one| matches!(one, Outcome::Failed(_))), "{outcomes:?}");
        self.bus.emulator.faults().lose_confirmations(QUEUE, 0);
    }

    /// The lines with this text in them.
    fn find_log_lines(&self, text: &str) -> Vec<String> {
        let log = String::from_utf8(self.log.0.lock().expect("not poisoned").clone());
        let log = log.expect("text");
        log.lines().filter(|line| line.contains(text)).map(str::to_owned).collect()
    }

    fn metric(&self, name: &str) -> Option<String> {
        let name = format!("postrider_servicebus_{name}{{entity=\"orders\"}} ");
        let text = self.metrics.render();
        text.lines().find_map(|line| line.strip_prefix(&name)).map(str::to_owned)
    }
}

fn five_key_records(from: u128) -> Vec<Record> {
    (from..from + 5).map(|n| record(n, &format!("k{n}"), b"{}")).collect()
}

#[tokio::test]
async fn an_outage_beyond_the_window_is_reported_before_and_after_with_the_ids() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let fixture = Fixture::start(&recorder, Some(WINDOW)).await;
    let lost = five_key_records(1);
    fixture.lose_confirmations(&lost).await;
    assert_eq!(fixture.metric("unknown_events").as_deref(), Some("5"));
    fixture.bus.emulator.faults().set_status(QUEUE, Status::Disabled);
    // The outcome of an event that is refused meanwhile is known.
    let refused = five_key_records(11);
    publish(&fixture.sink, &refused).await;
    fixture.advance(WINDOW / 5 * 4 - Duration::from_secs(1));
    publish(&fixture.sink, &refused).await;
    assert_eq!(fixture.find_log_lines(BEFORE), [""; 0], "there is time enough");
    fixture.advance(Duration::from_secs(1));
    for _ in 0..2 {
        publish(&fixture.sink, &refused).await;
    }
    let lines = fixture.find_log_lines(BEFORE);
    let [line] = &lines[..] else { panic!("once: {lines:?}") };
    assert!(ids(&lost).iter().all(|id| line.contains(id)), "{line}");
    assert!(!ids(&refused).iter().any(|id| line.contains(id)), "{line}");
    fixture.advance(WINDOW);
    fixture.bus.emulator.faults().set_status(QUEUE, Status::Active);
    crate::confirm_in_the_end(&fixture.sink, record(900, "connects", b"{}")).await;
    let everything = [lost.clone(), refused.clone()].concat();
    confirm(&fixture.sink, &everything).await;
    let lines = fixture.find_log_lines(AFTER);
    let [line] = &lines[..] else { panic!("once: {lines:?}") };
    assert!(line.contains("events=5") && line.contains("more=0"), "{line}");
    assert!(ids(&lost).iter().all(|id| line.contains(id)), "{line}");
    assert!(!ids(&refused).iter().any(|id| line.contains(id)), "{line}");
    assert_eq!(fixture.metric("beyond_window_total").as_deref(), Some("5"));
    assert_eq!(fixture.metric("unknown_events").as_deref(), Some("0"));
    // None is missing, and the reported ones are indeed there twice.
    for (records, times) in [(&lost, 2), (&refused, 1)] {
        for one in records {
            let session = fixture.bus.session_ids(one.event.key().as_str());
            assert_eq!(session, vec![one.event.id().to_string(); times]);
        }
    }
}

#[tokio::test]
async fn an_outage_within_the_window_doubles_nothing_and_says_nothing() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let fixture = Fixture::start(&recorder, None).await;
    let lost = five_key_records(1);
    fixture.lose_confirmations(&lost).await;
    fixture.advance(WINDOW - Duration::from_secs(90));
    crate::confirm_in_the_end(&fixture.sink, record(900, "connects", b"{}")).await;
    confirm(&fixture.sink, &lost).await;
    assert_eq!(fixture.find_log_lines(AFTER), [""; 0]);
    assert_eq!(fixture.metric("beyond_window_total"), None);
    assert!(lost.iter().all(|one| fixture.bus.session_ids(one.event.key().as_str()).len() == 1));
}
