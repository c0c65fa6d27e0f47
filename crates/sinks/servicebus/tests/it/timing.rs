//! Tests the scheduled enqueue time and the time to live. The tests move the emulator's clock
//! instead of waiting.

use std::time::Duration;

use postrider_core::{Clock, ErrorKind, Headers, NewEvent, Outcome, Record};
use postrider_encoding::format_rfc3339;
use postrider_servicebus_emulator::{MessageState, PropertyValue};
use postrider_sink_servicebus::ServiceBus;

use crate::{Bus, RealClock, confirm, ids, publish, record, sink};

const HOUR: Duration = Duration::from_secs(3_600);

fn build_sink(bus: &Bus) -> ServiceBus {
    sink(&bus.config().scheduled_time_header("deliver-at").time_to_live_header("ttl"))
}

fn with_header(mut record: Record, name: &str, value: &str) -> Record {
    let mut headers = Headers::new();
    headers.insert(name, value).expect("valid");
    let old = &record.event;
    let event = NewEvent::builder(old.key().clone(), old.topic().clone(), old.event_type().clone());
    record.event = event.headers(headers).build().expect("valid").identified(|| old.id());
    record
}

#[tokio::test]
async fn a_scheduled_event_waits_at_the_entity_and_later_events_of_its_key_overtake_it() {
    let bus = Bus::start().await;
    let at = RealClock.now().plus(HOUR);
    let scheduled = with_header(record(1, "k", b""), "Deliver-At", &format_rfc3339(at));
    confirm(&build_sink(&bus), &[scheduled, record(2, "k", b"")]).await;
    let list_states = || bus.stored().iter().map(|message| message.state).collect::<Vec<_>>();
    assert_eq!(list_states(), [MessageState::Scheduled, MessageState::Active]);
    let expected = PropertyValue::Timestamp(at.as_millis().try_into().expect("this century"));
    assert_eq!(bus.stored()[0].annotations["x-opt-scheduled-enqueue-time"], expected);
    bus.emulator.advance(HOUR);
    assert_eq!(list_states(), [MessageState::Active; 2]);
}

#[tokio::test]
async fn a_message_expires_by_the_time_to_live_in_its_header() {
    let bus = Bus::start().await;
    let lasting = [record(2, "other", b"")];
    let brief = with_header(record(1, "k", b""), "ttl", "1h");
    confirm(&build_sink(&bus), &[brief]).await;
    confirm(&build_sink(&bus), &lasting).await;
    let times: Vec<_> = bus.stored().iter().map(|message| message.time_to_live).collect();
    assert_eq!(times, [Some(HOUR), None]);
    bus.emulator.advance(HOUR);
    assert_eq!((bus.session_ids("k"), bus.session_ids("other")), (Vec::new(), ids(&lasting)));
}

#[tokio::test]
async fn a_bad_value_refuses_its_event_and_holds_back_its_key() {
    let bus = Bus::start().await;
    let sink = build_sink(&bus);
    for (name, value) in [
        ("deliver-at", "tomorrow"),
        ("deliver-at", "2030-01-02T15:04:05"),
        ("deliver-at", "1969-12-31T23:59:59Z"),
        ("ttl", "90"),
        ("ttl", "0s"),
        ("ttl", "49d1ms"),
    ] {
        let bad = with_header(record(2, "k", b""), name, value);
        let outcomes = publish(&sink, &[record(1, "k", b""), bad, record(3, "k", b"")]).await;
        let [Outcome::Confirmed, Outcome::Failed(error), Outcome::HeldBack] = &outcomes[..] else {
            panic!("{value}: {outcomes:?}");
        };
        assert_eq!(error.kind(), ErrorKind::Permanent);
        assert!(error.to_string().contains(&format!("the header {name} is not a time")), "{error}");
    }
}

#[tokio::test]
async fn a_header_that_the_settings_do_not_name_has_no_effect() {
    let bus = Bus::start().await;
    let later = with_header(record(1, "k", b""), "deliver-at", "2999-01-02T15:04:05Z");
    confirm(&bus.sink(), &[later, with_header(record(2, "k", b""), "ttl", "1h")]).await;
    let stored = bus.stored();
    let timing: Vec<_> = stored.iter().map(|one| (one.state, one.time_to_live)).collect();
    assert_eq!(timing, [(MessageState::Active, None); 2]);
}
