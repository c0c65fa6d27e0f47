//! Three brokers as the sinks of one relay: what is wrong with one is nobody else's.

use async_nats::ConnectOptions;
use postrider_servers::fixtures::rabbitmq::{Client, ExchangeKind};
use postrider_servers::fixtures::{block_on, nats, redis};
use postrider_servers::nats::{Nats, Version};
use postrider_servers::proxy::Proxy;
use postrider_servers::rabbitmq::{self, RabbitMq};
use postrider_servers::redis::Redis;
use rustix::process::Signal;
use uuid::Uuid;

use crate::harness::{
    Home, RunningProcess, build_event, eventually, parse_address, save, send_http,
};

/// Beyond the limit of each of the brokers that have one.
const LARGE_BYTES: usize = 1_300_000;
const LIMIT_BYTES: &str = "1048576";
/// Each of three sinks with its own.
const SINKS: [&str; 3] = ["nats", "rabbitmq", "redis"];

/// The servers, and what tests do to them.
struct Brokers {
    nats: Nats,
    redis: Redis,
    /// One's own where it is set otherwise; else the one that tests share.
    _rabbitmq: Option<RabbitMq>,
    rabbitmq_url: String,
    /// Exchange and queue, under a name that nobody else has.
    name: String,
    client: Client,
}

impl Brokers {
    /// No stream, an exchange and an unbound queue, and nothing in Redis.
    fn start(rabbitmq: Option<RabbitMq>, redis: &str) -> Self {
        let url = match &rabbitmq {
            Some(own) => own.url(),
            None => rabbitmq::shared().expect("a server"),
        };
        let name = format!("events-{}", Uuid::new_v4());
        let client = block_on(Client::connect(&url)).expect("it answers");
        block_on(client.declare_exchange(&name, ExchangeKind::Topic, &[])).expect("made");
        block_on(client.declare_queue(&name, &[])).expect("made");
        Self {
            nats: Nats::start(Version::New, "").expect("a server"),
            redis: Redis::start(redis).expect("a server"),
            _rabbitmq: rabbitmq,
            rabbitmq_url: url,
            name,
            client,
        }
    }

    fn make_stream(&self) {
        block_on(nats::create_stream(&self.nats.url(), ConnectOptions::new())).expect("made");
    }

    fn bind(&self) {
        block_on(self.client.bind(&self.name, &self.name, "#", &[])).expect("bound");
    }

    fn unbind(&self) {
        block_on(self.client.unbind(&self.name, &self.name, "#")).expect("unbound");
    }

    fn run_redis_command(&self, line: &str) {
        let connection = block_on(redis::connect(&self.redis.url())).expect("it answers");
        block_on(redis::query::<()>(&connection, line)).expect("permitted");
    }

    /// How many messages each broker has. NATS may have no stream yet.
    fn count_messages(&self) -> [u64; 3] {
        block_on(async {
            let context = nats::connect(&self.nats.url()).await.expect("it answers");
            let connection = redis::connect(&self.redis.url()).await.expect("it answers");
            [
                nats::count_messages(&context, nats::STREAM).await.unwrap_or(0),
                self.client.count_messages(&self.name).await.expect("the queue"),
                redis::count_messages(&connection, "events").await.expect("a length"),
            ]
        })
    }

    /// The configuration, with these lines for each of the sinks.
    fn format_config(&self, redis_port: u16, more: [&str; 3]) -> String {
        let [nats, rabbitmq, redis] = more;
        format!(
            "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n\
             [[sink]]\nname = \"nats\"\nkind = \"nats\"\nservers = [\"{}\"]\n\
             subject = \"events.{{topic}}\"\n{nats}\n\n\
             [[sink]]\nname = \"rabbitmq\"\nkind = \"rabbitmq\"\nservers = [\"{}\"]\n\
             exchange = \"{}\"\n{rabbitmq}\n\n\
             [[sink]]\nname = \"redis\"\nkind = \"redis\"\nstream = \"events\"\n\
             url = \"redis://127.0.0.1:{redis_port}\"\n{redis}\n\n\
             [admin]\nlisten = \"127.0.0.1:0\"\n",
            self.nats.url(),
            self.rabbitmq_url,
            self.name
        )
    }
}

/// Appends an event of so many bytes for each key.
fn append(home: &Home, events: &[(&str, usize)]) {
    let event = |(key, bytes): &(&str, usize)| {
        build_event(key, "orders", ("text/plain", "x".repeat(*bytes)))
    };
    save(&home.path("app.db"), &Vec::from_iter(events.iter().map(event)));
}

/// Fifty small events of as many keys.
fn append_many(home: &Home) {
    let keys: Vec<String> = (0..50).map(|n| format!("key-{n}")).collect();
    let events: Vec<(&str, usize)> = keys.iter().map(|key| (key.as_str(), 10)).collect();
    append(home, &events);
}

fn parse_published(text: &str, sink: &str) -> u64 {
    let name = format!("postrider_published_total{{sink=\"{sink}\"}} ");
    let line = text.lines().find_map(|line| line.strip_prefix(name.as_str()));
    line.map_or(0, |count| count.parse().expect("a count"))
}

/// Sink, state and reason of each dead letter.
fn list_dead_letters(home: &Home) -> Vec<(String, String, String)> {
    let list = home.postrider(&["dead-letters", "list", "--json"]).expect(0).json_lines();
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let letter =
        |one: &serde_json::Value| (text(&one["sink"]), text(&one["state"]), text(&one["reason"]));
    list.iter().map(letter).collect()
}

fn end(relay: RunningProcess) {
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

/// One sink has no stream, then another one's queue is taken away, then the third one falls silent:
/// the other two flow each time, readiness names the one, and it flows again without a restart.
#[test]
#[ignore = "slow, needs: nats, rabbitmq, redis"]
fn one_bad_sink_of_three_holds_up_no_other_and_is_named() {
    let brokers = Brokers::start(None, "");
    brokers.bind();
    let proxy = Proxy::start(brokers.redis.address()).expect("a proxy");
    let home = Home::with_outbox();
    // As patient with a sink as it takes for a test to see the end of it.
    let quick = "max_delay = \"500ms\"";
    home.write("postrider.toml", brokers.format_config(proxy.port(), [quick; 3]));
    let relay = home.start(&["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    append_many(&home);
    eventually("two sinks have all", || (brokers.count_messages() == [0, 50, 50]).then_some(()));
    // A relay that has just started is unready too, until each sink has passed its check.
    let text = eventually("readiness names the bad one", || {
        let (status, text) = send_http(address, "GET /readyz", "");
        (status == 503 && !text.contains("has not passed its check")).then_some(text)
    });
    assert!(text.contains("nats") && text.contains("events.orders"), "{text}");
    assert!(!text.contains("rabbitmq") && !text.contains("redis"), "{text}");
    let (_, metrics) = send_http(address, "GET /metrics", "");
    assert_eq!(SINKS.map(|sink| parse_published(&metrics, sink)), [0, 50, 50], "{metrics}");

    brokers.make_stream();
    eventually("it flows again", || (brokers.count_messages() == [50; 3]).then_some(()));
    eventually("it is ready", || (send_http(address, "GET /readyz", "").0 == 200).then_some(()));

    brokers.unbind();
    append_many(&home);
    eventually("the others flow", || (brokers.count_messages() == [100, 50, 100]).then_some(()));
    let (_, metrics) = send_http(address, "GET /metrics", "");
    assert_eq!(parse_published(&metrics, "rabbitmq"), 50, "nothing that came back counts");
    brokers.bind();
    eventually("it flows again", || (brokers.count_messages() == [100; 3]).then_some(()));

    proxy.freeze();
    append_many(&home);
    eventually("the others flow", || (brokers.count_messages() == [150, 150, 100]).then_some(()));
    proxy.thaw();
    eventually("it flows again", || (brokers.count_messages() == [150; 3]).then_some(()));
    assert_eq!(list_dead_letters(&home), [], "nothing was parked");
    end(relay);
}

/// What is larger than a broker takes is parked with the broker's limit; its key waits or goes on
/// as it is set, other keys flow; and it goes, when it is asked for, once the limit was raised.
#[test]
#[ignore = "slow, needs: nats, rabbitmq, redis"]
fn an_oversize_event_parks_with_the_brokers_limit_and_only_its_key_waits() {
    let own = RabbitMq::start(&format!("max_message_size = {LIMIT_BYTES}")).expect("a server");
    let brokers = Brokers::start(Some(own), "proto-max-bulk-len 1mb");
    brokers.bind();
    brokers.make_stream();
    let home = Home::with_outbox();
    let skip = "on_failure = \"skip\"";
    let port = brokers.redis.address().port();
    home.write("postrider.toml", brokers.format_config(port, ["", skip, ""]));
    let relay = home.start(&["run"]);
    append(&home, &[("a", 10), ("a", LARGE_BYTES), ("a", 20), ("b", 30)]);
    // The first of a and the one of b; where it is skipped, the last of a, too.
    eventually("the rest flows", || (brokers.count_messages() == [2, 3, 2]).then_some(()));
    let mut found = eventually("it is parked", || {
        let found = list_dead_letters(&home);
        (found.len() == 5).then_some(found)
    });
    found.sort();
    let states: Vec<(&str, &str)> =
        found.iter().map(|(sink, state, _)| (sink.as_str(), state.as_str())).collect();
    let expected = [
        ("nats", "parked"),
        ("nats", "waiting"),
        ("rabbitmq", "skipped"),
        ("redis", "parked"),
        ("redis", "waiting"),
    ];
    assert_eq!(states, expected);
    for (sink, state, reason) in found.iter().filter(|(_, state, _)| state != "waiting") {
        assert!(reason.contains(LIMIT_BYTES), "{sink}, {state}: {reason}");
    }
    brokers.run_redis_command("CONFIG SET proto-max-bulk-len 4mb");
    home.postrider(&["dead-letters", "requeue", "--sink", "redis"]).expect(0);
    eventually("the key flows again", || (brokers.count_messages() == [2, 3, 4]).then_some(()));
    end(relay);
}

/// Where it is asked for, what has no stream or queue is parked, and counts as nothing else; it
/// flows when it is requeued once that is mended, without a restart.
#[test]
#[ignore = "needs: nats, rabbitmq, redis"]
fn what_has_no_stream_or_queue_is_parked_where_asked_and_flows_once_it_has() {
    let brokers = Brokers::start(None, "");
    let home = Home::with_outbox();
    let park = "unroutable = \"park\"";
    let port = brokers.redis.address().port();
    let redis = format!("{park}\ncreate_streams = false");
    home.write("postrider.toml", brokers.format_config(port, [park, park, &redis]));
    let relay = home.start(&["run"]);
    let address = parse_address(&relay.wait_for_line("/metrics"));
    append(&home, &[("a", 10), ("b", 20)]);
    let found = eventually("all are parked", || {
        let found = list_dead_letters(&home);
        (found.len() == 6).then_some(found)
    });
    for (sink, part) in [("nats", "events.orders"), ("rabbitmq", "orders"), ("redis", "events")] {
        let mut own = found.iter().filter(|(of, _, _)| of == sink);
        assert!(own.clone().count() == 2, "{found:?}");
        assert!(own.all(|(_, state, why)| state == "parked" && why.contains(part)), "{found:?}");
    }
    let (_, metrics) = send_http(address, "GET /metrics", "");
    assert_eq!(SINKS.map(|sink| parse_published(&metrics, sink)), [0; 3], "{metrics}");
    brokers.make_stream();
    brokers.bind();
    brokers.run_redis_command("XGROUP CREATE events readers $ MKSTREAM");
    home.postrider(&["dead-letters", "requeue", "--all"]).expect(0);
    eventually("all of them flow", || (brokers.count_messages() == [2; 3]).then_some(()));
    assert!(!block_on(brokers.client.read_queue(&brokers.name)).expect("read").is_empty());
    end(relay);
}
