//! `kind = "redis"`: the binary against a real server.

use postrider_servers::fixtures::{block_on, redis};
use postrider_servers::redis::{Group, Redis, SENTINEL_MASTER};
use rustix::process::Signal;

use crate::harness::{Home, build_event, eventually, save};

/// Each topic has ten keys of its own.
fn append_to(home: &Home, topic: &str, numbers: std::ops::Range<u64>) {
    let event = |n: u64| {
        build_event(&format!("{topic}-{}", n % 10), topic, ("application/json", n.to_string()))
    };
    save(&home.path("app.db"), &Vec::from_iter(numbers.map(event)));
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
    let connection = block_on(redis::connect(&server.url())).expect("it answers");
    let group = |stream| block_on(redis::create_stream(&connection, stream)).expect("made");
    let length = |stream| block_on(redis::count_messages(&connection, stream)).expect("answered");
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
    assert!(!report.contains("appendfsync is no"), "the replica has each event: {report}");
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
