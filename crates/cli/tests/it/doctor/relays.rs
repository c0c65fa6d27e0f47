//! Causes that need a running relay, and `--fix`.
//!
//! What lives here: these causes, with SQLite as the source. What does not: those of PostgreSQL.
//! Invariant: a relay's state is awaited, never assumed after a time.

use std::io::{Read, Write};
use std::net::TcpListener;

use postrider_store_sqlite::rusqlite::Connection;

use super::patient::{Patient, SECRET, SQLITE, TO_FILE, cut, format_config, stop};
use crate::harness::{Home, Receiver, Running, address_in, eventually};

fn start() -> Patient {
    let patient = Patient::new(Home::with_outbox());
    patient.configure(SQLITE, TO_FILE);
    patient
}

/// Waits until a check has a result, and returns its remedy.
#[track_caller]
fn await_finding(patient: &Patient, id: &str) -> String {
    eventually(id, || {
        let found = patient.examine().0.into_iter().find(|one| one["id"] == id)?;
        std::thread::sleep(std::time::Duration::from_millis(300));
        found["remedy"].as_str().map(str::to_owned)
    })
}

/// Starts a relay with an admin listener, and tells the doctor where it is.
fn start_with_listener(patient: &Patient, sink: &str) -> Running {
    let write = |listen: &str| {
        patient.home.write("postrider.toml", format_config(SQLITE, sink).replace("off", listen));
    };
    write("127.0.0.1:0");
    let relay = patient.home.start(&["run"]);
    write(&address_in(&relay.line_with("metrics and health at")).to_string());
    relay
}

fn describe_webhook(address: std::net::SocketAddr) -> String {
    format!(
        "kind = 'webhook'\nallow_private = true\nsigning_keys = ['file:key']\nurl = 'http://{address}/'"
    )
}

#[test]
fn causes_in_controls_and_between_relays_are_named() {
    let patient = start();
    patient.home.append(&[("a", "First")]);
    let _first = patient.deliver(1);
    patient.home.postrider(&["pause", "--sink", "jsonl"]).expect(0);
    patient.run_shell(cut(&patient.expect("controls.paused"), "postrider resume", ""));
    patient.await_clean();

    patient.configure(SQLITE, &format!("{TO_FILE}\nmax_attempts = 3"));
    await_finding(&patient, "relays.reload");
    // A file has one writer, and paths are no part of the comparison.
    let other = format_config(SQLITE, "kind = 'jsonl'\npath = 'other.jsonl'\nmax_attempts = 3");
    patient.home.write("other.toml", other);
    let _second = patient.home.start(&["run", "--config", "other.toml"]);
    await_finding(&patient, "relays.configurations");
    patient.run_shell(cut(&patient.expect("relays.configurations"), "postrider reload", ""));
    patient.await_clean();
    assert_eq!(patient.expect_healthy().get("relays.reload", "result"), "passed");

    let database = Connection::open(patient.home.path("app.db")).expect("opened");
    database.busy_timeout(crate::harness::DEADLINE).expect("set");
    let change_newest = |to: &str| {
        let newest = "number = (SELECT max(number) FROM postrider_history)";
        let sql = format!("UPDATE postrider_history SET entry = {to} WHERE {newest}");
        database.execute_batch(&sql).expect(&sql);
    };
    change_newest("replace(entry, '\"version ', '\"version 9')");
    patient.expect("relays.versions");
    change_newest("'torn'");
    patient.expect("controls.read");
}

#[test]
fn a_halted_sink_is_named() {
    let (patient, receiver) = (start(), Receiver::start());
    patient.write_with_mode("key", &format!("whsec_{}", "QUJD".repeat(11)), 0o600);
    let sink = format!("{}\non_failure = 'halt'", describe_webhook(receiver.address));
    receiver.refuse_bodies_with(Some("First"));
    patient.home.append(&[("a", "First")]);
    let relay = start_with_listener(&patient, &sink);
    assert!(await_finding(&patient, "relay.halted").contains("restart the relay"));
    receiver.refuse_bodies_with(None);
    drop(relay);
    let relay = start_with_listener(&patient, &sink);
    eventually("the event arrives", || receiver.accepted().pop());
    patient.await_clean();
    assert_eq!(patient.expect_healthy().get("relay.halted", "result"), "passed");
    stop(relay);
}

#[test]
fn a_long_retry_after_is_named() {
    let patient = start();
    patient.write_with_mode("key", &format!("whsec_{}", "QUJD".repeat(11)), 0o600);
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let sink = describe_webhook(listener.local_addr().expect("bound"));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let answer = "HTTP/1.1 429 Slow\r\nretry-after: 86400\r\ncontent-length: 0\r\n\
                          connection: close\r\n\r\n";
            let _ = stream.read(&mut [0; 4096]).and_then(|_| stream.write_all(answer.as_bytes()));
            let _ = stream.read_to_end(&mut Vec::new());
        }
    });
    patient.home.append(&[("a", "First")]);
    let relay = start_with_listener(&patient, &sink);
    relay.line_with("the sink asked for a pause");
    // The relay is ready for the first 20 s of a pause.
    std::thread::sleep(std::time::Duration::from_secs(19));
    assert!(await_finding(&patient, "relay.retry-after").contains("restart the relay"));
}

#[test]
fn fix_asks_first_does_only_what_is_safe_and_is_recorded() {
    let patient = start();
    let sinks = "kind = 'jsonl'\npath = 'out/events'\n\
                 [[sink]]\nname = 'deep'\nkind = 'jsonl'\npath = 'no/mount/events'";
    let admin = "listen = 'off'\nviewer_token = 'file:token'";
    let config = format_config(SQLITE, sinks).replace("listen = 'off'", admin);
    patient.home.write("postrider.toml", config);
    patient.write_with_mode("token", &SECRET.repeat(5), 0o644);
    let out = patient.home.postrider(&["init"]).expect(0).out;
    assert!(out.contains("[config.file-mode]"), "{out}");
    let relay = patient.home.start(&["run"]);
    assert!(relay.line_with("is open to all users").contains("config.file-mode"));
    drop(relay);

    patient.home.postrider(&["doctor", "--fix"]).expect(2).err_has(&["create the folder", "--yes"]);
    assert!(!patient.home.path("out").exists());
    let report = patient.home.postrider(&["doctor", "--fix", "--yes", "--json"]).expect(1).json();
    assert_eq!(report["fixed"].as_array().map(Vec::len), Some(2), "{}", report["fixed"]);
    patient.expect("file.folder");
    assert!(patient.home.path("out").is_dir() && !patient.home.path("no").exists());
    assert!(patient.home.postrider(&["history"]).expect(0).out.contains("deny other users"));
}
