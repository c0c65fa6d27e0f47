//! `kind = "kafka"`: the binary against Apache Kafka.

#[cfg(all(feature = "aws", feature = "entra"))]
mod tokens;

use postrider_core::NewEvent;
use postrider_servers::fixtures::kafka::{Isolation, Reader, Record};
use postrider_servers::kafka::{KafkaProxy, Tenant};
use postrider_servers::wait::DEADLINE;
use rustix::process::Signal;

use crate::harness::{Home, build_event, eventually, save};

const TOPIC: &str = "orders";
const PARTITIONS: i32 = 3;
const LIMIT: &str = "max.message.bytes";
/// As brokers have it from the start.
const USUAL_LIMIT: &str = "1048588";

/// Makes the topic with this limit of its records' bytes.
fn make_topic(broker: &Tenant, limit: &str) {
    broker
        .admin()
        .create_topic(&broker.name(TOPIC), PARTITIONS, &[(LIMIT, limit)])
        .expect("created");
}

fn read_payloads(broker: &Tenant, isolation: Isolation) -> Vec<Vec<u8>> {
    let reader = Reader::new(&broker.address.to_string(), isolation, DEADLINE).expect("a reader");
    let records = reader.read_topic(&broker.name(TOPIC)).expect("the topic");
    records.iter().map(|record| record.payload().unwrap_or_default().to_vec()).collect()
}

fn count(broker: &Tenant) -> usize {
    read_payloads(broker, Isolation::Committed).len()
}

fn event(key: &str, payload: String) -> NewEvent {
    build_event(key, TOPIC, ("application/json", payload))
}

fn append(home: &Home, events: &[NewEvent]) {
    save(&home.path("app.db"), events);
}

/// Two sinks into the broker, with a line of settings each.
fn format_two_sinks(broker: &Tenant, settings: [(&str, &str); 2]) -> String {
    let brokers = broker.address;
    let topic = broker.name("{topic}");
    let sink = |(name, more): (&str, &str)| {
        format!(
            "[[sink]]\nkind = \"kafka\"\nname = \"{name}\"\nbrokers = \"{brokers}\"\n\
             topic = \"{topic}\"\nmax_delay = \"500ms\"\n{more}\n\n"
        )
    };
    let source = "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n";
    let admin = "[admin]\nlisten = \"off\"\n";
    format!("{source}{}{admin}", settings.map(sink).concat())
}

/// Sink, state and reason of each dead letter.
fn list_dead_letters(home: &Home) -> Vec<(String, String, String)> {
    let list = home.postrider(&["dead-letters", "list", "--json"]).expect(0).json_lines();
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let letter =
        |one: &serde_json::Value| (text(&one["sink"]), text(&one["state"]), text(&one["reason"]));
    list.iter().map(letter).collect()
}

/// Nothing counts as sent while the topic is missing; what waits flows once it is made, and what
/// was parked when it is requeued, both without a restart.
#[test]
#[ignore = "needs: kafka"]
fn a_missing_topic_is_waited_for_or_parks_and_flows_once_it_is_made() {
    let broker = Tenant::join_shared().expect("a broker");
    let home = Home::with_outbox();
    let compressed = "librdkafka = { \"compression.type\" = \"zstd\" }";
    let settings = [("waits", compressed), ("parks", "unroutable = \"park\"")];
    home.write("postrider.toml", format_two_sinks(&broker, settings));
    let relay = home.start(&["run"]);
    append(&home, &[event("a", "1".into()), event("b", "2".into())]);
    let found = eventually("two are parked", || {
        let found = list_dead_letters(&home);
        (found.len() == 2).then_some(found)
    });
    for (sink, state, why) in &found {
        assert_eq!((sink.as_str(), state.as_str()), ("parks", "parked"));
        assert!(why.contains(&format!("the topic {} does not exist", broker.name(TOPIC))), "{why}");
    }
    make_topic(&broker, USUAL_LIMIT);
    eventually("what waited flows", || (count(&broker) == 2).then_some(()));
    home.postrider(&["dead-letters", "requeue", "--sink", "parks"]).expect(0);
    eventually("what was parked flows", || (count(&broker) == 4).then_some(()));
    let none_of_waits = list_dead_letters(&home).iter().all(|(sink, ..)| sink != "waits");
    assert!(none_of_waits, "nothing of the one that waits was parked");
    // A letter is resolved after its event is in the topic.
    eventually("no letter is left", || list_dead_letters(&home).is_empty().then_some(()));
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

/// What is larger than the topic takes is parked with its limit; its key waits or goes on as it is
/// set, other keys flow; and it goes, when it is asked for, once the limit was raised.
#[test]
#[ignore = "needs: kafka"]
fn an_oversize_event_parks_with_the_topics_limit_and_only_its_key_waits() {
    let broker = Tenant::join_shared().expect("a broker");
    make_topic(&broker, "50000");
    let home = Home::with_outbox();
    let settings = [("parks", ""), ("skips", "on_failure = \"skip\"")];
    home.write("postrider.toml", format_two_sinks(&broker, settings));
    let relay = home.start(&["run"]);
    let sized = |key: &str, bytes: usize| event(key, format!("\"{}\"", "x".repeat(bytes)));
    append(&home, &[sized("a", 1), sized("a", 60_000), sized("a", 2), sized("b", 3)]);
    // The first of a and the one of b; where it is skipped, the last of a, too.
    eventually("the rest flows", || (count(&broker) == 2 + 3).then_some(()));
    let mut found = eventually("it is parked", || {
        let found = list_dead_letters(&home);
        (found.len() == 3).then_some(found)
    });
    found.sort();
    let states: Vec<(&str, &str)> =
        found.iter().map(|(sink, state, _)| (sink.as_str(), state.as_str())).collect();
    assert_eq!(states, [("parks", "parked"), ("parks", "waiting"), ("skips", "skipped")]);
    for (sink, state, reason) in found.iter().filter(|(_, state, _)| state != "waiting") {
        assert!(reason.contains("allows 50000"), "{sink}, {state}: {reason}");
    }
    broker.admin().configure_topic(&broker.name(TOPIC), LIMIT, USUAL_LIMIT).expect("raised");
    home.postrider(&["dead-letters", "requeue", "--sink", "parks"]).expect(0);
    eventually("the key flows again", || (count(&broker) == 4 + 3).then_some(()));
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
#[ignore = "needs: kafka"]
fn a_request_that_is_delayed_across_a_restart_does_not_become_the_keys_last_record() {
    let broker = Tenant::join_shared().expect("a broker");
    make_topic(&broker, USUAL_LIMIT);
    let proxy = KafkaProxy::start(&[broker.address]).expect("a proxy");
    let home = Home::with_outbox();
    let (brokers, topic) = (proxy.address(), broker.name(TOPIC));
    let config = format!(
        "source = {{ kind = 'sqlite', url = 'app.db' }}\nadmin.listen = 'off'\n\
         sink = [{{ kind = 'kafka', brokers = '{brokers}', topic = '{topic}' }}]"
    );
    home.write("postrider.toml", config);
    let relay = home.start(&["run"]);
    proxy.delay_next();
    append(&home, &[event("a", "1".into())]);
    eventually("the request is delayed", || proxy.is_delaying().then_some(()));
    relay.send_signal(Signal::KILL);
    relay.wait_for_exit();
    append(&home, &[event("a", "2".into())]);
    home.postrider(&["run", "--once"]).expect(0);
    proxy.release();
    std::thread::sleep(std::time::Duration::from_secs(1));
    for isolation in [Isolation::Committed, Isolation::Uncommitted] {
        assert_eq!(read_payloads(&broker, isolation), [b"1", b"2"], "{isolation:?}");
    }
}

#[test]
fn settings_are_reported_at_the_key_that_they_name() {
    let home = Home::new();
    let refused = |more: &str, part: &str| {
        home.write(
            "postrider.toml",
            format!(
                "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\n\
                 kind = \"kafka\"\n{more}\n"
            ),
        );
        home.postrider(&["config", "check"]).expect(2).expect_stderr(&[part]);
    };
    refused("topic = \"a\"", "sink[0].brokers: is missing");
    refused("brokers = \"a\"", "sink[0].brokers: entry 1");
    refused("brokers = \"a:1\"\ntopic = \"{nope}\"", "sink[0].topic: ");
    refused("brokers = \"a:1\"\ntopic = \"a b\"", "sink[0].topic: contains ' '");
    refused("brokers = \"a:1\"\nsasl = \"gssapi\"", "sink[0].sasl: ");
    refused("brokers = \"a:1\"\nuser = \"a\"", "sink[0].sasl");
    refused("brokers = \"a:1\"\nunroutable = \"drop\"", "sink[0].unroutable");
    for (setting, part) in [
        ("\"acks\" = \"1\"", "acks has an unsafe value: an event counts as confirmed only"),
        ("\"enable.idempotence\" = \"false\"", "enable.idempotence has an unsafe value"),
        ("\"retries\" = \"0\"", "retries has an unsafe value"),
        ("\"max.in.flight\" = \"6\"", "max.in.flight has an unsafe value"),
        ("\"compresion.type\" = \"zstd\"", "compresion.type is not a librdkafka setting"),
    ] {
        let more = format!("brokers = \"a:1\"\nlibrdkafka = {{ {setting} }}");
        refused(&more, &format!("sink[0].librdkafka: {part}"));
    }
}
