//! The ten tasks of samples/console/README.md, in a browser and through the pages alone.

use super::browser::Browser;
use super::fixture::{Fixture, OPERATOR, count_archived, seed_dead_letters};
use crate::harness::{Home, eventually, parse_address};

/// A key that would run a script and call another host if it were not escaped.
const HOSTILE: &str = "<img src=//evil.example/x onerror=alert(1)>\"'\u{202e}";

pub(super) fn sign_in(fixture: &Fixture) -> Browser {
    let browser = Browser::start(format!("http://{}", fixture.address));
    browser.open("/");
    browser.fill("Token", OPERATOR);
    browser.click("Sign in");
    browser
}

fn append_stuck_key(fixture: &Fixture) {
    let order = ["OrderPlaced", "OrderPaid", "RefundAsked", "OrderClosed"];
    fixture.home.append(&order.map(|kind| ("order-42", kind)));
    fixture.home.append(&[(HOSTILE, "<b>Placed</b>"), ("order-7", "OrderPlaced")]);
    fixture.wait_for_dead_letters("", 2);
    let is_counted = || fixture.get("overview")["sinks"][1]["deadLetters"] == 2;
    eventually("the checkpoint passes them", || is_counted().then_some(()));
}

#[test]
#[ignore = "slow, needs: browser, node"]
fn an_operator_follows_a_stuck_key_and_frees_it() {
    let fixture = Fixture::start();
    append_stuck_key(&fixture);
    let browser = sign_in(&fixture);

    browser.click("Tail");
    browser.wait_for_text("<img src=//evil.example/x onerror=alert(1)>\"'\\u{202e}");
    browser.fill("Key", "order-42");
    browser.click("Search");
    browser.wait_for_text("Last confirmed by billing: OrderPaid");
    browser.wait_for_text("Last confirmed by archive: OrderClosed");
    browser.check("task-03-last-confirmed");

    let id = fixture.get("dead-letters")["letters"][0]["event"]["id"].clone();
    browser.fill("Find an event", id.as_str().expect("an id"));
    browser.click("Find");
    browser.click("RefundAsked");
    for text in [
        "archive confirmed",
        "billing parked Not delivered after 1 attempt",
        "{ \"of\": \"RefundAsked\" }",
    ] {
        browser.wait_for_text(text);
    }
    browser.check("task-08-life-of-an-event");

    browser.click("Overview");
    browser.click("Show remedies");
    browser.wait_for_text("letters.parked");
    browser.check("attention");
    browser.click("Show parked dead letters");
    browser.click_in("order-42", "No. 1");
    browser.wait_for_text("422");
    browser.check("task-01-stuck-key");

    browser.click("Skip");
    browser.wait_for_text("1 dead letter will be skipped. Key: order-42");
    browser.click("Skip dead letters");
    browser.check("task-09-skip-and-undo");
    eventually("the key goes on", || (fixture.receiver.accepted().len() == 5).then_some(()));
    fixture.receiver.refuse_bodies_with(None);
    browser.click("Undo");
    browser.click("Requeue dead letters");
    fixture.wait_for_dead_letters("", 0);
    assert!(fixture.receiver.accepted()[5].body.contains("RefundAsked"));

    fixture.receiver.refuse_bodies_with(Some("Refund"));
    fixture.home.append(&[("order-9", "RefundAsked"), ("order-9", "OrderClosed")]);
    fixture.wait_for_dead_letters("", 2);
    fixture.receiver.refuse_bodies_with(None);
    browser.click("Dead letters");
    browser.click_in("parked", "No. 3");
    browser.click("Requeue");
    browser.click("Requeue dead letters");
    browser.wait_for_text("1 dead letter requeued.");
    eventually("the key is free", || (fixture.receiver.accepted().len() == 8).then_some(()));
}

#[test]
#[ignore = "slow, needs: browser, node"]
fn an_operator_requeues_pauses_and_replays() {
    let fixture = Fixture::start();
    append_stuck_key(&fixture);
    seed_dead_letters(&fixture.home, 3_000);
    let browser = sign_in(&fixture);

    browser.click("Dead letters");
    browser.fill("Sink", "archive");
    browser.click("Filter");
    browser.check("dead-letters");
    browser.click("Requeue all");
    browser.wait_for_text("3,000 dead letters will be requeued.");
    browser.check("task-02-requeue-3000");
    browser.click("Requeue dead letters");
    browser.wait_for_text("3,000 dead letters requeued.");
    fixture.wait_for_dead_letters("sink=archive", 0);
    assert_eq!(count_archived(&fixture.home), 3_006);
    assert_eq!(fixture.get("dead-letters?sink=billing")["total"], 2);

    browser.click("Overview");
    browser.click_in("billing", "Pause");
    browser.fill("Reason", "billing is being deployed");
    browser.click("Pause delivery");
    let is_obeyed = || fixture.get("overview?cached=true")["sinks"][1]["state"] == "paused";
    eventually("the relay knows", || is_obeyed().then_some(()));
    fixture.home.append(&[("order-8", "OrderPlaced")]);
    browser.wait_for_text("archive jsonl flowing 3,007 0");
    browser.wait_for_text("billing webhook paused 4 1");
    browser.check("task-04-pause-a-sink");
    browser.click("Resume");
    browser.click("Resume delivery");
    eventually("it goes on", || (fixture.receiver.accepted().len() == 5).then_some(()));

    // The events of "yesterday afternoon" are the first six.
    let before_last = fixture.get("tail")["events"][1]["event"]["appendedAt"].clone();
    browser.click("Replay");
    browser.fill("Sink", "archive");
    browser.fill("From", "1d");
    browser
        .fill("To", &before_last.as_str().expect("a time").replace('T', " ").replace('Z', " UTC"));
    browser.click("Count first");
    browser.click("Publish 6 events");
    assert_eq!(count_archived(&fixture.home), 3_007);
    browser.click("Start the replay");
    browser.wait_for_text("done Replay 2");
    browser.wait_for_text("6 of 6 events published");
    browser.check("task-05-replay");
    assert_eq!(count_archived(&fixture.home), 3_013);

    browser.click("History");
    browser.wait_for_text("console operator pause sink billing billing is being deployed");
    browser.wait_for_text("3000 dead letters, sink archive");
    browser.check("history");
}

#[test]
#[ignore = "slow, needs: browser, node"]
fn an_operator_finds_the_holder_of_a_partition_and_drains_it() {
    let fixture = Fixture::start();
    let first = fixture.get("overview")["relay"].as_str().expect("a relay").to_owned();
    let browser = sign_in(&fixture);
    browser.click("Partitions");
    browser.fill("Partition", "3");
    browser.click("Filter");
    browser.wait_for_text("1 partition");
    browser.wait_for_text(&first);
    browser.check("task-06-who-holds-partition-3");

    let _second = fixture.home.start(&["run"]);
    eventually("it joins", || fixture.get("relays")["relays"].get(1).cloned());
    browser.click("Relays");
    browser.click_in("this relay", "Drain");
    browser.click("Drain a relay");
    browser.wait_for_text("The other relays take its partitions.");
    eventually("partition 3 has moved", || {
        let holder = fixture.get("partitions?partition=3")["partitions"][0]["holder"].clone();
        (holder.is_string() && holder != *first).then_some(())
    });
    browser.click("Relays");
    browser.wait_for_text("this relay drained");
    browser.check("task-10-drain-a-relay");
}

#[test]
#[ignore = "slow, needs: browser, node"]
fn an_operator_reads_why_a_relay_is_not_ready() {
    let home = Home::new();
    let source = "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = '127.0.0.1:0'\n";
    home.write("postrider.toml", format!("{source}{}", super::fixture::ARCHIVE));
    let relay = home.start(&["run", "--wait"]);
    let browser =
        Browser::start(format!("http://{}", parse_address(&relay.wait_for_line("console at"))));
    browser.open("/");
    browser.wait_for_text("This relay is not ready.");
    browser.click("Show remedies");
    browser.wait_for_text("run postrider init");
    browser.check("task-07-not-ready");
    browser.click("Overview");
    home.postrider(&["init"]).expect(0);
    browser.wait_for_text("All sinks are delivering events.");
    drop(relay);
    browser.wait_for_text("The relay does not answer.");
}

#[test]
#[ignore = "slow, needs: browser, node"]
fn the_other_pages_are_accessible_also_in_the_dark_and_on_a_phone() {
    let fixture = Fixture::start();
    append_stuck_key(&fixture);
    let browser = Browser::start(format!("http://{}", fixture.address));
    browser.open("/consumers");
    let mut total = browser.check("sign-in");
    browser.fill("Token", OPERATOR);
    browser.click("Sign in");
    total += browser.check("consumers");
    for (width, scheme, path) in [
        (1280, "light", "configuration"),
        (1280, "dark", "overview"),
        (1280, "dark", "dead-letters/drop?all=true"),
        (1280, "dark", "partitions/move"),
        (375, "dark", "dead-letters"),
        (375, "light", "overview"),
        (320, "light", "tail"),
    ] {
        browser.emulate(width, scheme);
        browser.open(&format!("/{path}"));
        let name = path.split('?').next().expect("a path").replace('/', "-");
        total += browser.check(&format!("{name}-{scheme}-{width}"));
    }
    for path in ["attention", "event", "dead-letter?id=1", "replays", "partitions", "relays"] {
        browser.open(&format!("/{path}"));
    }
    browser.open("/history");
    total += browser.check("history-light-320");
    eprintln!("all pages together: {total} bytes");
    assert!((10_000.0..=200_000.0).contains(&total), "{total} bytes");
}
