//! A receiver's answer: who sees it, and that it stays bounded text.

use serde_json::json;

use super::fixture::{ANSWER, Fixture, HOSTILE_ANSWER, OPERATOR, VIEWER};
use crate::harness::eventually;

/// Parks one event. Returns its id, and the addresses that show its answer.
fn park(fixture: &Fixture) -> (String, Vec<String>) {
    fixture.home.append(&[("a", "Refund")]);
    fixture.wait_for_dead_letters("", 1);
    let id = fixture.get("dead-letters")["letters"][0]["event"]["id"].clone();
    let id = id.as_str().expect("an id");
    let pages = format!(
        "sink?sink=billing dead-letters?by=key dead-letters?by=cause dead-letter?id=1 \
         event?id={id} search?q=a"
    );
    let both = |page| [format!("GET /{page}"), format!("GET /api/v1/{page}")];
    (id.to_owned(), pages.split(' ').flat_map(both).collect())
}

#[test]
fn only_those_who_see_payloads_see_the_answer() {
    let fixture = Fixture::start();
    let (id, requests) = park(&fixture);
    for request in requests {
        for token in [OPERATOR, VIEWER] {
            let (status, text) = fixture.call(token, &request, "");
            let is_shown = text.contains("vat_id is required");
            assert_eq!((status, is_shown), (200, token == OPERATOR), "{request}: {text}");
        }
    }
    for flags in [&[][..], &["--json"], &["--payload"], &["--payload", "--json"]] {
        let out = fixture.home.postrider(&[&["dead-letters", "show", "1"], flags].concat()).out;
        assert_eq!(out.contains("vat_id is required"), flags.contains(&"--payload"), "{out}");
    }
    assert!(fixture.relay.wait_for_line("dead_letter_created").contains(&id));
    assert!(!fixture.relay.output().contains("vat_id"));

    fixture.receiver.set_answer(400, "still wrong");
    fixture.post("dead-letters/requeue", json!({"all": true}));
    let read_log = || fixture.get("dead-letter?id=1")["attemptLog"].clone();
    let second = eventually("a second attempt", || read_log().get(1).cloned());
    assert_eq!([&second["status"], &second["answer"]], ["400", "still wrong"]);
    assert_eq!(read_log()[0]["answer"], ANSWER);
}

#[test]
fn markup_control_characters_and_100_mb_stay_bounded_text() {
    let fixture = Fixture::start();
    let mut answer = vec![b'x'; 100_000_000];
    answer[..HOSTILE_ANSWER.len()].copy_from_slice(HOSTILE_ANSWER.as_bytes());
    answer[HOSTILE_ANSWER.len()] = 0xff;
    fixture.receiver.set_answer(422, answer);
    let before = fixture.relay.read_peak_kib();
    let (_, requests) = park(&fixture);
    if let Some((before, after)) = before.zip(fixture.relay.read_peak_kib()) {
        assert!(after < before + 50_000, "from {before} to {after} KiB");
    }
    let attempt = &fixture.get("dead-letter?id=1")["attemptLog"][0];
    assert_eq!(attempt["answer"].as_str().map(str::len), Some(2_048));
    assert_eq!(attempt["isCut"], true);
    let shown = fixture.home.postrider(&["dead-letters", "show", "1", "--payload"]).expect(0).out;
    assert!(shown.contains("\n  | forged"), "{shown}");
    let pages = requests.iter().map(|request| fixture.call(OPERATOR, request, "").1);
    for text in pages.chain([shown]) {
        assert!(text.len() < 20_000 && text.contains("document.title"), "{text}");
        assert!(!text.contains(['\0', '\u{1b}', '\u{9b}', '\u{202e}', '\r']), "{text:?}");
        assert!(!(text.starts_with("<!DOCTYPE") && text.contains("<script>")), "{text}");
    }
}

#[test]
fn an_outage_is_one_problem_and_its_sink_shows_the_answer_and_the_next_retry() {
    let fixture = Fixture::start();
    fixture.receiver.set_answer(503, "back at noon");
    let keys: Vec<_> = (0..40).map(|number| format!("key-{number}")).collect();
    fixture.home.append(&Vec::from_iter(keys.iter().map(|key| (key.as_str(), "Refund"))));
    let page = eventually("an outage", || {
        let page = fixture.get("sink?sink=billing");
        (page["findings"][0]["sink"] == "billing" && page["nextRetryAt"].is_string())
            .then_some(page)
    });
    assert_eq!(page["failures"][0]["attempt"]["answer"], "back at noon");
    let destination = page["sink"]["destination"].as_str().expect("text");
    assert!(destination.contains(&fixture.receiver.address.to_string()), "{destination}");
    let findings = &fixture.get("overview")["findings"];
    assert_eq!(findings.as_array().map(Vec::len), Some(1), "{findings}");
    assert_eq!(fixture.get("sink?sink=archive")["failures"], json!([]));
    assert_eq!(fixture.get("sink?sink=other")["status"], 404);
}

#[test]
fn a_sink_that_mostly_refuses_is_not_green_and_its_chart_shows_the_refusals() {
    // Skipped events raise no problem, so only the outcomes can show that the sink refuses.
    let fixture = Fixture::start_with("on_failure = 'skip'");
    eventually("a refusal is in the chart", || {
        fixture.home.append(&[("a", "Refund")]);
        std::thread::sleep(std::time::Duration::from_millis(500));
        let point = fixture.get("overview")["sinks"][1]["points"].as_array()?.last()?.clone();
        (point["refusalRate"].as_f64()? > 0.0 && point["retryRate"] == 0.0).then_some(())
    });
    let overview = fixture.get("overview");
    assert_eq!([0, 1].map(|at| &overview["sinks"][at]["isFailing"]), [false, true]);
    assert_eq!(overview["sinks"][1]["state"], "flowing");
    let (_, page) = fixture.call(VIEWER, "GET /", "");
    assert!(page.contains("badge bad\">failing<") && !page.contains("verdict good"), "{page}");
    let list = eventually("the list of sinks has both", || {
        fixture.get("consumers")["consumers"].as_array().cloned().filter(|all| all.len() == 2)
    });
    assert_eq!([&list[0]["condition"], &list[1]["condition"]], ["flowing", "failing"]);
    assert!(fixture.call(VIEWER, "GET /consumers", "").1.contains("badge bad\">failing<"));
}

#[test]
fn a_sink_that_refuses_one_event_of_several_stays_green() {
    let fixture = Fixture::start();
    fixture.home.append(&[("a", "Placed"), ("a", "Paid"), ("a", "Refund")]);
    fixture.wait_for_dead_letters("", 1);
    let sink = fixture.get("sink?sink=billing")["sink"].clone();
    assert_eq!([&sink["recentFailures"], &sink["recentAttempts"]], [1, 3]);
    assert_eq!(sink["isFailing"], false);
}
