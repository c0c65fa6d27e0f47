//! `skip`, and what it says of its event.
//!
//! Invariant: a skip that the command has accepted keeps its event from the sink.

use postrider_servers::postgres::{Options, Version, shared};
use serde_json::Value;

use super::{QUIET, SQLITE, append_to, configure, format_file_sink, start, stop, wait_for};
use crate::harness::{Home, Receiver, eventually};

fn list_events(home: &Home) -> Vec<Value> {
    home.postrider(&["tail", "--from=oldest", "--no-follow", "--json"]).expect(0).json_lines()
}

/// Returns the words of the command that skips `event`.
fn name_skip(event: &Value) -> Vec<&str> {
    let [partition, position] = ["partition", "position"].map(|name| event[name].as_str());
    let (partition, position) = partition.zip(position).expect("a place");
    vec!["skip", "--partition", partition, "--position", position, "--reason", "ticket"]
}

fn count_waiting(home: &Home) -> usize {
    home.postrider(&["status"]).expect(0).out.matches("waits for a relay").count()
}

fn configure_refusing(source: &str, receiver: &Receiver) -> Home {
    let address = receiver.address;
    let sink = format!("[[sink]]\nkind = 'webhook'\nurl = 'http://{address}/'\n");
    receiver.refuse_bodies_with(Some("Refused"));
    configure(&[source, &sink, "from = 'oldest'\nallow_private = true\nunsigned = true\n", QUIET])
}

#[test]
fn a_position_is_skipped_before_it_is_read_while_it_waits_and_after_it_is_parked() {
    let receiver = Receiver::start();
    let home = configure_refusing(SQLITE, &receiver);
    home.append(&[("k", "Unwanted"), ("k", "Refused"), ("k", "Behind"), ("k", "Last")]);
    let events = list_events(&home);
    let skip = |at: usize| home.postrider(&name_skip(&events[at])).expect(0).out;
    assert!(skip(0).starts_with("the skip waits for a relay"));
    let (relay, _) = start(&home);
    let list = |state| home.postrider(&["dead-letters", "list", "--json", "--state", state]);
    eventually("two wait", || (list("waiting").json_lines().len() == 2).then_some(()));
    assert!(skip(2).starts_with("the skip waits for a relay"));
    assert_eq!(count_waiting(&home), 1);
    assert!(skip(1).starts_with("skipped: sink webhook"));
    let last = eventually("the key goes on", || receiver.accepted().pop());
    stop(relay);
    assert!(last.body.contains("Last") && receiver.accepted().len() == 1);
    let skipped = list("skipped").json_lines();
    assert_eq!((skipped.len(), count_waiting(&home)), (3, 0));
    assert!(skipped[0]["reason"].as_str().is_some_and(|reason| reason.contains("(ticket)")));
}

#[test]
fn every_skip_holds_until_it_is_done_or_withdrawn() {
    let home = configure(&[SQLITE, &format_file_sink("a", "a.jsonl"), QUIET]);
    let types = Vec::from_iter((0..25).map(|n| format!("T{n}")));
    home.append(&Vec::from_iter(types.iter().map(|name| ("k", name.as_str()))));
    let events = list_events(&home);
    for event in &events[..24] {
        home.postrider(&name_skip(event)).expect(0);
    }
    let withdraw =
        |at: usize| home.postrider(&[name_skip(&events[at]), vec!["--withdraw"]].concat());
    withdraw(3).expect(0);
    withdraw(3).expect(2).expect_stderr(&["no such skip waits"]);
    assert_eq!(count_waiting(&home), 23);
    home.postrider(&["run", "--once"]);
    wait_for(&home, "a.jsonl", &["T3", "T24"]);
    assert_eq!(count_waiting(&home), 0);
    withdraw(0).expect(2).expect_stderr(&["skipped already", "dead-letters requeue --id"]);

    // The next control clears away the skips that are done, and the sink's removal the rest.
    let count =
        || home.postrider(&["status", "--json"]).json()["controls"].as_array().map(Vec::len);
    home.postrider(&["pause"]).expect(0);
    assert_eq!(count(), Some(1));
    home.postrider(&["resume"]).expect(0);
    home.append(&[("k", "Later")]);
    home.postrider(&name_skip(&list_events(&home)[25])).expect(0);
    assert_eq!(count(), Some(1));
    home.postrider(&["consumers", "remove", "a", "--yes"]).expect(0);
    assert_eq!(count(), Some(0));
}

#[test]
fn thousands_of_skips_leave_room_for_a_pause() {
    let home = configure(&[SQLITE, &format_file_sink("a", "a.jsonl"), QUIET]);
    home.append(&[("k", "Unwanted"); 2]);
    let events = list_events(&home);
    home.postrider(&name_skip(&events[0])).expect(0);
    let file = rusqlite::Connection::open(home.path("app.db")).expect("opened");
    let sql = "WITH RECURSIVE copy (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM copy
            WHERE n < (SELECT 800000 / length(content -> '$.controls[0]') FROM postrider_record))
        UPDATE postrider_record SET content = json_set(content, '$.controls',
            (SELECT json_group_array(json(skip)) FROM copy,
                (SELECT content -> '$.controls[0]' AS skip FROM postrider_record)))
        RETURNING json_array_length(content, '$.controls')";
    assert!(file.query_row(sql, [], |row| row.get::<_, i64>(0)).expect("copied") > 4_000);
    home.postrider(&name_skip(&events[1])).expect(1).expect_stderr(&["no room", "withdraw"]);
    home.postrider(&["pause"]).expect(0);
}

fn refuse_needless_skips(source: &str, append: impl Fn(&Home, &str)) {
    let home = configure(&[source, &format_file_sink("a", "a.jsonl"), QUIET]);
    append(&home, "Delivered");
    home.postrider(&["run", "--once"]).expect(0);
    append(&home, "Pending");
    let events =
        eventually("both can be read", || Some(list_events(&home)).filter(|it| it.len() == 2));
    let history = home.postrider(&["history"]).out;
    home.postrider(&name_skip(&events[0])).expect(2).expect_stderr(&["already delivered"]);
    for event in &events {
        let (index, count) =
            event["partition"].as_str().and_then(|it| it.split_once('/')).expect("numbered");
        let other = format!("{}/{count}", u8::from(index == "0"));
        let mut words = name_skip(event);
        words[2] = &other;
        home.postrider(&words).expect(2).expect_stderr(&["no such event"]);
    }
    assert_eq!(home.postrider(&["history"]).out, history);
    let answer = home.postrider(&[name_skip(&events[1]), vec!["--json"]].concat()).expect(0).json();
    assert_eq!(answer["result"], "waits");
}

#[test]
fn a_skip_of_a_delivered_or_missing_event_is_refused_on_sqlite() {
    refuse_needless_skips(SQLITE, |home, event_type| home.append(&[("k", event_type)]));
}

#[test]
#[ignore = "needs: postgres"]
fn a_skip_of_a_delivered_or_missing_event_is_refused_on_postgres() {
    let database = shared(Version::V15).expect("a server");
    let source = format!("[source]\nkind = 'postgres-feed'\nurl = '{}'\n", database.url());
    refuse_needless_skips(&source, |_, event_type| append_to(&database, "k", event_type));
}

#[test]
#[ignore = "needs: postgres"]
fn a_position_in_the_log_is_skipped_until_it_is_passed() {
    let server = Options::new(Version::V15).setting("wal_level = logical").launch();
    let server = server.expect("a server");
    let database = server.create_database().expect("a database");
    let source = format!("[source]\nkind = 'postgres-wal'\nurl = '{}'\n", database.url());
    let receiver = Receiver::start();
    let home = configure_refusing(&source, &receiver);
    home.postrider(&["run", "--once"]).expect(0);
    receiver.refuse_bodies_with(Some("{}"));
    append_to(&database, "k", "Placed");
    home.postrider(&["run", "--once"]);
    let letters = home.postrider(&["dead-letters", "list", "--json"]).json_lines();
    let skip = name_skip(&letters[0]);
    assert!(home.postrider(&skip).expect(0).out.starts_with("skipped: "));
    home.postrider(&["dead-letters", "drop", "--all", "--yes"]).expect(0);
    home.postrider(&skip).expect(2).expect_stderr(&["already delivered, dropped"]);
    let of_table = list_events(&home);
    let mut skip = name_skip(&of_table[0]);
    skip[2] = "wal";
    home.postrider(&skip).expect(2).expect_stderr(&["no such event"]);
}
