//! A sink's filter and rate limit in the configuration file.

use rustix::process::Signal;

use crate::harness::{Home, eventually};

const FILE: &str = "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = 'off'\n\
                    [[sink]]\nkind = 'jsonl'\npath = 'out.jsonl'\n";

#[test]
fn a_reloaded_filter_applies_to_later_events_and_a_replay_sends_the_earlier_ones() {
    let home = Home::with_outbox();
    let rules = "include_types = 'Order*, Paid'\nexclude_keys = ['test-*']\nmax_rate = 100";
    home.write("postrider.toml", format!("{FILE}{rules}"));
    let relay = home.start(&["run"]);
    let count = |part: &str| home.read_lines("out.jsonl").matches(part).count();
    let deliver = |total: u64| {
        home.append(&[("a", "OrderPlaced"), ("a", "Viewed"), ("test-1", "Paid"), ("b", "Paid")]);
        eventually("all are counted", || {
            let sink = &home.postrider(&["status", "--json"]).json()["consumers"][0];
            (sink["pending"] == 0 && sink["appended"] == total).then_some(())
        });
    };
    deliver(4);
    assert_eq!([count("\n"), count("Viewed"), count("test-1")], [2, 0, 0]);
    home.write("postrider.toml", format!("{FILE}include_types = ['Viewed']\nexclude_topics = []"));
    relay.send_signal(Signal::HUP);
    relay.wait_for_line("configuration reloaded");
    deliver(8);
    assert_eq!(count("\n"), 3);
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
    home.postrider(&["verify"]).expect(0);
    home.postrider(&["replay", "--from", "oldest"]).expect(0);
    assert_eq!(count("\n"), 5);
}

#[test]
fn rules_that_can_only_be_a_mistake_are_refused_at_their_line() {
    let home = Home::new();
    for (rules, cause) in [
        ("include_types = []", "would get nothing"),
        ("include_topics = ''", "would get nothing"),
        ("include_keys = 'a,b'", "write a list"),
        ("include_types = 'a'\nexclude_types = '*'", "exclusions win"),
        ("exclude_types = ['a', 'b, c']", "item 2: a pattern has no alternatives"),
        ("include_topics = ['orders.>']", "the only wildcard"),
        ("include_keys = ['a,b', '!a']", "item 2: '!' does not negate"),
        ("include_types = ['^order.*$']", "the whole text"),
        ("include_headers = ['region==eu']", "the whole text"),
        ("include_headers = ['region=eu,us']", "no alternatives"),
        ("exclude_headers = ['region!=eu']", "NAME=PATTERN"),
        ("burst = 5", "without max_rate"),
        ("max_rate = 0", "out of range"),
    ] {
        home.write("postrider.toml", format!("{FILE}{rules}"));
        home.postrider(&["config", "check"]).expect(2).expect_stderr(&["toml:9:", cause]);
    }
}

#[test]
fn a_pattern_in_another_notation_gets_a_warning() {
    let home = Home::new();
    let is_reported = |rules: &str| {
        home.write("postrider.toml", format!("{FILE}{rules}"));
        let done = home.postrider(&["config", "check", "--json"]).expect(0);
        done.out.contains("config.pattern")
    };
    for pattern in ["order.* ", "a.* b", "a.*;b", r"order\..*", "order.%", "order.pa?d"] {
        assert!(is_reported(&format!("include_types = ['{pattern}']")), "{pattern}");
    }
    assert!(!is_reported("include_types = 'order.*, Paid-2'\ninclude_headers = ['a = b c']"));
}

#[test]
fn a_filter_that_has_passed_nothing_of_many_events_is_reported_until_one_passes() {
    let home = Home::with_outbox();
    home.write("postrider.toml", format!("{FILE}from = 'oldest'\ninclude_types = ['Payed']"));
    home.append(&[("a", "Paid"); 1_000]);
    let _relay = home.start(&["run"]);
    let is_reported = || home.postrider(&["status", "--json"]).out.contains("config.pattern");
    eventually("it is reported", || is_reported().then_some(()));
    home.append(&[("a", "Payed")]);
    eventually("it is not", || (!is_reported()).then_some(()));
}

#[test]
fn a_variable_with_one_underscore_is_reported_without_its_value() {
    let home = Home::with_outbox();
    home.write("postrider.toml", FILE);
    let relay = home.start_after("export POSTRIDER_SINK_URL=hunter2", &["run"]);
    assert!(relay.wait_for_line("POSTRIDER_SINK_URL is ignored").contains("POSTRIDER_SINK__URL"));
    assert!(!relay.output().contains("hunter2"));
}
