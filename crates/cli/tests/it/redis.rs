//! `kind = "redis"`: the binary against a real server.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use postrider_core::{ContentType, EventType, Key, NewEvent, Topic};
use postrider_servers::redis::Redis;
use postrider_servers::redis::{Group, SENTINEL_MASTER};
use postrider_store_sqlite::rusqlite::{Connection, TransactionBehavior};
use redis::aio::MultiplexedConnection;
use rustix::process::Signal;

use crate::harness::{Home, eventually};

const STREAM: &str = "events:orders";
const KEYS: usize = 10;
/// Events of each round.
const ROUND: usize = 1_000;

/// Reads the stream, on a runtime of its own, since these tests have none.
struct Reader {
    runtime: tokio::runtime::Runtime,
    client: redis::Client,
}

impl Reader {
    fn new(server: &Redis) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
        let client = redis::Client::open(server.url()).expect("an address");
        Self { runtime: runtime.expect("a runtime"), client }
    }

    async fn connect(&self) -> MultiplexedConnection {
        self.client
            .get_multiplexed_async_connection_with_config(
                &redis::AsyncConnectionConfig::new()
                    .set_response_timeout(Some(std::time::Duration::from_secs(60))),
            )
            .await
            .expect("the server answers")
    }

    fn count(&self) -> usize {
        self.runtime.block_on(async {
            let mut connection = self.connect().await;
            let mut length = redis::cmd("XLEN");
            length.arg(STREAM).query_async(&mut connection).await.expect("a stream, or none")
        })
    }

    /// Key, id and number of each event, in the stream's order.
    fn read_events(&self) -> Vec<(String, String, usize)> {
        let entries: Vec<(String, Vec<String>)> = self.runtime.block_on(async {
            let mut connection = self.connect().await;
            let mut range = redis::cmd("XRANGE");
            let range = range.arg(STREAM).arg("-").arg("+");
            range.query_async(&mut connection).await.expect("a stream")
        });
        let event = |(_, fields): (String, Vec<String>)| {
            let field = |name: &str| {
                let at = fields.iter().step_by(2).position(|field| field == name).expect(name);
                fields[2 * at + 1].clone()
            };
            (field("key"), field("id"), field("payload").parse().expect("a number"))
        };
        entries.into_iter().map(event).collect()
    }
}

fn append(home: &Home, from: usize) {
    append_to(home, "orders", from..from + ROUND);
}

/// Each topic's keys are its own.
fn append_to(home: &Home, topic: &str, numbers: std::ops::Range<usize>) {
    let event = |n: usize| {
        NewEvent::builder(
            Key::new(format!("{topic}-{}", n % KEYS)).expect("valid"),
            Topic::new(topic).expect("valid"),
            EventType::new("OrderPlaced").expect("valid"),
        )
        .payload(ContentType::new("application/json").expect("valid"), n.to_string())
        .build()
        .expect("valid")
    };
    let events: Vec<NewEvent> = numbers.map(event).collect();
    let mut connection = Connection::open(home.path("app.db")).expect("opened");
    connection.busy_timeout(Duration::from_secs(30)).expect("set");
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).expect("begun");
    postrider_store_sqlite::Outbox::default().append(&tx, &events).expect("appended");
    tx.commit().expect("committed");
}

/// The relay is killed in the middle, and then the server: each event is in the stream once, and
/// each key's in order.
#[test]
#[ignore = "needs: redis"]
fn kills_of_relay_and_server_lose_nothing_and_the_stream_has_each_event_once() {
    let mut server = Redis::start("").expect("a server");
    let reader = Reader::new(&server);
    let home = Home::with_outbox();
    home.write(
        "postrider.toml",
        format!(
            "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\nkind = \"redis\"\n\
             url = \"{}\"\nstream = \"events:{{topic}}\"\ntimeout = \"1s\"\n\n\
             [admin]\nlisten = \"off\"\n",
            server.url()
        ),
    );
    append(&home, 0);
    let relay = home.start(&["run"]);
    eventually("some arrive", || (reader.count() > 0).then_some(()));
    relay.send_signal(Signal::KILL);
    assert_eq!(relay.wait_for_exit(), None);
    append(&home, ROUND);
    let relay = home.start(&["run"]);
    eventually("more than the first arrive", || (reader.count() > ROUND).then_some(()));
    append(&home, 2 * ROUND);
    server.kill().expect("killed");
    server.start_again().expect("started");
    let all = 3 * ROUND;
    eventually("all arrive", || (reader.count() >= all).then_some(()));
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
    let events = reader.read_events();
    let ids: HashSet<&String> = events.iter().map(|(_, id, _)| id).collect();
    assert_eq!((ids.len(), events.len()), (all, all), "missing, or more than once");
    let mut last: HashMap<&String, usize> = HashMap::new();
    for (key, _, number) in &events {
        let before = last.insert(key, *number);
        assert!(before.is_none_or(|before| before + KEYS == *number), "{key}: {number}");
    }
}

/// The server would take the one's events for repetitions of the other's, and drop them.
#[test]
fn two_sinks_of_one_stream_are_refused_unless_they_are_apart() {
    let home = Home::new();
    let check = |first: &str, second: &str| {
        let sink = |name: &str, more: &str| {
            format!("\n[[sink]]\nkind = \"redis\"\nname = \"{name}\"\n{more}\n")
        };
        let text = format!(
            "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n{}{}",
            sink("plain", first),
            sink("ce", &format!("encoding = \"cloudevents-binary\"\n{second}"))
        );
        home.write("postrider.toml", text);
        home.postrider(&["config", "check"])
    };
    let url = "url = \"redis://127.0.0.1:6379/0\"";
    for same in [url, "url = \"redis://u:p@localhost/\""] {
        let seen = check(url, same).expect(2);
        seen.expect_stderr(&[
            "sink[1].stream: sink[0] also writes to \"{topic}\"",
            "seen_for = \"0s\"",
        ]);
    }
    for apart in [
        "url = \"redis://127.0.0.1:6379/1\"".to_owned(),
        "url = \"redis://127.0.0.1:6380/0\"".to_owned(),
        format!("{url}\nstream = \"ce:{{topic}}\""),
        format!("{url}\nseen_for = \"0s\""),
    ] {
        check(url, &apart).expect(0);
    }
}

/// One of the streams is missing: its events wait for longer than any number of attempts takes,
/// nobody else's do, and they flow once somebody makes it.
#[test]
#[ignore = "needs: redis"]
fn a_missing_stream_holds_up_nobody_else_and_loses_no_event() {
    let server = Redis::start("").expect("a server");
    let reader = Reader::new(&server);
    let group = |stream: &str| {
        reader.runtime.block_on(async {
            let mut connection = reader.connect().await;
            let mut made = redis::cmd("XGROUP");
            made.arg("CREATE").arg(stream).arg("readers").arg("$").arg("MKSTREAM");
            made.query_async::<()>(&mut connection).await.expect("made");
        });
    };
    let length = |stream: &str| -> usize {
        reader.runtime.block_on(async {
            let mut connection = reader.connect().await;
            redis::cmd("XLEN").arg(stream).query_async(&mut connection).await.expect("answered")
        })
    };
    let home = Home::with_outbox();
    home.write(
        "postrider.toml",
        format!(
            "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\nkind = \"redis\"\n\
             url = \"{}\"\nstream = \"{{topic}}\"\ncreate_streams = false\nmax_attempts = 2\n\
             base_delay = \"10ms\"\nmax_delay = \"50ms\"\n\n[admin]\nlisten = \"off\"\n",
            server.url()
        ),
    );
    group("orders");
    let relay = home.start(&["run"]);
    append_to(&home, "lost", 0..10);
    // Each attempt comes after a success of others, so that it would count.
    for round in 0..40 {
        append_to(&home, "orders", round * 10..(round + 1) * 10);
        eventually("others flow", || (length("orders") >= (round + 1) * 10).then_some(()));
    }
    assert!(!relay.output().contains("an outage"), "{}", relay.output());
    let sink = &home.postrider(&["status", "--json"]).expect(0).json()["consumers"][0];
    assert_eq!(sink["parked"], 0, "they wait: {sink}");
    group("lost");
    eventually("they arrive", || (length("lost") == 10).then_some(()));
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
fn settings_are_reported_at_the_key_that_they_name() {
    let home = Home::new();
    let refused = |more: &str, part: &str| {
        home.write(
            "postrider.toml",
            format!(
                "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\n\
                 kind = \"redis\"\n{more}\n"
            ),
        );
        home.postrider(&["config", "check"]).expect(2).expect_stderr(&[part]);
    };
    refused("stream = \"a\"", "sink[0].url: is missing");
    refused("url = \"redis://u:hunter2@example.com\"", "allow_plain = true");
    refused("url = \"redis://127.0.0.1\"\nstream = \"{nope}\"", "sink[0].stream: ");
    refused("url = \"redis://127.0.0.1\"\nseen_for = \"-1s\"", "sink[0].seen_for");
    refused("url = \"redis://127.0.0.1\"\nunroutable = \"drop\"", "sink[0].unroutable");
    refused("url = \"redis://127.0.0.1\"\nuser = \"a\"", "password");
}

fn configure(home: &Home, server: &Redis, more: &str) {
    let url = server.url();
    let sink = format!("[[sink]]\nkind = 'redis'\nurl = '{url}'\n{more}\n");
    let rest = "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = 'off'\n";
    home.write("postrider.toml", sink + rest);
}

fn expect_doctor_and_probe(group: &Group, entry: &Redis, more: &str) {
    let home = Home::with_outbox();
    configure(&home, entry, &format!("{more}\nmin_replicas = 1"));
    let report = home.postrider(&["doctor", "--json"]).expect(0).out;
    assert!(report.contains("appendfsync is no"), "{report}");
    home.postrider(&["probe", "--events", "100", "--timeout", "60s"]).expect(0);
    for server in &group.servers {
        eventually("nothing is left", || server.ask("DBSIZE").ok().filter(|keys| keys == "0"));
    }
    configure(&home, entry, &format!("{more}\nmin_replicas = 2"));
    let report = home.postrider(&["doctor", "--json"]).out;
    assert!(report.contains("only 1 of 2 replicas"), "{report}");
}

#[test]
#[ignore = "slow, needs: redis"]
fn doctor_and_probe_work_on_a_cluster() {
    let group = Group::start_cluster("").expect("a cluster");
    expect_doctor_and_probe(&group, &group.servers[1], "");
}

#[test]
#[ignore = "slow, needs: redis"]
fn doctor_and_probe_work_through_sentinels() {
    let group = Group::start_sentinels("").expect("servers");
    let name = format!("sentinel_master = '{SENTINEL_MASTER}'");
    expect_doctor_and_probe(&group, &group.sentinels[0], &name);
}
