//! The doctor's findings that need a running relay, and `--fix`.
//!
//! Invariant: a relay's state is awaited, never assumed after a time.

use postrider_store_sqlite::rusqlite::Connection;

use super::installation::{
    Installation, SECRET, SQLITE, TO_FILE, assert_says, extract_between, format_config, stop,
};
use crate::harness::{Home, Receiver, eventually};

fn start() -> Installation {
    let installation = Installation::new(Home::with_outbox());
    installation.configure(SQLITE, TO_FILE);
    installation
}

pub(super) fn describe_webhook(address: std::net::SocketAddr) -> String {
    format!(
        "kind = 'webhook'\nallow_private = true\nsigning_keys = ['file:key']\nurl = 'http://{address}/'"
    )
}

#[test]
fn causes_in_controls_and_between_relays_are_named() {
    let installation = start();
    installation.home.append(&[("a", "First")]);
    let _first = installation.deliver(1);
    installation.home.postrider(&["pause", "--sink", "jsonl"]).expect(0);
    installation.run_shell(extract_between(
        &installation.expect("controls.paused"),
        "postrider resume",
        " ends the pause",
    ));
    installation.await_clean();

    installation.configure(SQLITE, &format!("{TO_FILE}\nmax_attempts = 3"));
    installation.await_finding("relays.reload");
    // A file has one writer, and paths are no part of the comparison.
    let other = format_config(SQLITE, "kind = 'jsonl'\npath = 'other.jsonl'\nmax_attempts = 3");
    installation.home.write("other.toml", other);
    let _second = installation.home.start(&["run", "--config", "other.toml"]);
    installation.await_finding("relays.configurations");
    installation.run_shell(extract_between(
        &installation.expect("relays.configurations"),
        "postrider reload",
        "",
    ));
    installation.await_clean();
    assert_eq!(installation.expect_healthy().get("relays.reload", "result"), "passed");

    let database = Connection::open(installation.home.path("app.db")).expect("opened");
    database.busy_timeout(crate::harness::DEADLINE).expect("set");
    let change = |kind: &str, to: &str| {
        let first =
            format!("name = (SELECT min(name) FROM postrider_record WHERE kind = '{kind}')");
        let sql = format!("UPDATE postrider_record SET content = {to} WHERE {first}");
        database.execute_batch(&sql).expect(&sql);
    };
    // A relay that has just reloaded may still write its report, which undoes the change.
    eventually("the versions differ", || {
        change("relay", "json_set(content, '$.setup.version', '9')");
        let report = installation.examine();
        matches!(report.list_alarms()[..], [one] if one["id"] == "relays.versions").then_some(())
    });
    change("wanted", "'torn'");
    installation.expect("controls.read");
}

#[test]
fn a_halted_sink_is_named() {
    let installation = start();
    let receiver = Receiver::start();
    installation.write_with_mode("key", &format!("whsec_{}", "QUJD".repeat(11)), 0o600);
    let sink = format!("{}\non_failure = 'halt'", describe_webhook(receiver.address));
    receiver.refuse_bodies_with(Some("First"));
    installation.home.append(&[("a", "First")]);
    let (relay, _) = installation.start_listening(":", SQLITE, &sink);
    let report = installation.await_finding("relay.halted");
    assert_says(report.get("relay.halted", "remedy"), "reported cause, then restart the relay");
    receiver.refuse_bodies_with(None);
    drop(relay);
    let (relay, _) = installation.start_listening(":", SQLITE, &sink);
    eventually("the event arrives", || receiver.accepted().pop());
    installation.await_clean();
    assert_eq!(installation.expect_healthy().get("relay.halted", "result"), "passed");
    stop(relay);
}

#[test]
fn fix_asks_first_does_only_what_is_safe_and_is_recorded() {
    let installation = start();
    let sinks = "kind = 'jsonl'\npath = 'out/events'\n\
                 [[sink]]\nname = 'deep'\nkind = 'jsonl'\npath = 'no/mount/events'";
    let admin = "listen = 'off'\nviewer_token = 'file:token'";
    let config = format_config(SQLITE, sinks).replace("listen = 'off'", admin);
    installation.home.write("postrider.toml", config);
    installation.write_with_mode("token", &SECRET.repeat(5), 0o644);
    let out = installation.home.postrider(&["init"]).expect(0).out;
    assert!(out.contains("[config.file-mode]"), "{out}");
    let relay = installation.home.start(&["run"]);
    assert!(relay.wait_for_line("is open to all users").contains("config.file-mode"));
    drop(relay);

    installation
        .home
        .postrider(&["doctor", "--fix"])
        .expect(2)
        .expect_stderr(&["create the folder", "--yes"]);
    assert!(!installation.home.path("out").exists());
    let report =
        installation.home.postrider(&["doctor", "--fix", "--yes", "--json"]).expect(1).json();
    assert_eq!(report["fixed"].as_array().map(Vec::len), Some(2), "{}", report["fixed"]);
    installation.expect("file.folder");
    assert!(installation.home.path("out").is_dir() && !installation.home.path("no").exists());
    assert!(
        installation
            .home
            .postrider(&["history"])
            .expect(0)
            .out
            .contains("remove other users' access")
    );
}
