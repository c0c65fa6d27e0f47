//! What an operator's command has done in each database, as text and as JSON.
//!
//! Invariant: the JSON lists every selected member. The text leaves out only members that
//! succeeded and had nothing to do.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use postrider_adapter::text::escape;
use postrider_core::Notice;
use serde_json::{Value as Json, json};

use crate::output::{Cell, Output, TextStyle, print_note};

/// What a command returns for one database. Alone it may fill the screen, but among the results of
/// several databases it is a line or a few rows.
pub(crate) trait CommandResult {
    /// Prints the result of the command's only database, and returns the exit code.
    fn print(self, output: Output) -> Result<ExitCode>;

    /// Returns the result in the form that is listed for each of several databases.
    fn into_outcome(self) -> Outcome;
}

/// What a command has done in one database, or would do.
#[derive(Default)]
pub(crate) struct Outcome {
    /// How many things it concerns, such as dead letters or events.
    pub(crate) count: u64,
    /// Whether the command has ended with a bad result, such as events that are missing.
    pub(crate) has_failed: bool,
    /// The result in one line. It is empty if `rows` show the result.
    pub(crate) summary: String,
    pub(crate) warnings: Vec<String>,
    pub(crate) rows: Vec<Vec<Cell>>,
    /// The result for `--json`.
    pub(crate) document: Json,
}

impl CommandResult for Outcome {
    fn print(self, output: Output) -> Result<ExitCode> {
        output.print_result(&self.document, &escape(&self.summary))?;
        for text in &self.warnings {
            print_note(&format!("warning: {}", escape(text)));
        }
        Ok(if self.has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }

    fn into_outcome(self) -> Outcome {
        self
    }
}

/// The outcome of each route or member by its name, or why it has none.
pub(super) struct Results(pub(super) BTreeMap<String, Result<Outcome, Notice>>);

impl Results {
    /// Returns the count of each member that the command concerns.
    pub(super) fn list_counts(&self) -> BTreeMap<String, u64> {
        let counts = self.0.iter().map(|(name, result)| (name.clone(), find_count(result)));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    pub(super) fn count_failed(&self) -> usize {
        self.0.values().filter(|result| has_failed(result)).count()
    }

    /// Makes the results of a preview those of the real command. They are final for the members
    /// that have nothing to do.
    pub(super) fn clear_dry_run(&mut self) {
        for outcome in self.0.values_mut().flatten() {
            if let Some(flag) = outcome.document.get_mut("dryRun") {
                *flag = Json::Bool(false);
            }
        }
    }

    pub(super) fn to_json(&self, is_dry_run: bool) -> Json {
        let members = self.0.iter().map(|(name, result)| {
            let outcome = result.as_ref().ok();
            let error = result.as_ref().err();
            json!({
                "name": name,
                "ok": !has_failed(result),
                "count": outcome.map(|one| one.count),
                "result": outcome.map(|one| &one.document),
                "warnings": outcome.map(|one| one.warnings.clone()).unwrap_or_default(),
                "code": error.and_then(Notice::code_id),
                "error": error.map(ToString::to_string),
            })
        });
        let count: u64 = self.0.values().map(find_count).sum();
        let failed = self.count_failed();
        json!({
            "ok": failed == 0,
            "dryRun": is_dry_run,
            "total": self.0.len(),
            "failed": failed,
            "count": count,
            "members": Vec::from_iter(members),
        })
    }

    /// Prints the rows of all members as one table, and then each member's lines.
    pub(super) fn print(&self, heading: &[&str], output: Output) -> Result<()> {
        let mut rows = Vec::new();
        for (name, result) in &self.0 {
            let own = result.iter().flat_map(|outcome| &outcome.rows);
            rows.extend(own.map(|row| [vec![Cell::plain(name)], row.clone()].concat()));
        }
        if !rows.is_empty() {
            let heading: Vec<&str> = ["NAME"].into_iter().chain(heading.iter().copied()).collect();
            output.print_table(&heading, &rows)?;
        }
        for (name, result) in &self.0 {
            for line in format_lines(name, result) {
                if has_failed(result) {
                    output.print_styled(TextStyle::Bad, line)?;
                } else {
                    output.print_line(line)?;
                }
            }
        }
        Ok(())
    }
}

fn find_count(result: &Result<Outcome, Notice>) -> u64 {
    result.as_ref().map_or(0, |outcome| outcome.count)
}

fn has_failed(result: &Result<Outcome, Notice>) -> bool {
    !result.as_ref().is_ok_and(|outcome| !outcome.has_failed)
}

/// Returns a member's result as escaped lines that begin with its name.
pub(super) fn format_lines(name: &str, result: &Result<Outcome, Notice>) -> Vec<String> {
    let texts = match result {
        Ok(Outcome { count, has_failed, summary, warnings, .. }) => {
            let is_shown = !summary.is_empty() && (*count > 0 || *has_failed);
            let summary = is_shown.then(|| summary.clone());
            summary.into_iter().chain(warnings.iter().cloned()).collect()
        }
        Err(why) => {
            let code = why.code_id().map(|id| format!(" [{id}]")).unwrap_or_default();
            vec![format!("failed: {why}{code}")]
        }
    };
    texts.iter().map(|text: &String| format!("{}: {}", escape(name), escape(text))).collect()
}
