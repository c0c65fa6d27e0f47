//! `kind = "nats"`: the binary against a real server.

use async_nats::ConnectOptions;
use async_nats::jetstream::{self, stream};
use postrider_core::{EventType, Key, NewEvent, Topic};
use postrider_servers::fixtures::{block_on, nats};
use postrider_servers::nats::{Nats, Version};
use rustix::process::Signal;

use crate::harness::{Home, build_event, eventually, save};

/// Creates the stream that takes every subject under `events`.
fn create_stream(server: &Nats) -> jetstream::Context {
    block_on(nats::create_stream(&server.url(), ConnectOptions::new())).expect("a stream")
}

fn count(context: &jetstream::Context, stream: &str) -> u64 {
    block_on(nats::count_messages(context, stream)).expect("the stream")
}

/// Hundreds of keys whose subject no stream takes: others flow, the log calls it no outage and does
/// not repeat itself for each key, and they flow once there is a stream.
#[test]
#[ignore = "slow, needs: nats"]
fn a_missing_stream_with_many_keys_holds_up_nobody_else_and_is_no_outage() {
    let server = Nats::start(Version::New, "").expect("a server");
    let context = create_stream(&server);
    let home = Home::new();
    home.write(
        "postrider.toml",
        format!(
            "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\npartitions = 1\n\n[[sink]]\n\
             kind = \"nats\"\nservers = [\"{}\"]\nsubject = \"{{topic}}\"\n\
             max_delay = \"2s\"\n\n[admin]\nlisten = \"off\"\n",
            server.url()
        ),
    );
    home.postrider(&["init"]).expect(0);
    let event = |key: String, topic: &str| {
        let topic = Topic::new(topic).expect("valid");
        let kind = EventType::new("OrderPlaced");
        let key = Key::new(key).expect("valid");
        NewEvent::builder(key, topic, kind.expect("valid")).build().expect("valid")
    };
    let relay = home.start(&["run"]);
    let flow = |numbers: std::ops::Range<u64>| {
        for n in numbers {
            save(&home.path("app.db"), &[event(format!("good{n}"), "events.orders")]);
            eventually("it arrives", || (count(&context, nats::STREAM) > n).then_some(()));
        }
    };
    flow(0..100);
    let lost: Vec<_> = (0..500).map(|n| event(format!("lost{n}"), "lost.orders")).collect();
    save(&home.path("app.db"), &lost);
    flow(100..400);
    let log = relay.output();
    assert_eq!(
        log.matches("outage").count() + log.matches("takes events again").count(),
        0,
        "{log}"
    );
    let lines = log.matches("event delivery failed").count();
    assert!((1..=12).contains(&lines) && log.contains("keys_waiting="), "{lines} lines: {log}");
    let subjects = vec!["lost.>".into()];
    let config = stream::Config { name: "LOST".into(), subjects, ..stream::Config::default() };
    block_on(context.create_stream(config)).expect("a stream");
    eventually("they arrive", || (count(&context, "LOST") == 500).then_some(()));
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
    assert_eq!(
        (count(&context, "LOST"), count(&context, nats::STREAM)),
        (500, 400),
        "each of them once"
    );
}

#[test]
fn settings_are_reported_at_the_key_that_they_name() {
    let home = Home::new();
    let refused = |more: &str, part: &str| {
        home.write(
            "postrider.toml",
            format!(
                "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\n\
                 kind = \"nats\"\n{more}\n"
            ),
        );
        home.postrider(&["config", "check"]).expect(2).expect_stderr(&[part]);
    };
    refused("subject = \"a\"", "sink[0].servers: is missing");
    refused("servers = [\"nats://u:hunter2@example.com\"]", "allow_plain = true");
    refused("servers = [\"nats://127.0.0.1\"]\nsubject = \"a b\"", "sink[0].subject: ");
    refused("servers = [\"nats://127.0.0.1\"]\nstream = \"a.b\"", "sink[0].stream");
    refused("servers = [\"nats://127.0.0.1\"]\nunroutable = \"drop\"", "sink[0].unroutable");
    refused("servers = [\"nats://127.0.0.1\"]\nuser = \"a\"", "password");
}

/// A stream takes an id once: the second sink's event would be on no subject.
#[test]
fn two_sinks_into_one_stream_are_refused_with_the_remedy() {
    let home = Home::new();
    let sinks = |servers: [&str; 2], streams: [&str; 2]| {
        let sink = |n: usize| {
            let stream = match streams[n] {
                "" => String::new(),
                name => format!("stream = \"{name}\"\n"),
            };
            format!(
                "\n[[sink]]\nname = \"s{n}\"\nkind = \"nats\"\nservers = [\"{}\"]\n\
                 subject = \"s{n}.{{topic}}\"\n{stream}",
                servers[n]
            )
        };
        let text = format!("[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n{}{}", sink(0), sink(1));
        home.write("postrider.toml", text);
        home.postrider(&["config", "check"])
    };
    let one = "nats://127.0.0.1:4222";
    let same = "nats://127.0.0.1";
    let parts =
        ["sink[1].stream: ", "sink[0]", "as duplicates", "a different stream for each sink"];
    sinks([one, same], ["ALL", "ALL"]).expect(2).expect_stderr(&parts);
    sinks([one, same], ["ALL", ""]).expect(2).expect_stderr(&parts);
    sinks([one, same], ["", ""]).expect(2).expect_stderr(&parts);
    sinks([one, same], ["ALL", "OTHER"]).expect(0);
    sinks([one, "nats://127.0.0.1:4223"], ["", ""]).expect(0);
}

/// Within the stream's window a replay publishes nothing, under another subject neither, and says
/// so.
#[test]
#[ignore = "needs: nats"]
fn a_replay_of_what_the_stream_has_says_that_it_had_it() {
    let server = Nats::start(Version::New, "").expect("a server");
    let context = create_stream(&server);
    let home = Home::with_outbox();
    let config = |subject: &str| {
        home.write(
            "postrider.toml",
            format!(
                "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\nkind = \"nats\"\n\
                 servers = [\"{}\"]\nsubject = \"{subject}\"\n",
                server.url()
            ),
        );
    };
    config("events.{topic}");
    home.append(&[("a", "First"), ("b", "Second")]);
    let replay = |more: &[&str]| home.postrider(&[&["replay", "--from", "oldest"], more].concat());
    let first = replay(&[]).expect(0);
    assert_eq!(first.out.trim_end(), "2 of 2 matching events published to nats");
    config("events.other.{topic}");
    let again = replay(&[]).expect(0).out;
    assert!(
        again.contains("published to nats; the broker discarded 2 of them as duplicates"),
        "{again}"
    );
    assert_eq!(replay(&["--json"]).expect(0).json()["duplicates"], 2);
    assert_eq!(count(&context, nats::STREAM), 2);
    replay(&["--new-ids"]).expect(0);
    assert_eq!(count(&context, nats::STREAM), 4);
}

fn write_relay_config(home: &Home, server: &str, more: &str) {
    home.write(
        "postrider.toml",
        format!(
            "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\nkind = \"nats\"\n\
             servers = [\"{server}\"]\nsubject = \"events.{{topic}}\"\nmax_delay = \"100ms\"\n\
             {more}\n\n[admin]\nlisten = \"off\"\n"
        ),
    );
}

/// The client library logs each attempt by itself, for as long as it is refused.
#[test]
#[ignore = "needs: nats"]
fn a_refused_login_is_reported_as_often_as_the_relay_logs_it() {
    let settings = "authorization { users: [ { user: app, password: right } ] }";
    let server = Nats::start(Version::New, settings).expect("a server");
    let home = Home::with_outbox();
    write_relay_config(&home, &server.url().replace("//", "//app:wrong@"), "");
    home.append(&[("a", "First")]);
    let relay = home.start(&["run"]);
    let output = relay.wait_for_line("the login is refused");
    assert!(output.contains("WARN"), "{output}");
    let attempts = || server.log().matches("authentication error").count();
    eventually("it is tried again", || (attempts() > 10).then_some(()));
    let seen = relay.output();
    let tried = attempts();
    assert!(!seen.contains("ERROR"), "{seen}");
    assert!(seen.matches("refused").count() < tried / 2, "{tried} attempts: {seen}");
    relay.send_signal(Signal::TERM);
    relay.wait_for_exit();
}

/// A server's limit is raised by a reload: what was parked flows when it is requeued.
#[test]
#[ignore = "needs: nats"]
fn what_was_too_large_flows_once_the_servers_limit_was_raised() {
    let server = Nats::start(Version::New, "max_payload: 1KB").expect("a server");
    let context = create_stream(&server);
    let home = Home::with_outbox();
    write_relay_config(&home, &server.url(), "");
    let large = build_event("a", "orders", ("text/plain", "x".repeat(2_000)));
    save(&home.path("app.db"), &[large]);
    let relay = home.start(&["run"]);
    let letters = || home.postrider(&["dead-letters", "list", "--json"]).expect(0).json_lines();
    let found = eventually("it is parked", || Some(letters()).filter(|found| !found.is_empty()));
    assert!(found[0]["reason"].to_string().contains("1024"), "{found:?}");
    server.configure("max_payload: 1MB").expect("written");
    server.reload().expect("reloaded");
    eventually("it flows", || {
        home.postrider(&["dead-letters", "requeue", "--all"]);
        (count(&context, nats::STREAM) == 1).then_some(())
    });
    eventually("no letter is left", || letters().is_empty().then_some(()));
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

/// Such a stream confirms what it keeps for nobody.
#[test]
#[ignore = "needs: nats"]
fn a_stream_whose_risks_are_accepted_is_warned_of_at_the_start() {
    let server = Nats::start(Version::New, "").expect("a server");
    let context = create_stream(&server);
    let config = stream::Config {
        name: "OTHER".into(),
        subjects: vec!["other.>".into()],
        retention: stream::RetentionPolicy::Interest,
        storage: stream::StorageType::Memory,
        ..stream::Config::default()
    };
    block_on(context.create_stream(config)).expect("a stream");
    let home = Home::with_outbox();
    let keys = "stream = 'OTHER'\naccept = ['nats.retention', 'nats.storage']";
    write_relay_config(&home, &server.url(), keys);
    let relay = home.start(&["run"]);
    for part in ["has interest retention and no consumer", "uses memory storage"] {
        let output = relay.wait_for_line(part);
        assert!(output.contains("WARN") && output.contains("OTHER"), "{output}");
    }
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
#[ignore = "needs: nats"]
fn init_creates_a_missing_stream_on_request_and_never_alters_one() {
    let server = Nats::start(Version::New, "").expect("a server");
    let context = block_on(nats::connect(&server.url())).expect("a connection");
    let home = Home::new();
    let init = |prefix: &str, args: &[&str]| {
        let config = format!(
            "source = {{ kind = 'sqlite', url = 'app.db' }}\n[[sink]]\nkind = 'nats'\n\
             servers = ['{}']\nstream = 'SHOP'\nsubject = '{prefix}.{{topic}}'",
            server.url()
        );
        home.write("postrider.toml", config);
        home.postrider(args).expect(0);
        block_on(context.get_stream("SHOP")).ok().map(|it| it.cached_info().config.clone())
    };
    assert_eq!(init("shop", &["init"]), None);
    let created = init("shop", &["init", "--create-destinations"]).expect("a stream");
    assert_eq!(created.subjects, ["shop.>"]);
    assert_eq!(init("other", &["init", "--create-destinations"]), Some(created));
}
