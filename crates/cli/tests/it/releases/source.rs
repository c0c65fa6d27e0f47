//! What the tests need of every kind of source.

use serde_json::{Value, json};

use crate::harness::Home;

/// The keys of all events. A receiver refuses the last three while a store is filled.
pub(super) const KEYS: [&str; 7] = ["a", "b", "bytes", "ключ", "dropped", "skipped", "parked"];
/// The event for later. It has its own key, because it may arrive at any time among the others.
pub(super) const LATER: Event = Event { key: "later", number: 60 };
/// When that event is due.
pub(super) const FAR_AHEAD: &str = "2999-01-01T00:00:00Z";
/// As an editor on Windows saves it.
pub(super) const HASH_SECRET: &str = "\u{feff}example-hash-secret-0123456789abcdef0123456789\r\n";

pub(super) trait Source {
    /// Returns its name in the frozen files.
    fn name(&self) -> &'static str;

    /// Returns the keys of `[source]`.
    fn format_keys(&self) -> String;

    /// Commits events as an application would.
    fn append(&self, events: &[Event]);

    /// Commits [`LATER`]. Returns whether the source has events for later.
    fn append_later(&self) -> bool {
        false
    }

    /// Makes the events for later due.
    fn make_due(&self) {}

    /// Returns whether its events are the changes of a table.
    fn reads_changes(&self) -> bool {
        false
    }

    /// Raises the number of partitions, if it can.
    fn raise_partitions(&self, _count: u32) {}

    /// Returns the stored documents and inbox notes.
    fn list_documents(&self) -> Vec<String>;

    /// Writes `postrider.toml`, which ends with `sinks`.
    fn configure(&self, home: &Home, sinks: &str) {
        // A sink of the log must say where it starts, and a sink of changes must not.
        let from = if self.reads_changes() { "" } else { "from = 'oldest'\n" };
        let sinks = sinks.replace("[[sink]]\n", &format!("[[sink]]\n{from}"));
        home.write("secret", HASH_SECRET);
        home.write("postrider.toml", format!("[source]\n{}\n{sinks}", self.format_keys()));
    }
}

/// An event whose id, headers and payload follow from its key and number.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Event {
    pub(super) key: &'static str,
    pub(super) number: usize,
}

impl Event {
    /// Returns an event for each key, numbered from `first`.
    pub(super) fn list(first: usize, keys: &[&'static str]) -> Vec<Self> {
        (first..).zip(keys).map(|(number, key)| Self { key, number }).collect()
    }

    pub(super) fn parse(payload: &Value) -> Self {
        let key = KEYS.into_iter().chain([LATER.key]).find(|key| payload["key"] == *key);
        let number = serde_json::from_value(payload["n"].clone());
        Self { key: key.expect("a known key"), number: number.expect("a number") }
    }

    pub(super) fn id(self) -> String {
        format!("00000000-0000-4000-8000-{:012}", self.number)
    }

    pub(super) fn content_type(self) -> &'static str {
        if self.key == "bytes" { "application/octet-stream" } else { "application/json" }
    }

    pub(super) fn headers(self) -> Value {
        let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        json!({ "tenant": format!("t{}", self.number), "traceparent": trace })
    }

    pub(super) fn payload(self) -> Value {
        json!({ "key": self.key, "n": self.number })
    }
}
