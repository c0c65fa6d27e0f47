//! The results of the doctor's checks of one subject, such as a sink. Each code has one check.
//!
//! Invariant: a check passes only when its `Step` (such as connecting) has succeeded. An error or
//! notice without a code is still shown, under a general code.

use std::time::Duration;

use postrider_core::{Code, Error, Level, Notice, Result, Step, codes};

use crate::kind::CodeGroups;

/// The timeout of one step of the doctor, such as connecting. The default timeouts of stores and
/// sinks are shorter, so their more exact errors come first.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs one step of the doctor or the probe, such as connecting, for at most 30 s.
///
/// # Errors
/// The step's error, or `Transient` if the step times out.
pub async fn run_bounded<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(STEP_TIMEOUT, step).await.unwrap_or_else(|_| {
        let text = format!("no answer in time ({} s)", STEP_TIMEOUT.as_secs());
        Err(Error::transient(text).with_code(codes::NET_CONNECT))
    })
}

/// What a check found. The texts may hold control characters; whoever shows them escapes them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// What is wrong.
    pub found: String,
    /// What to do.
    pub remedy: String,
}

impl Finding {
    /// Creates a finding.
    pub fn new(found: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { found: found.into(), remedy: remedy.into() }
    }

    /// Creates a finding from a notice with this code. The finding has the code's remedy, unless
    /// that remedy is only a fallback (`is_remedy_general`) and the notice has its own.
    pub fn from_notice(code: &Code, notice: &Notice) -> Self {
        match notice.remedy() {
            Some(remedy) if code.is_remedy_general => Self::new(notice.problem(), remedy),
            _ => Self::new(notice.to_string(), code.remedy),
        }
    }

    /// Creates a finding from an error with this code. The finding includes the error's causes.
    pub fn from_error(code: &Code, error: &Error) -> Self {
        Self::from_notice(code, &error.to_notice())
    }
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The check found nothing.
    Passed,
    /// The check was not run, for this reason.
    Skipped(String),
    /// The check has these findings, at this level.
    Findings(Level, Vec<Finding>),
}

/// The checks of the configuration, the process, the source or one sink.
pub struct Checklist {
    /// What was examined, such as `sink orders`.
    pub subject: String,
    /// Each check's code and outcome. The outcome is `None` while the check is undecided.
    rows: Vec<(&'static Code, Option<Outcome>)>,
    /// Placeholders in the texts of remedies, such as `'<relay role>'`, each with the value that
    /// replaces it.
    values: Vec<(&'static str, String)>,
}

impl Checklist {
    /// Creates a checklist with one undecided check for each code. Codes of the steps `Delivery`
    /// and `Optional` are left out until something is recorded for them.
    pub fn new(subject: impl Into<String>, groups: CodeGroups) -> Self {
        let own = groups.concat().into_iter();
        let own = own.filter(|code| !matches!(code.step, Step::Delivery | Step::Optional));
        let rows = own.map(|check| (check, None)).collect();
        Self { subject: subject.into(), rows, values: Vec::new() }
    }

    /// Returns every check with its result.
    pub fn list_outcomes(&self) -> impl Iterator<Item = (&'static Code, Outcome)> {
        let undecided = || Outcome::Skipped("an earlier check failed".to_owned());
        self.rows
            .iter()
            .map(move |(check, state)| (*check, state.clone().unwrap_or_else(undecided)))
    }

    /// Makes `value` replace `placeholder` in the remedies of errors and notices that are recorded
    /// later.
    pub fn define(&mut self, placeholder: &'static str, value: String) {
        self.values.push((placeholder, value));
    }

    /// Records a finding of one check, or with `None` that the check has passed. An earlier finding
    /// is never overwritten.
    pub fn record(&mut self, code: &'static Code, finding: Option<Finding>) {
        let Some(finding) = finding else {
            self.find_state(code).get_or_insert(Outcome::Passed);
            return;
        };
        match self.find_state(code) {
            Some(Outcome::Findings(_, findings)) if findings.contains(&finding) => {}
            Some(Outcome::Findings(_, findings)) => findings.push(finding),
            state => *state = Some(Outcome::Findings(code.level, vec![finding])),
        }
    }

    /// Marks an undecided check as not run.
    pub fn skip(&mut self, code: &'static Code, reason: &str) {
        self.find_state(code).get_or_insert(Outcome::Skipped(reason.to_owned()));
    }

    /// Lowers a check's findings to notes with this remedy. Use it for findings that are expected.
    pub fn downgrade_to_note(&mut self, code: &'static Code, remedy: &str) {
        if let Some(Outcome::Findings(level, findings)) = self.find_state(code) {
            *level = Level::Note;
            findings.iter_mut().for_each(|finding| remedy.clone_into(&mut finding.remedy));
        }
    }

    /// Gives all undecided checks of a step this outcome.
    pub fn finish(&mut self, step: Step, outcome: &Outcome) {
        for (_, state) in self.rows.iter_mut().filter(|(check, _)| check.step == step) {
            state.get_or_insert_with(|| outcome.clone());
        }
    }

    /// Records the result of a step. Success passes the step's undecided checks. An error becomes a
    /// finding, as in [`record_error`](Self::record_error).
    pub fn record_step<T>(
        &mut self,
        step: Step,
        general: &'static Code,
        result: Result<T>,
    ) -> Option<T> {
        if result.is_ok() {
            self.finish(step, &Outcome::Passed);
        }
        result.map_err(|error| self.record_error(general, &error)).ok()
    }

    /// Records an error under the check of its code, unless that check has a finding already. If
    /// the error has no code, or its code is only a warning or a note, it is recorded under the
    /// fallback code `general`.
    pub fn record_error(&mut self, general: &'static Code, error: &Error) {
        let code = error.code().filter(|code| code.level == Level::Problem).unwrap_or(general);
        if self.is_new(code, general) {
            self.record_filled(code, Finding::from_error(code, error));
        }
    }

    /// Records each notice under the check of its code, unless that check had a finding before this
    /// call. A notice without a code is recorded under `general`.
    pub fn record_notices(&mut self, general: &'static Code, notices: &[Notice]) {
        let assigned = notices.iter().map(|notice| (notice.code.unwrap_or(general), notice));
        let new: Vec<_> = assigned.filter(|(code, _)| self.is_new(code, general)).collect();
        for (code, notice) in new {
            self.record_filled(code, Finding::from_notice(code, notice));
        }
    }

    /// Returns whether a finding may be added under `code`. Each check takes only its first
    /// finding, except that of the fallback code `general`, which collects all messages without a
    /// code.
    fn is_new(&self, code: &Code, general: &Code) -> bool {
        code == general || !self.has_finding(code)
    }

    /// Returns whether this check has found something.
    pub fn has_finding(&self, code: &Code) -> bool {
        let mut own = self.rows.iter().filter(|(one, _)| *one == code);
        own.any(|(_, state)| matches!(state, Some(Outcome::Findings(..))))
    }

    fn record_filled(&mut self, code: &'static Code, Finding { found, remedy }: Finding) {
        let fill = |text: String, (name, value): &(&str, String)| text.replace(name, value);
        self.record(code, Some(Finding { found, remedy: self.values.iter().fold(remedy, fill) }));
    }

    fn find_state(&mut self, code: &'static Code) -> &mut Option<Outcome> {
        let at = self.rows.iter().position(|(one, _)| *one == code).unwrap_or_else(|| {
            self.rows.push((code, None));
            self.rows.len() - 1
        });
        &mut self.rows[at].1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_outcome(checklist: &Checklist, code: &'static Code) -> Outcome {
        checklist.list_outcomes().find(|(check, _)| *check == code).expect("listed").1
    }

    #[test]
    fn an_unknown_error_is_kept_and_passes_nothing() {
        let mut checklist = Checklist::new("source", &[codes::SOURCES]);
        let error = Error::permanent("it broke").with_remedy("mend it").with_source("code 7");
        checklist.record_step::<()>(Step::Open, codes::SOURCE_OPEN, Err(error));
        let finding = Finding::new("it broke: code 7", "mend it");
        let found = Outcome::Findings(Level::Problem, vec![finding]);
        assert_eq!(find_outcome(&checklist, codes::SOURCE_OPEN), found);
        assert!(checklist.list_outcomes().all(|(_, outcome)| outcome != Outcome::Passed));
    }

    #[test]
    fn an_errors_own_remedy_is_shown_whatever_its_message_contains() {
        let error = Error::permanent(r"C:\a; b is full").with_remedy("make room");
        let finding = Finding::from_error(codes::SOURCE_OPEN, &error.with_source("code 7"));
        assert_eq!(finding, Finding::new(r"C:\a; b is full: code 7", "make room"));
    }

    #[test]
    fn the_remedy_of_a_cause_is_shown() {
        let cause = Error::permanent("the disk is full").with_remedy("make room");
        let error = Error::permanent("open").with_source(cause);
        let finding = Finding::from_error(codes::SOURCE_OPEN, &error);
        assert_eq!(finding, Finding::new("open: the disk is full", "make room"));
    }

    #[test]
    fn a_name_cannot_write_the_remedy() {
        let code = codes::SOURCE_HEALTH;
        let problem = "process x; DROP TABLE t holds a lock";
        let notice = code.notice(problem);
        assert_eq!(Finding::from_notice(code, &notice), Finding::new(problem, code.remedy));
        let notice = notice.with_remedy("end it");
        assert_eq!(Finding::from_notice(code, &notice), Finding::new(problem, "end it"));
    }

    #[test]
    fn every_unknown_message_is_kept_once() {
        let mut checklist = Checklist::new("source", &[codes::SOURCES]);
        for text in ["one", "two", "one"] {
            checklist.record_error(codes::SOURCE_HEALTH, &Error::permanent(text));
        }
        let findings =
            ["one", "two"].map(|text| Finding::new(text, codes::SOURCE_HEALTH.remedy)).to_vec();
        assert_eq!(
            find_outcome(&checklist, codes::SOURCE_HEALTH),
            Outcome::Findings(Level::Problem, findings)
        );
    }

    #[test]
    fn a_name_cannot_turn_a_problem_into_a_note() {
        let mut checklist = Checklist::new("source", &[codes::SOURCES]);
        let message = "table \"Postrider deletes no rows from it\" is on fire".to_owned();
        checklist.record_notices(codes::SOURCE_HEALTH, &[message.into()]);
        assert!(matches!(
            find_outcome(&checklist, codes::SOURCE_HEALTH),
            Outcome::Findings(Level::Problem, _)
        ));
    }
}
