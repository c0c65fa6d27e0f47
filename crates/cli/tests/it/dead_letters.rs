//! What a sink refuses: seen, sent again, given up, dropped.

use rustix::process::Signal;

use crate::harness::{Home, Receiver, RunningProcess, eventually};

fn format_config(receiver: &Receiver) -> String {
    format!(
        "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\nkind = \"webhook\"\n\
         url = \"http://{}/\"\nallow_private = true\nunsigned = true\n\n\
         [admin]\nlisten = \"off\"\n",
        receiver.address
    )
}

/// A relay whose receiver refused the second of key a's three events.
fn with_a_parked_key() -> (Home, Receiver, RunningProcess) {
    let home = Home::with_outbox();
    let receiver = Receiver::start();
    receiver.refuse_bodies_with(Some("Second"));
    home.write("postrider.toml", format_config(&receiver));
    let relay = home.start(&["run"]);
    home.append(&[("a", "First"), ("a", "Second"), ("a", "Third"), ("b", "Other")]);
    eventually("two letters and two deliveries", || {
        let letters = home.postrider(&["dead-letters", "list", "--json"]).expect(0).json_lines();
        (letters.len() == 2 && receiver.accepted().len() == 2).then_some(())
    });
    (home, receiver, relay)
}

#[test]
fn verify_counts_parked_waiting_and_dropped_letters() {
    let (home, _receiver, _relay) = with_a_parked_key();
    let verify = || home.postrider(&["verify", "--json"]).expect(0).json()["consumers"][0].clone();
    eventually("the checkpoints pass all events", || (verify()["passed"] == 4).then_some(()));
    assert_eq!(verify()["result"], "balanced");
    home.postrider(&["dead-letters", "drop", "--all", "--yes"]).expect(0);
    assert_eq!(verify()["result"], "balanced");
}

#[test]
fn a_refused_event_holds_back_its_key_until_it_is_requeued() {
    let (home, receiver, relay) = with_a_parked_key();
    let letters = home.postrider(&["dead-letters", "list", "--json"]).expect(0).json_lines();
    assert_eq!((&letters[0]["state"], &letters[0]["type"]), (&"parked".into(), &"Second".into()));
    assert_eq!((&letters[1]["state"], &letters[1]["type"]), (&"waiting".into(), &"Third".into()));
    assert!(letters[0]["reason"].as_str().is_some_and(|reason| reason.contains("422")));
    let id = letters[0]["id"].to_string();

    let shown = home.postrider(&["dead-letters", "show", &id]).expect(0).out;
    assert!(shown.contains("Second") && !shown.contains("{\"of\""), "{shown}");
    let shown = home.postrider(&["dead-letters", "show", &id, "--payload"]).expect(0).out;
    assert!(shown.contains("{\"of\":\"Second\"}"), "{shown}");
    // The letters are counted once the first checkpoint has passed them.
    eventually("status asks for a person", || {
        let status = home.postrider(&["status"]).expect(0).out;
        let text = "attention: there are 2 dead letters, and the parked ones need an operator";
        status.contains(text).then_some(())
    });

    // What waits goes on by itself, and a consumer at work can't be forgotten.
    let none = home.postrider(&["dead-letters", "requeue", "--state", "waiting"]).expect(0).out;
    assert_eq!(none, "0 requeued: the filter selects no dead letter that is parked or skipped\n");
    let args = ["consumers", "remove", "webhook", "--yes"];
    home.postrider(&args).expect(1).expect_stderr(&["still active", "stop its relays"]);

    receiver.refuse_bodies_with(None);
    let done = home.postrider(&["dead-letters", "requeue", "--key", "a"]).expect(0);
    assert!(done.out.contains("1 requeued"), "{}", done.out);
    eventually("the key goes on", || (receiver.accepted().len() == 4).then_some(()));
    let accepted = receiver.accepted();
    let of_a: Vec<_> = accepted
        .iter()
        .map(|delivery| delivery.body.as_str())
        .filter(|body| !body.contains("Other"))
        .collect();
    assert_eq!(of_a, ["{\"of\":\"First\"}", "{\"of\":\"Second\"}", "{\"of\":\"Third\"}"]);
    let resent = accepted.iter().find(|delivery| delivery.body.contains("Second"));
    assert_eq!(resent.map(|d| d.id.as_str()), letters[0]["eventId"].as_str(), "the id is kept");
    eventually("the sum holds", || {
        let status = home.postrider(&["status", "--json"]).expect(0).json();
        let sink = &status["consumers"][0];
        (sink["published"] == 4 && sink["appended"] == 4 && sink["parked"] == 0).then_some(())
    });
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
fn a_skipped_event_stays_visible_and_a_dropped_one_is_counted() {
    let (home, receiver, relay) = with_a_parked_key();
    let done = home.postrider(&["dead-letters", "skip", "--state", "parked", "--yes"]).expect(0);
    assert!(done.out.contains("1 skipped"), "{}", done.out);
    eventually("the key goes on", || (receiver.accepted().len() == 3).then_some(()));
    let skipped = ["dead-letters", "list", "--state", "skipped", "--json"];
    let letters = home.postrider(&skipped).expect(0).json_lines();
    assert_eq!(letters.len(), 1);

    let id = letters[0]["id"].to_string();
    home.postrider(&["dead-letters", "drop", "--id", &id]).expect(2);
    home.postrider(&["dead-letters", "drop", "--id", &id, "--yes"]).expect(0);
    home.postrider(&["dead-letters", "drop", "--id", &id, "--yes"]).expect(1);
    home.postrider(&["dead-letters", "show", &id]).expect(1);
    eventually("the sum holds", || {
        let status = home.postrider(&["status", "--json"]).expect(0).json();
        let sink = &status["consumers"][0];
        (sink["published"] == 3 && sink["dropped"] == 1 && sink["appended"] == 4).then_some(())
    });
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[test]
fn a_requeue_takes_a_skipped_event_only_if_it_is_told_to() {
    let (home, receiver, _relay) = with_a_parked_key();
    home.postrider(&["dead-letters", "skip", "--all", "--yes"]).expect(0);
    eventually("the key goes on", || (receiver.accepted().len() == 3).then_some(()));
    let parked = home.postrider(&["dead-letters", "requeue", "--key", "a", "--state", "parked"]);
    assert!(parked.out.starts_with("0 requeued") && !parked.err.contains("skipped"));
    for filter in ["--key=a", "--all"] {
        let plain = home.postrider(&["dead-letters", "requeue", filter]).expect(0);
        assert!(plain.out.starts_with("0 requeued"), "{}", plain.out);
        plain.expect_stderr(&["left out: 1 skipped", "--id"]);
    }
    let by_id = home.postrider(&["dead-letters", "requeue", "--id=1", "--dry-run"]).expect(0);
    assert_eq!(by_id.out, "1 would be requeued\n");
    let told = home.postrider(&["dead-letters", "requeue", "--state", "skipped"]).expect(0);
    assert_eq!(told.out, "1 requeued\n");
    told.expect_stderr(&["1 had been skipped"]);
}

#[test]
fn a_resume_leaves_an_event_parked_that_the_receiver_refused() {
    let (home, _receiver, _relay) = with_a_parked_key();
    let list = || home.postrider(&["dead-letters", "list", "--json"]).expect(0).json_lines();
    let before = list();
    home.postrider(&["resume", "--key", "a"]).expect(0);
    home.postrider(&["pause", "--key", "a"]).expect(0);
    home.postrider(&["resume", "--key", "a"]).expect(0);
    assert_eq!(list(), before);
}

#[test]
fn a_replay_does_not_overtake_a_parked_event() {
    let (home, receiver, relay) = with_a_parked_key();
    let out = home.postrider(&["replay", "--from", "oldest"]).expect(1).out;
    assert!(receiver.accepted().iter().all(|delivery| !delivery.body.contains("Third")));
    assert_eq!(out.matches("a dead letter blocks this event's key").count(), 3, "{out}");
    assert!(out.contains("1 of 4 matching events published"), "{out}");
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

#[cfg(all(feature = "postgres", feature = "webhook"))]
#[test]
#[ignore = "needs: postgres"]
fn no_requeue_lets_a_key_pass_its_unreadable_event() {
    use postrider_servers::postgres::{Version, shared};

    let database = shared(Version::V15).expect("a database");
    let receiver = Receiver::start();
    let home = Home::new();
    let source = format!("kind = 'postgres-feed'\nurl = '{}'", database.url());
    crate::once::configure(&home, &source, &receiver);
    home.postrider(&["init"]).expect(0);
    // Key a begins with an unreadable event. Key b has one behind an event that is refused.
    let fill = "CREATE TABLE t (id bigserial, key text, topic text, type text, payload text);
        SELECT postrider.adopt_table('t', add_columns => true);
        INSERT INTO t (key, topic, type, payload) VALUES ('a', 't', NULL, '\"#1#\"'),
            ('a', 't', 'T', '\"#2#\"'), ('b', 't', 'T', '\"#3#\"'), ('b', 't', NULL, '\"#4#\"'),
            ('b', 't', 'T', '\"#5#\"')";
    database.psql(fill).expect("filled");
    crate::once::configure(&home, &format!("{source}\noutbox = 't'"), &receiver);
    let run = |code| {
        home.postrider(&["run", "--once"]).expect(code);
        crate::once::list_numbers(&receiver)
    };
    receiver.refuse_bodies_with(Some("#3#"));
    assert_eq!(run(6), [0; 0]);
    receiver.refuse_bodies_with(None);

    let requeue = ["dead-letters", "requeue", "--state", "parked"];
    let planned = home.postrider(&[&requeue[..], &["--dry-run"]].concat()).expect(0);
    assert!(planned.out.contains("1 would be requeued"), "{}", planned.out);
    let done = home.postrider(&requeue).expect(0);
    let said = done.out + &done.err;
    for part in ["1 requeued", "2 dead letters", "unreadable", "dead-letters skip --id"] {
        assert!(said.contains(part), "{said}");
    }
    assert_eq!(run(6), [3]);

    for (key, expected) in [("a", &[3, 2][..]), ("b", &[3, 2, 5])] {
        home.postrider(&["dead-letters", "skip", "--key", key, "--yes"]).expect(0);
        assert_eq!(run(if key == "a" { 6 } else { 0 }), expected);
    }
}
