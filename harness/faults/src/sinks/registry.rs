//! The schema registry of `--sink kafka-registry`, which stops, hangs, throttles and refuses.
//!
//! Invariant: every schedule meets each fault while an event waits for its schema. A relay caches
//! schemas, so each key has a subject for each type. New keys and restarted relays then keep
//! asking, and an event whose schema is known often stands behind one whose schema is not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use postrider_conformance::sink::ReceivedMessage;
use postrider_servers::schema_registry::{Fault, SchemaRegistry, frame};

use crate::writer::choose_types;

/// The faults of one round, with their names in the run's counts.
const FAULTS: [(&str, Fault); 5] = [
    ("registry_stops", Fault::Stopped),
    ("registry_throttles", Fault::Status(429)),
    ("registry_refused_logins", Fault::Status(401)),
    ("registry_conflicts", Fault::Status(409)),
    ("registry_hangs", Fault::Hung),
];
/// One request in so many fails. A schedule has over 100 subjects, which is enough for a round.
const FAIL_EVERY: usize = 8;

pub(super) struct Registry {
    server: SchemaRegistry,
    is_healed: Arc<AtomicBool>,
    /// What stands before a payload of bytes, and before one of JSON.
    prefixes: [Vec<u8>; 2],
}

impl Registry {
    pub(super) fn start() -> Result<Self> {
        let server = SchemaRegistry::start().context("start the registry")?;
        let [bytes, json] = [false, true].map(|is_json| format!("{}.*", choose_types(is_json).0));
        let prefixes = [
            frame(server.register(&bytes, "PROTOBUF", "message Thing {}"), &[0]),
            frame(server.register(&json, "JSON", r#"{"type":"object"}"#), &[]),
        ];
        let is_healed = Arc::new(AtomicBool::new(false));
        let is_over = Arc::clone(&is_healed);
        let mut requests = 0_usize;
        server.choose_faults(move |request| {
            // No event waits for a relay's check.
            if request.target.contains("postrider-check") {
                return None;
            }
            let turn = requests / FAIL_EVERY;
            requests += 1;
            let fault = FAULTS[turn % FAULTS.len()].1;
            // More than one hang would keep the events away from the schedule's other faults.
            let can_repeat = fault != Fault::Hung && !is_over.load(Ordering::Relaxed);
            let is_due = requests.is_multiple_of(FAIL_EVERY);
            (is_due && (turn < FAULTS.len() || can_repeat)).then_some(fault)
        });
        Ok(Self { server, is_healed, prefixes })
    }

    pub(super) fn format_settings(&self) -> String {
        let subjects = "registry_subjects = \"record\"\nregistry_record = \"{type}.{key}\"";
        format!("registry_url = \"{}\"\n{subjects}\n", self.server.url())
    }

    /// Ends the faults, except those of the first round.
    pub(super) fn heal(&self) {
        self.is_healed.store(true, Ordering::Relaxed);
    }

    /// Returns how many requests have met each fault.
    pub(super) fn count_faults(&self) -> Vec<(&'static str, usize)> {
        let requests = self.server.list_requests();
        let count = |fault| requests.iter().filter(|(_, met)| *met == Some(fault)).count();
        FAULTS.map(|(name, fault)| (name, count(fault))).into()
    }

    /// Fails unless each fault has met a request.
    pub(super) fn check_faults(&self) -> Result<()> {
        let counts = self.count_faults();
        ensure!(counts.iter().all(|(_, count)| *count > 0), "a fault met no event: {counts:?}");
        Ok(())
    }

    /// Returns the event in a record, which must have the id of its type's schema.
    pub(super) fn remove_frame(&self, mut message: ReceivedMessage) -> Result<ReceivedMessage> {
        let is_json = message.event_type == choose_types(true).0;
        let payload = message.payload.strip_prefix(self.prefixes[usize::from(is_json)].as_slice());
        message.payload = payload.context("a record lacks its schema's id")?.to_vec();
        choose_types(is_json).1.clone_into(&mut message.content_type);
        Ok(message)
    }
}
