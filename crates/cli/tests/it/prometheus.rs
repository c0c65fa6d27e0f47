//! A real Prometheus that scrapes relays and evaluates the shipped alert rules.
//!
//! Invariant: the rules are the shipped ones, changed by nothing but [`shorten_rules`].

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use postrider_servers::prometheus::{Options, Prometheus};
use serde_json::Value;

use crate::harness::{DEADLINE, eventually, send_http};

pub(crate) const RULES: &str = include_str!("../../../../packaging/monitoring/alerts.yml");
/// The configuration of the cheapest relay that can be scraped.
pub(crate) const SQLITE_TO_FILE: &str = "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\n\
    listen = '127.0.0.1:0'\n[[sink]]\nkind = 'jsonl'\npath = 'events.jsonl'\n";

pub(crate) struct Monitor {
    _server: Prometheus,
    address: SocketAddr,
    interval: Duration,
}

/// Returns whether faults must last as long as the shipped rules demand.
fn has_shipped_rules() -> bool {
    std::env::var_os("POSTRIDER_SHIPPED_RULES").is_some()
}

/// Returns the rules with each `for` as 2 s, and each limit of 300 s as 3 s.
fn shorten_rules() -> String {
    let shorten = |line: &str| match line.split_once(" for: ") {
        Some((indent, _)) => format!("{indent} for: 2s\n"),
        None => line.replace("> 300", "> 3") + "\n",
    };
    RULES.lines().map(shorten).collect()
}

/// Returns the options for a fault run with these relays in the job `postrider`.
pub(crate) fn build_options(relays: &[SocketAddr]) -> Options {
    let (rules, seconds) =
        if has_shipped_rules() { (RULES.to_owned(), 5) } else { (shorten_rules(), 1) };
    Options {
        targets: relays.iter().map(|admin| ("postrider".to_owned(), *admin)).collect(),
        rules,
        interval: Duration::from_secs(seconds),
        native_histograms: false,
    }
}

impl Monitor {
    pub(crate) fn start(admin: SocketAddr) -> Self {
        Self::start_with(&build_options(&[admin]))
    }

    pub(crate) fn start_with(options: &Options) -> Self {
        let (_server, address) = Prometheus::start(options).expect("Prometheus");
        Self { _server, address, interval: options.interval }
    }

    /// Returns the samples of an instant query.
    pub(crate) fn query(&self, query: &str) -> Vec<Value> {
        let encoded = query.bytes().map(|byte| format!("%{byte:02x}")).collect::<Vec<_>>().concat();
        let (status, body) =
            send_http(self.address, &format!("GET /api/v1/query?query={encoded}"), "");
        assert_eq!(status, 200, "{query}: {body}");
        // A long answer comes in chunks, whose lengths are lines of their own.
        let chunks = body.split("\r\n").skip(1).step_by(2);
        let json = if body.starts_with('{') { body.clone() } else { chunks.collect() };
        let answer: Value = serde_json::from_str(&json).expect("JSON");
        answer["data"]["result"].as_array().expect("a vector").clone()
    }

    /// Waits until a query has a result.
    pub(crate) fn wait_for(&self, query: &str) {
        eventually_slowly(query, || !self.query(query).is_empty());
    }

    /// Waits until an alert fires.
    pub(crate) fn wait_for_alert(&self, name: &str) {
        self.repeat_until_alert(name, || ());
    }

    /// Repeats `fault` until an alert fires.
    pub(crate) fn repeat_until_alert(&self, name: &str, mut fault: impl FnMut()) {
        let began = Instant::now();
        // The longest `for` is an hour.
        let timeout = if has_shipped_rules() { Duration::from_secs(4_000) } else { 2 * DEADLINE };
        while self.query(&format!("ALERTS{{alertname='{name}', alertstate='firing'}}")).is_empty() {
            assert!(began.elapsed() < timeout, "{name} is not in {:?}", self.query("ALERTS"));
            fault();
            std::thread::sleep(self.interval);
        }
        eprintln!("{name} fired after {} s", began.elapsed().as_secs());
    }

    /// Waits until the relay was scraped, the rules were evaluated, and no condition holds.
    pub(crate) fn wait_for_quiet(&self) {
        eventually_slowly("no alert is active", || {
            !self.query("count_over_time(postrider_build_info[1m]) > 2").is_empty()
                && self.query("ALERTS").is_empty()
        });
    }
}

/// Asks four times a second, because Prometheus learns something new only once a second.
pub(crate) fn eventually_slowly(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(what, || {
        std::thread::sleep(std::time::Duration::from_millis(250));
        holds().then_some(())
    });
}
