//! The shipped alert rules and dashboard, with Prometheus' own programs.
//!
//! Invariant: every rule is seen both silent and firing.

use std::process::Command;

use postrider_servers::postgres::{Options, Version};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Home, Receiver, parse_address};
use crate::prometheus::{Monitor, RULES, SQLITE_TO_FILE, build_options, eventually_slowly};

const DASHBOARD: &str = include_str!("../../../../packaging/monitoring/dashboard.json");
const RUNBOOK: &str = include_str!("../../../../docs/runbook.md");

/// An alert, a series, its value in health, and a value that raises the alert. `_` is no value.
const CASES: [(&str, &str, &str, &str); 28] = [
    ("RelayDown", "up{job='postrider', instance='b'}", "1", "0"),
    ("NobodyDelivers", "up{job='other-postrider'}", "1", "_"),
    ("NotReady", "postrider_ready", "1", "0"),
    ("SourceStalled", "postrider_source_state", "0", "1"),
    ("NoProgress", "postrider_seconds_since_progress", "20", "21"),
    ("CheckpointsFailing", "postrider_checkpoint_failing_seconds", "0", "1"),
    ("SinkOutage", "postrider_sink_state", "0", "1"),
    ("SinkHalted", "postrider_sink_state", "0", "2"),
    ("RowsUnaccounted", "postrider_rows_unaccounted", "0", "1"),
    ("LagHigh", "postrider_lag_seconds", "300", "301"),
    ("EventsOverdue", "postrider_later_overdue_seconds", "300", "301"),
    ("RetentionBehind", "postrider_retention_behind", "0", "1"),
    ("DeadLetters", "postrider_dead_letters", "0", "1"),
    ("ManyParked", "postrider_parked_alarm", "0", "1"),
    ("SlotUnusable", "postrider_wal_slot_state", "0", "1"),
    ("SlotNearlyLost", "postrider_wal_retained_bytes", "300", "301"),
    ("WritesBlocked", "postrider_tables_blocked", "0", "1"),
    ("TablesNotCaptured", "postrider_tables_not_captured{reason='unpublished'}", "0", "1"),
    ("MirrorBehind", "postrider_wal_mirror_behind_seconds", "300", "301"),
    ("EventsExpireSoon", "postrider_seconds_until_unsent_event_expires", "86400", "86399"),
    ("EventsExpired", "postrider_cosmos_events_expired_total", "_", "1"),
    ("VersionsDiffer", "postrider_build_commit_info{commit='b'}", "_", "1"),
    ("Paused", "postrider_pauses", "0", "1"),
    ("Drained", "postrider_drained", "0", "1"),
    ("NeedsAttention", "postrider_problems", "0", "1"),
    ("MemberFailing", "postrider_member_failing{member='acme'}", "0", "1"),
    ("MembersWaiting", "postrider_fleet_waiting_seconds", "300", "301"),
    ("FleetProblem", "postrider_fleet_problems", "0", "1"),
];

fn describe_case((alert, series, healthy, faulty): (&str, &str, &str, &str)) -> Value {
    let values = [[healthy; 65], [faulty; 65]].concat().join(" ");
    let firing = "count by (alertname) (ALERTS{alertstate='firing'})";
    let alone = json!([{"labels": format!("{{alertname='Postrider{alert}'}}"), "value": 1}]);
    json!({
        "name": alert,
        "interval": "1m",
        "input_series": [
            {"series": series, "values": values},
            {"series": "postrider_wal_safe_bytes", "values": "100+0x130"},
            {"series": "up{job='postrider', instance='a'}", "values": "1+0x130"},
            {"series": "postrider_build_commit_info{commit='a'}", "values": "1+0x130"},
        ],
        "promql_expr_test": [
            // The first bad value alone wakes nobody.
            {"expr": firing, "eval_time": "65m", "exp_samples": []},
            {"expr": firing, "eval_time": "129m", "exp_samples": alone},
        ],
    })
}

#[test]
#[ignore = "slow, needs: prometheus"]
fn each_rule_fires_alone_on_its_cause_and_has_a_section_in_the_runbook() {
    let alerts = RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: Postrider"));
    let sections = RUNBOOK.lines().filter_map(|line| line.strip_prefix("## Postrider"));
    let names = CASES.map(|case| case.0);
    assert_eq!(alerts.collect::<Vec<_>>(), names);
    assert_eq!(sections.collect::<Vec<_>>(), names);
    let home = Home::new();
    home.write("alerts.yml", RULES);
    let tests = json!({"rule_files": ["alerts.yml"], "tests": CASES.map(describe_case)});
    home.write("tests.yml", tests.to_string());
    let example = RUNBOOK.split("```yaml").nth(1).and_then(|rest| rest.split("```").next());
    home.write("prometheus.yml", example.expect("an example"));
    for arguments in [["check", "config", "prometheus.yml"], ["test", "rules", "tests.yml"]] {
        let mut promtool = Command::new("promtool");
        let done = promtool.args(arguments).current_dir(home.path("")).output().expect("promtool");
        let said = [done.stdout, done.stderr].concat();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&said));
    }
}

/// Returns the queries of all panels, as Grafana would send them.
fn list_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let fill = |target: &Value| {
        let query = target["expr"].as_str().expect("a query");
        query.replace("$job", "postrider").replace("$sink", ".*").replace("$__rate_interval", "1m")
    };
    targets.map(fill).collect()
}

/// Appends events until every query of the dashboard has returned a number.
fn check_dashboard(monitor: &Monitor, append: impl Fn()) {
    let mut queries = list_queries();
    assert!(queries.len() >= 30);
    eventually_slowly("every query returns data", || {
        append();
        queries.retain(|query| monitor.query(query).iter().all(|one| one["value"][1] == "NaN"));
        queries.is_empty()
    });
}

#[test]
#[ignore = "slow, needs: postgres, prometheus"]
fn a_relay_fills_the_dashboard_and_its_faults_raise_alerts() {
    let server = Options::new(Version::V18).launch().expect("a server");
    let run = |sql: &str| server.psql("postgres", sql).expect(sql);
    run("ALTER SYSTEM SET max_slot_wal_keep_size = '1TB'");
    run("SELECT pg_reload_conf()");
    let home = Home::new();
    let receiver = Receiver::start();
    let config = format!(
        "[source]\nkind = 'postgres-wal'\nurl = '{}'\n[admin]\nlisten = '127.0.0.1:0'\n[[sink]]\n\
         kind = 'webhook'\nurl = 'http://{}/'\nallow_private = true\nunsigned = true\n\
         from = 'oldest'",
        server.url("postgres", "postgres"),
        receiver.address
    );
    home.write("postrider.toml", config);
    let relay = home.start(&["run", "--init"]);
    // The log has no reads to measure, so a relay of a feed runs beside it.
    let feed = Home::with_outbox();
    feed.write("postrider.toml", SQLITE_TO_FILE);
    let feed_relay = feed.start(&["run"]);
    let admins =
        [&relay, &feed_relay].map(|one| parse_address(&one.wait_for_line("metrics and health")));
    let mut options = build_options(&admins);
    let monitor = Monitor::start_with(&options);
    options.native_histograms = true;
    let native = Monitor::start_with(&options);
    let append = |text: &str, count: u32| {
        let call = format!("postrider.append('k', 't', 'T', '{text}')");
        run(&format!("SELECT {call} FROM generate_series(1, {count})"));
    };
    for monitor in [&monitor, &native] {
        check_dashboard(monitor, || {
            append("Good", 1);
            feed.append(&[("k", "Good")]);
        });
    }
    for name in ["delivery_seconds", "publish_seconds", "read_seconds", "batch_events"] {
        let name = format!("postrider_{name}");
        monitor.wait_for(&format!("{name}_bucket"));
        // The mean lies between the lowest and the highest native bucket.
        native.wait_for(&format!(
            "histogram_quantile(0, {name}) <= (histogram_sum({name}) / histogram_count({name}) \
             <= 1.001 * histogram_quantile(1, {name}))"
        ));
    }
    drop(native);
    monitor.wait_for_quiet();

    receiver.refuse_bodies_with(Some("Bad"));
    // Over 1 % of a minute's events, however many good ones came before.
    monitor.repeat_until_alert("PostriderManyParked", || append("Bad", 10));
    monitor.wait_for_alert("PostriderDeadLetters");
    monitor.wait_for_alert("PostriderNeedsAttention");
    for query in [
        "postrider_failures_total{kind='permanent'} == 1",
        // The refused call delivered nothing.
        "postrider_publish_seconds_count > postrider_delivery_seconds_count",
    ] {
        monitor.wait_for(query);
    }

    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
    monitor.wait_for_alert("PostriderRelayDown");
    assert!(monitor.query("ALERTS{alertname='PostriderNobodyDelivers'}").is_empty());
    drop(feed_relay);
    monitor.wait_for_alert("PostriderNobodyDelivers");
}
