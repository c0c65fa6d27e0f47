//! The stable names of metrics and log events, compared with a running relay.
//!
//! Invariant: what is expected is read from the page.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use postrider_core::TraceContext;
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Home, Receiver, append_traced, eventually, parse_address, send_http};

const PAGE: &str = include_str!("../../../../docs/reference/metrics.md");
const LOG_PAGE: &str = include_str!("../../../../docs/reference/log-events.md");
/// The log events that this file's relay must write.
const EXPECTED_EVENTS: [&str; 11] = [
    "relay_started",
    "lease_acquired",
    "worker_ended",
    "delivery_failed",
    "dead_letter_created",
    "sink_unavailable",
    "sink_recovered",
    "sink_halted",
    "config_reloaded",
    "stop_requested",
    "relay_stopped",
];
const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// Returns the cells of the table that has this first heading.
fn read_table(heading: &str) -> Vec<Vec<&'static str>> {
    let table = PAGE.lines().skip_while(|line| !line.starts_with(&format!("| {heading} |")));
    let rows = table.skip(2).take_while(|line| line.starts_with('|'));
    let split =
        |row: &'static str| row.split('|').skip(1).map(|cell| cell.trim_matches([' ', '`']));
    let rows: Vec<Vec<_>> = rows.map(|row| split(row).collect()).collect();
    assert!(rows.len() > 10);
    rows
}

/// Waits until a relay has exactly the page's metrics, with their types and labels. Names with a
/// part in `absent` belong to other sources or sinks.
pub(crate) fn check_metrics(admin: SocketAddr, absent: &[&str]) {
    let describe = |row: &Vec<&str>| {
        let kind = if row[0].ends_with("_total") {
            "counter"
        } else if row[2].starts_with("histogram") {
            "histogram"
        } else {
            "gauge"
        };
        format!("{} {kind} {}", row[0], row[1])
    };
    let mut rows = read_table("metric");
    // `serve.rs` checks the metrics of the feed, `operate/` those of fleets, and `rabbitmq.rs` that
    // of RabbitMQ.
    let others =
        ["postrider_serve_", "postrider_fleet_", "postrider_member_", "postrider_rabbitmq_"];
    rows.retain(|row| !others.iter().any(|prefix| row[0].starts_with(prefix)));
    rows.retain(|row| !absent.iter().any(|part| row[0].contains(part)));
    let listed: BTreeSet<String> = rows.iter().map(describe).collect();
    let mut last = Vec::new();
    eventually("the page and the relay agree", || {
        let served = list_metrics(&send_http(admin, "GET /metrics", "").1);
        let differences: Vec<String> = listed.symmetric_difference(&served).cloned().collect();
        if differences != last {
            eprintln!("only on the page or only in the relay: {differences:?}");
            last = differences;
        }
        last.is_empty().then_some(())
    });
}

/// Returns the name, the type and the labels of each metric in Prometheus' text.
fn list_metrics(text: &str) -> BTreeSet<String> {
    let describe = |family: &str| {
        let mut lines = family.lines();
        let name_and_kind = lines.next().expect("a name");
        let labels = lines.next().expect("a sample").split(['{', ',']);
        let names = labels.filter_map(|label| Some(label.split_once('=')?.0));
        let names: Vec<&str> = names.filter(|name| *name != "le").collect();
        format!("{name_and_kind} {}", names.join(", "))
    };
    text.split("# TYPE ").skip(1).map(describe).collect()
}

#[test]
fn the_page_has_the_metrics_and_log_events_of_a_running_relay() {
    let home = Home::with_outbox();
    let receiver = Receiver::start();
    receiver.refuse_bodies_with(Some("Bad"));
    let webhook = |name: &str| {
        format!(
            "[[sink]]\nname = '{name}'\nkind = 'webhook'\nurl = 'http://{}/{name}'\n\
             allow_private = true\nunsigned = true\non_failure = '{name}'\n",
            receiver.address
        )
    };
    let config = format!(
        "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = '127.0.0.1:0'\n[log]\n\
         format = 'json'\n[[sink]]\nkind = 'jsonl'\npath = 'out/events.jsonl'\n{}",
        webhook("park")
    );
    home.write("postrider.toml", config.clone() + &webhook("halt"));
    std::fs::create_dir(home.path("out")).expect("a folder");
    let relay = home.start(&["run"]);
    let admin = parse_address(&relay.wait_for_line("metrics and health at"));
    let wait_for_line =
        |part: &str| eventually(part, || relay.output().contains(part).then_some(()));
    let wait_for_sample = |line: &str| {
        eventually(line, || send_http(admin, "GET /metrics", "").1.contains(line).then_some(()));
    };
    let trace = TraceContext::new(format!("00-{TRACE_ID}-00f067aa0ba902b7-01"), None);
    let trace = trace.expect("valid");
    let append =
        |events: &[(&str, &str)]| append_traced(&home.path("app.db"), events, Some(&trace));

    append(&[("bad", "Bad")]);
    wait_for_sample("postrider_published_total{sink=\"jsonl\"} 1\n");
    wait_for_sample("postrider_sink_state{sink=\"halt\"} 2\n");
    let absent = [
        "_wal_",
        "_snapshot_",
        "_table_",
        "_tables_",
        "_rows_",
        "_cosmos_",
        "_expires",
        "_servicebus_",
    ];
    check_metrics(admin, &absent);
    // Waiting for events is no read.
    wait_for_sample("postrider_read_seconds_count{sink=\"jsonl\"} 1\n");

    std::fs::remove_dir_all(home.path("out")).expect("removed");
    append(&[("a", "Good")]);
    wait_for_line("event delivery failed");
    append(&["b", "c", "d", "e"].map(|key| (key, "Good")));
    wait_for_line("the sink has an outage");
    std::fs::create_dir(home.path("out")).expect("a folder");
    wait_for_line("the sink takes events again");

    home.write("postrider.toml", config);
    relay.send_signal(Signal::HUP);
    wait_for_line("configuration reloaded");
    // A removed sink must not keep its alert.
    wait_for_sample("postrider_sink_state{sink=\"halt\"} 0\n");
    relay.send_signal(Signal::TERM);
    wait_for_line("drained and stopped");
    check_log_events(&relay.output());
}

/// Compares the log with the page of log events. Each line that the page lists has its level and
/// no unlisted field. Each of [`EXPECTED_EVENTS`] occurs, with all of its listed fields.
fn check_log_events(log: &str) {
    let lines: Vec<Value> =
        log.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let rows = LOG_PAGE.lines().filter(|row| row.starts_with("| `"));
    let rows: Vec<Vec<&str>> =
        rows.map(|row| row.split('|').skip(1).map(trim_cell).collect()).collect();
    let mut missing = BTreeSet::from(EXPECTED_EVENTS);
    for line in &lines {
        let event = line["event"].as_str().unwrap_or_else(|| panic!("no event in {line}"));
        let Some(row) = rows.iter().find(|row| row[0] == event) else { continue };
        let fields: BTreeSet<&str> =
            line.as_object().expect("an object").keys().map(String::as_str).collect();
        let mut listed: BTreeSet<&str> = row[2]
            .split_terminator(',')
            .map(trim_cell)
            .chain(["timestamp", "level", "target", "message", "event"])
            .collect();
        assert!(fields.is_subset(&listed), "the page lists only {listed:?} for {line}");
        if missing.remove(event) {
            // The missing folder has a code, but not every failure has one.
            listed.retain(|name| {
                *name != "code" || event == "sink_unavailable" || fields.contains(name)
            });
            assert_eq!(fields, listed, "{line}");
        }
        assert_eq!(line["level"], row[1], "{line}");
        assert!(line.get("trace_id").is_none_or(|id| id == TRACE_ID), "{line}");
    }
    assert!(missing.is_empty(), "not logged, or not on the page: {missing:?}");
}

fn trim_cell(cell: &str) -> &str {
    cell.trim_matches([' ', '`'])
}
