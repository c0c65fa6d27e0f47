//! A real Prometheus that scrapes one relay and evaluates the shipped alert rules.
//!
//! What lives here: queries, and waiting for alerts. What does not: starting it (`servers/`).
//! Invariant: the rules are the shipped ones, unchanged.

use std::net::SocketAddr;

use postrider_servers::prometheus::Prometheus;
use serde_json::Value;

use crate::harness::{eventually, http};

pub(crate) const RULES: &str = include_str!("../../../../packaging/monitoring/alerts.yml");

pub(crate) struct Monitor {
    _server: Prometheus,
    address: SocketAddr,
}

impl Monitor {
    pub(crate) fn start(admin: SocketAddr) -> Self {
        let (_server, address) = Prometheus::start(admin, RULES).expect("Prometheus");
        Self { _server, address }
    }

    /// Returns the samples of an instant query.
    pub(crate) fn query(&self, query: &str) -> Vec<Value> {
        let encoded = query.bytes().map(|byte| format!("%{byte:02x}")).collect::<Vec<_>>().concat();
        let (status, body) = http(self.address, &format!("GET /api/v1/query?query={encoded}"), "");
        assert_eq!(status, 200, "{query}: {body}");
        // A long answer comes in chunks, whose lengths are lines of their own.
        let chunks = body.split("\r\n").skip(1).step_by(2);
        let json = if body.starts_with('{') { body.clone() } else { chunks.collect() };
        let answer: Value = serde_json::from_str(&json).expect("JSON");
        answer["data"]["result"].as_array().expect("a vector").clone()
    }

    /// Waits until the condition of an alert holds. It fires once its `for` has passed.
    pub(crate) fn wait_for_alert(&self, name: &str) {
        eventually_slowly(name, || {
            !self.query(&format!("ALERTS{{alertname='{name}'}}")).is_empty()
        });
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
