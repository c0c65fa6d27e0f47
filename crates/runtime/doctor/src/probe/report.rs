//! The report of a probe: its steps, measurements and observations.
//!
//! Invariant: a report holds no payload, and no setting's value except the names of test
//! destinations.

use std::time::Duration;

use postrider_adapter::text::format_time;
use postrider_adapter::{Adapter, Finding, Observation};
use postrider_core::{Clock, Error, codes};
use postrider_relay::SystemClock;
use serde_json::{Value as Json, json};

/// The result of one step at the source or at one sink.
pub struct Entry {
    /// The step's name.
    pub step: &'static str,
    /// `source`, or `sink NAME`.
    pub subject: String,
    /// How the step ended.
    pub result: Verdict,
    /// A sentence about what the step saw.
    pub text: String,
}

/// How a step ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The step succeeded.
    Passed,
    /// The step was not run.
    NotRun,
    /// The step failed. The text is the remedy.
    Failed(String),
}

impl Verdict {
    /// Returns the verdict's name in the report.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::NotRun => "not-made",
            Self::Failed(_) => "failed",
        }
    }
}

/// Called with each step's result when it is added to the report.
type Listener = Box<dyn Fn(&Entry) + Send + Sync>;

/// Everything that a probe has found so far.
#[derive(Default)]
pub struct Report {
    /// The steps so far.
    pub entries: Vec<Entry>,
    /// Descriptions of what the probe can't remove itself, such as the test containers of Cosmos
    /// DB.
    pub remains: Vec<String>,
    /// The subjects (the source and the sinks) at which the probe may have created something.
    pub(super) touched: Vec<String>,
    /// The source and each sink: its name in the report, its kind and its adapter.
    pub(super) kinds: Vec<(String, &'static str, &'static dyn Adapter)>,
    figures: Vec<Json>,
    observations: Vec<(String, &'static str, Observation)>,
    listener: Option<Listener>,
}

impl Report {
    /// Starts a report. `listener` gets each step's result at once.
    pub fn new(listener: Listener) -> Self {
        Self { listener: Some(listener), ..Self::default() }
    }

    pub(super) fn add(&mut self, step: &'static str, subject: &str, result: Verdict, text: String) {
        let entry = Entry { step, subject: subject.to_owned(), result, text };
        self.listener.iter().for_each(|listener| listener(&entry));
        self.entries.push(entry);
    }

    pub(super) fn pass(&mut self, step: &'static str, subject: &str, text: impl Into<String>) {
        self.add(step, subject, Verdict::Passed, text.into());
    }

    pub(super) fn fail(&mut self, step: &'static str, subject: &str, text: String, remedy: String) {
        self.add(step, subject, Verdict::Failed(remedy), text);
    }

    /// Records a failed step with the doctor's remedy for the error.
    pub(super) fn fail_with(&mut self, step: &'static str, subject: &str, error: &Error) {
        let code = error.code().unwrap_or(codes::SOURCE_HEALTH);
        let Finding { found, remedy } = Finding::from_error(code, error);
        let found = error.code_id().map_or(found.clone(), |id| format!("{found} [{id}]"));
        self.fail(step, subject, found, remedy);
    }

    pub(super) fn record_figure(&mut self, subject: &str, name: &str, value: f64) {
        let value = (value * 1000.0).round() / 1000.0;
        self.figures.push(json!({ "subject": subject, "name": name, "value": value }));
    }

    /// Records the median and the maximum of `times`, and returns both as text.
    pub(super) fn record_times(
        &mut self,
        subject: &str,
        name: &str,
        mut times: Vec<Duration>,
    ) -> String {
        times.sort();
        let [median, longest] = [times.get(times.len() / 2), times.last()]
            .map(|time| time.map_or(0.0, |time| time.as_secs_f64() * 1000.0));
        self.record_figure(subject, &format!("{name}MedianMs"), median);
        self.record_figure(subject, &format!("{name}MaxMs"), longest);
        format!("median {median:.1} ms, longest {longest:.1} ms")
    }

    /// Records what the probe saw of `fact`, a behaviour of the server that the adapter assumes,
    /// such as `order`. The report shows the first observation, unless a later observation
    /// contradicts the assumption.
    pub(super) fn observe(&mut self, subject: &str, fact: &'static str, seen: Observation) {
        let at =
            if matches!(seen, Observation::Otherwise(_)) { 0 } else { self.observations.len() };
        self.observations.insert(at, (subject.to_owned(), fact, seen));
    }

    /// Returns the first step that failed.
    pub fn find_failure(&self) -> Option<&Entry> {
        self.entries.iter().find(|entry| matches!(entry.result, Verdict::Failed(_)))
    }

    /// Returns each assumption that the source's and the sinks' adapters make about their servers,
    /// with what the probe has observed.
    pub fn list_assumptions(&self) -> Vec<Json> {
        let mut all = Vec::new();
        for (subject, kind, adapter) in &self.kinds {
            for (fact, assumed) in adapter.declared().assumptions {
                let mut seen = self.observations.iter();
                let seen = seen.find(|(of, about, _)| of == subject && about == fact);
                let (result, detail) = match seen.map(|(.., seen)| seen) {
                    Some(Observation::AsAssumed(detail)) => ("as-assumed", &**detail),
                    Some(Observation::Otherwise(detail)) => ("otherwise", &**detail),
                    Some(Observation::Inconclusive(detail)) => ("not-observed", &**detail),
                    None => ("not-observed", "this run did not test it"),
                };
                all.push(json!({
                    "id": format!("{kind}.{fact}"), "subject": subject, "assumed": assumed,
                    "result": result, "detail": detail,
                }));
            }
        }
        all
    }

    /// Returns the report of the probe called `name`.
    pub fn to_json(&self, name: &str) -> Json {
        let steps = self.entries.iter().map(|Entry { step, subject, result, text }| {
            let remedy = if let Verdict::Failed(remedy) = result { Some(remedy) } else { None };
            json!({
                "step": step, "subject": subject, "result": result.name(), "text": text,
                "remedy": remedy,
            })
        });
        let kinds = self.kinds.iter().map(|(of, kind, _)| json!({ "subject": of, "kind": kind }));
        json!({
            "ok": self.find_failure().is_none(),
            "name": name,
            "version": env!("CARGO_PKG_VERSION"),
            "at": format_time(SystemClock.now()),
            "subjects": kinds.collect::<Vec<_>>(),
            "steps": steps.collect::<Vec<_>>(),
            "figures": self.figures,
            "assumptions": self.list_assumptions(),
            "remains": self.remains,
        })
    }
}
