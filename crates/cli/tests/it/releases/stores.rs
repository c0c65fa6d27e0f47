//! Stores that a release has filled open whole, and deliver the rest once and in order.
//!
//! Each has a record, `stores/NAME.txt`. Its lines are what the release's commands showed, and the
//! events that had not been delivered.

use std::path::Path;

use postrider_servers::dumps;
use serde_json::{Value, json};

use super::build::{ask, find_freeze_folder, run, start_relay, stop_relay};
use super::cosmos::Account;
use super::frozen::{Release, write};
use super::mysql::MySql;
use super::postgres::Cluster;
use super::receiver::{Receiver, Request};
use super::source::{Event, KEYS, Source};
use super::sqlite::Sqlite;
use crate::harness::{Home, eventually};

const POSTGRES: [&str; 4] =
    ["postgres-feed", "postgres-adopted", "postgres-wal", "postgres-changes"];
const ACCEPTED: &[&str] = KEYS.split_at(4).0;
const REFUSED: &[&str] = KEYS.split_at(4).1;
/// What depends on the time or the server, and not on the stored data.
const UNSTORED: [&str; 2] = ["lagSeconds", "ageSeconds"];
/// The emulator sets these itself at each write.
const UNSTORED_IN_COSMOS: [&str; 4] = ["appendedAt", "oldestPendingAt", "parkedAt", "updatedAt"];

#[test]
#[ignore = "needs: releases, postgres, mysql, cosmos"]
fn sqlite_opens_whole() {
    if let Some(folder) = find_freeze_folder() {
        let home = Home::new();
        let source = Sqlite(&home);
        fill(&home, &source);
        source.add_documents();
        write_record(&home, &source, &folder);
        return dumps::write(&folder, "sqlite.dump", &source.dump());
    }
    for release in Release::list_all() {
        let home = Home::new();
        Sqlite(&home).execute(&dumps::read(&release.name, "sqlite.dump"));
        check(&home, &Sqlite(&home), &release);
    }
}

#[test]
#[ignore = "needs: releases, postgres, mysql, cosmos"]
fn every_source_of_postgres_and_the_mirror_open_whole() {
    if let Some(folder) = find_freeze_folder() {
        let home = Home::new();
        let cluster = Cluster::start();
        cluster.prepare_dump(&home);
        for source in POSTGRES.map(|name| cluster.select_source(name)) {
            if source.is_supported(&home) {
                fill(&home, &source);
                write_record(&home, &source, &folder);
            }
        }
        let mirror = std::fs::read_to_string(home.path("mirror.json")).expect("a mirror");
        write(&folder, "stores/mirror.json", &mirror);
        return cluster.dump(&folder);
    }
    for release in Release::list_all() {
        let home = Home::new();
        home.write("mirror.json", release.read("stores/mirror.json"));
        let cluster = Cluster::restore(&release);
        for name in POSTGRES {
            if release.folder.join(format!("stores/{name}.txt")).exists() {
                check(&home, &cluster.select_source(name), &release);
            }
        }
    }
}

#[test]
#[ignore = "needs: releases, postgres, mysql, cosmos"]
fn mysql_opens_whole() {
    const FILE: &str = "mysql.dump";
    if let Some(folder) = find_freeze_folder() {
        let home = Home::new();
        let source = MySql::start(&home);
        fill(&home, &source);
        source.add_documents();
        write_record(&home, &source, &folder);
        return dumps::write(&folder, FILE, &source.dump());
    }
    for release in
        Release::list_all().iter().filter(|it| it.folder.join("stores/mysql.txt").exists())
    {
        let home = Home::new();
        let source = MySql::start(&home);
        source.restore(&dumps::read(&release.name, FILE));
        check(&home, &source, release);
    }
}

#[test]
#[ignore = "needs: releases, postgres, mysql, cosmos"]
fn cosmos_opens_whole() {
    const FILES: [&str; 2] = ["stores/cosmos-orders.jsonl", "stores/cosmos-leases.jsonl"];
    if let Some(folder) = find_freeze_folder() {
        let home = Home::new();
        let account = Account::start();
        account.add_documents();
        fill(&home, &account);
        write_record(&home, &account, &folder);
        return FILES.iter().zip(account.dump()).for_each(|(to, text)| write(&folder, to, &text));
    }
    for release in Release::list_all() {
        let account = Account::start();
        account.restore(&release.read(FILES[0]), &release.read(FILES[1]));
        check(&Home::new(), &account, &release);
    }
}

/// Writes the configuration. Retention is off, because the frozen events grow old.
fn initialise(home: &Home, source: &dyn Source, receiver: &Receiver) {
    let rest = "[admin]\nlisten = 'off'\n[relay]\nretention = 'off'\n";
    source.configure(home, &format!("{rest}{}", receiver.format_sink("billing")));
    run(home, "init").expect(0);
}

/// Returns the events of each step of [`fill`]. The last two steps stay pending.
fn plan_events() -> [Vec<Event>; 5] {
    let refused: [&[&str]; 5] =
        [&["dropped"], &["skipped"], &["parked"; 3], &["parked"], &["parked"]];
    std::array::from_fn(|step| Event::list(10 * (step + 1), &[ACCEPTED, refused[step]].concat()))
}

/// Leaves delivered and pending events, two raises, and dead letters in every state.
fn fill(home: &Home, source: &dyn Source) {
    let receiver = Receiver::start(REFUSED);
    initialise(home, source, &receiver);
    let events = plan_events();
    let deliver = |step: usize, letters: usize| {
        let relay = start_relay(home);
        wait_for_start(home, source);
        source.append(&events[step]);
        eventually("the events arrive or are parked", || {
            let has_arrived = receiver.list_accepted().len() == ACCEPTED.len() * (step + 1);
            (has_arrived && ask(home, "dead-letters list").len() == letters).then_some(())
        });
        assert_eq!(stop_relay(relay), Some(0));
    };
    deliver(0, 1);
    ask(home, "dead-letters drop --all --yes");
    deliver(1, 1);
    ask(home, "dead-letters skip --all --yes");
    source.raise_partitions(4);
    deliver(2, 4);
    source.append(&events[3]);
    source.raise_partitions(8);
    source.append(&events[4]);
}

/// Waits for the first snapshot of changes, which would otherwise merge the changes of a row.
pub(super) fn wait_for_start(home: &Home, source: &dyn Source) {
    if source.name() == "postgres-changes" {
        eventually("the first snapshot ends", || {
            let all = ask(home, "status").remove(0)["log"]["consumers"].take();
            let is_done = |one: &Value| one["snapshots"] == json!([]) && one["place"].is_string();
            all.as_array().filter(|all| !all.is_empty())?.iter().all(is_done).then_some(())
        });
    }
}

/// Returns what the commands show of the stored data, each value with its kind.
fn show(home: &Home, source: &dyn Source) -> Vec<(&'static str, Value)> {
    let status = ask(home, "status").remove(0);
    let mut shown = vec![("consumers", status["consumers"].clone())];
    // The identity of a container has the emulator's port.
    if source.name() != "cosmos" {
        shown.push(("identity", status["identity"].clone()));
    }
    if let Some(mirror) = status["log"]["mirror"].as_object() {
        shown.push(("mirror", json!([mirror["consumers"], mirror["trouble"]])));
    }
    for letter in ask(home, "dead-letters list") {
        let line = format!("dead-letters show {} --payload", letter["id"]);
        shown.push(("letter", ask(home, &line).remove(0)));
    }
    if status["log"].is_null() {
        let mut events = ask(home, "tail --from oldest --no-follow --payload");
        events.sort_by_key(|event| event["id"].to_string());
        if source.name() == "cosmos" {
            // These positions hold the time and the version of a write.
            events.iter_mut().for_each(|event| event["position"] = "".into());
        }
        shown.extend(events.into_iter().map(|event| ("event", event)));
    }
    shown.extend(source.list_documents().into_iter().map(|text| ("document", text.into())));
    shown
}

fn write_record(home: &Home, source: &dyn Source, folder: &Path) {
    let mut lines = show(home, source);
    for (step, events) in plan_events().iter().enumerate() {
        // A change that is still in the log is in no dump.
        let is_pending = step >= 3 && source.name() != "postgres-changes";
        let is_kept = |key| step < 3 && ["skipped", "parked"].contains(&key);
        let rest = events.iter().filter(|event| is_pending || is_kept(event.key));
        lines.extend(rest.map(|event| ("undelivered", event.payload())));
    }
    let text: Vec<_> = lines.iter().map(|(kind, value)| format!("{kind} {value}\n")).collect();
    write(folder, &format!("stores/{}.txt", source.name()), &text.concat());
}

fn check(home: &Home, source: &dyn Source, release: &Release) {
    let file = format!("stores/{}.txt", source.name());
    let remedy = format!(
        "What a release stored must open whole: releases/{}/{file}. Correct the upgrade, or read \
         the former format too",
        release.name
    );
    eprintln!("{remedy}");
    let record = release.read(&file);
    let lines = record.lines().filter_map(|line| line.split_once(' '));
    let lines = lines.map(|(kind, json)| (kind, serde_json::from_str::<Value>(json).expect(json)));
    let (undelivered, recorded): (Vec<_>, Vec<_>) = lines.partition(|it| it.0 == "undelivered");

    let receiver = Receiver::start(&[]);
    initialise(home, source, &receiver);
    let shown = show(home, source);
    let ignored = if source.name() == "cosmos" { &UNSTORED_IN_COSMOS[..] } else { &[] };
    for ((kind, old), (_, new)) in recorded.iter().zip(&shown) {
        assert!(is_within(old, new, ignored), "{kind} was\n{old}\nbut is now\n{new}\n{remedy}");
    }
    assert_eq!(recorded.len(), shown.len(), "the number of lines differs. {remedy}");

    let parse = |(_, payload): &(&str, Value)| parse_event(payload);
    let later = Event::list(100, &KEYS);
    source.append(&later);
    ask(home, "dead-letters requeue --all --yes");
    let expected = [undelivered.iter().map(parse).collect(), later].concat();
    check_delivery(home, source, &receiver, expected, &remedy);
}

fn parse_event(payload: &Value) -> Event {
    let key = KEYS.into_iter().find(|key| payload["key"] == *key).expect("a known key");
    Event { key, number: serde_json::from_value(payload["n"].clone()).expect("a number") }
}

fn check_delivery(
    home: &Home,
    source: &dyn Source,
    receiver: &Receiver,
    mut expected: Vec<Event>,
    remedy: &str,
) {
    let relay = start_relay(home);
    eventually("the rest arrives", || {
        (receiver.list_accepted().len() >= expected.len()).then_some(())
    });
    eventually("nothing is pending or parked", || {
        let totals = &ask(home, "status")[0]["consumers"][0];
        (totals["pending"].as_u64().unwrap_or(0) == 0 && totals["parked"] == 0).then_some(())
    });
    assert_eq!(stop_relay(relay), Some(0));
    let decode = |request: &Request| {
        let body: Value = serde_json::from_str(&request.body).expect("JSON");
        if source.name() == "postgres-changes" {
            return parse_event(&body["after"]);
        }
        let event = parse_event(&body);
        assert_eq!(request.body, event.payload().to_string(), "{remedy}");
        assert_eq!(request.headers["webhook-id"], event.id(), "{remedy}");
        assert_eq!(event.headers()["tenant"], request.headers["postrider-header-tenant"]);
        event
    };
    let mut arrived: Vec<_> = receiver.list_accepted().iter().map(decode).collect();
    // The sort is stable, so each key keeps its order.
    arrived.sort_by_key(|event| event.key);
    expected.sort_by_key(|event| event.key);
    assert_eq!(arrived, expected, "events are lost, repeated or out of order. {remedy}");
}

/// Returns whether `new` has every value of `old`. It may have more fields.
fn is_within(old: &Value, new: &Value, ignored: &[&str]) -> bool {
    match (old, new) {
        (Value::Object(old), Value::Object(_)) => old.iter().all(|(name, old)| {
            [&UNSTORED[..], ignored].concat().contains(&name.as_str())
                || is_within(old, &new[name], ignored)
        }),
        (Value::Array(old), Value::Array(new)) => {
            old.len() == new.len() && old.iter().zip(new).all(|(a, b)| is_within(a, b, ignored))
        }
        _ => old == new,
    }
}
