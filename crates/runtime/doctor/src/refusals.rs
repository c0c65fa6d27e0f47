//! Diagnoses failures that show only when an event is published, from dead letters and from a
//! running relay's `/readyz`.
//!
//! Invariant: the remedy comes from a failure's code and never from its text, because the text may
//! contain names that an event's author chose.

use postrider_adapter::{Checklist, Finding, OpenSource};
use postrider_core::{
    Code, ConsumerName, DeadLetter, DeadLetterFilter, DeadLetterState, Result, codes,
};
use postrider_host::config::Config;

/// How many dead letters of each sink and state are read, oldest first.
const SAMPLE: usize = 10;

/// A cause of failure that a relay has encountered at a sink.
pub(crate) struct Refusal {
    sink: ConsumerName,
    code: &'static Code,
    finding: Finding,
    /// The state of the dead letter that records the failure. `None` if a running relay reports the
    /// failure.
    state: Option<DeadLetterState>,
}

impl Refusal {
    /// Takes the cause of a sink's outage from a running relay.
    pub(crate) fn from_relay(sink: ConsumerName, code: &'static Code, text: &str) -> Self {
        let finding = Finding::new(format!("the relay on this host reports: {text}"), code.remedy);
        Self { sink, code, finding, state: None }
    }

    /// Takes the cause of a sink's failures from what a relay has posted in the database.
    pub(crate) fn from_report(sink: ConsumerName, code: &'static Code, finding: Finding) -> Self {
        Self { sink, code, finding, state: None }
    }

    /// Returns the sink if a running relay reports it as failing. A dead letter alone does not mean
    /// that its sink fails.
    pub(crate) fn find_failing_sink(&self) -> Option<ConsumerName> {
        self.state.is_none().then(|| self.sink.clone())
    }

    fn is_skipped(&self) -> bool {
        self.state == Some(DeadLetterState::Skipped)
    }
}

/// Names the causes of a sample of each sink's parked and skipped dead letters.
///
/// # Errors
/// When the database fails.
pub(crate) async fn read_dead_letters(
    opened: &OpenSource,
    config: &Config,
) -> Result<Vec<Refusal>> {
    let mut refusals = Vec::new();
    for sink in &config.sinks {
        for state in [DeadLetterState::Parked, DeadLetterState::Skipped] {
            let consumer = Some(sink.options.name.clone());
            let filter = DeadLetterFilter { consumer, state: Some(state), ..Default::default() };
            let mut after = None;
            for _ in 0..SAMPLE {
                // Read one dead letter at a time, because each comes with its payload.
                let page = opened.store.dead_letters.list(&filter, after, 1).await?;
                let Some(letter) = page.first() else { break };
                after = Some(letter.id);
                refusals.extend(diagnose_dead_letter(config, letter));
            }
        }
    }
    Ok(refusals)
}

fn diagnose_dead_letter(config: &Config, letter: &DeadLetter) -> Option<Refusal> {
    let code = config.kinds.find_code(letter.code_id()?)?;
    let sink = letter.consumer.clone();
    let number = letter.id.get();
    let state = letter.state.as_str();
    let is_skipped = letter.state == DeadLetterState::Skipped;
    let can_be_sent = letter.entry.event().is_some() && code != codes::LETTERS_OVERSIZE;
    let (condition, command) = match (can_be_sent, is_skipped) {
        (true, false) => ("", format!("requeue --sink {sink} --state parked")),
        (true, true) => (
            ", if skipped events may arrive after later events of their keys,",
            format!("requeue --sink {sink} --state skipped"),
        ),
        (false, false) => (", if its key may continue without it,", format!("skip --id {number}")),
        (false, true) => ("", format!("drop --id {number}")),
    };
    let relay = letter.relay().map(|relay| format!(" by relay {relay}")).unwrap_or_default();
    let found = format!("dead letter {number} is {state}{relay}: {}", letter.reason_text());
    let selection = config.format_selection();
    let remedy = format!(
        "inspect it with postrider dead-letters show {number} --payload{selection}; {}; \
         then{condition} run postrider dead-letters {command}{selection}",
        code.remedy
    );
    Some(Refusal { sink, code, finding: Finding::new(found, remedy), state: Some(letter.state) })
}

/// Adds the failures that relays have met at a sink to the sink's checklist, one for each cause.
pub(crate) fn record_refusals(
    checklist: &mut Checklist,
    sink: &ConsumerName,
    refusals: &[Refusal],
) {
    let mut own: Vec<_> = refusals.iter().filter(|refusal| refusal.sink == *sink).collect();
    // Only the first refusal of a code is shown, so parked dead letters go before skipped ones.
    own.sort_by_key(|refusal| refusal.is_skipped());
    for refusal @ Refusal { code, finding, .. } in own {
        if checklist.has_finding(code) {
            continue;
        }
        checklist.record(code, Some(finding.clone()));
        if refusal.is_skipped() {
            checklist.downgrade_to_note(code, &finding.remedy);
        }
    }
}
