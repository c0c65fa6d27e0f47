//! Formats warnings, advice and the doctor's findings for the commands that show them.

use anyhow::Result;
use postrider_adapter::Finding;
use postrider_adapter::text::escape;
use postrider_core::{Code, Level, Notice, Step};
use postrider_host::health::shorten_advice;
use serde_json::{Value as Json, json};

use crate::output::{Output, TextStyle};

/// Prints each of `warnings` as "attention:", and each of `weaker` (less urgent weaknesses of the
/// setup) as "advice:". Each line ends with the notice's code, if it has one.
pub(super) fn print_advice(warnings: &[Notice], weaker: &[Notice], output: Output) -> Result<()> {
    if !(warnings.is_empty() && weaker.is_empty()) {
        output.print_line("")?;
    }
    let weaker = shorten_advice(weaker);
    let attention = warnings.iter().map(|notice| (TextStyle::Warn, "attention:", notice));
    let advice = weaker.iter().map(|notice| (TextStyle::Faint, "advice:", notice));
    for (style, word, notice) in attention.chain(advice) {
        let code = notice.code_id().map(|id| format!(" [{id}]")).unwrap_or_default();
        output.print_line(format!("{} {}{code}", output.paint(style, word), escape(notice)))?;
    }
    Ok(())
}

/// A check that has at least one finding.
#[derive(PartialEq)]
pub(crate) struct Failure {
    pub(crate) level: Level,
    pub(crate) check: &'static Code,
    pub(crate) subject: String,
    pub(crate) findings: Vec<Finding>,
}

/// Prints the findings of one of the doctor's checks under `subject`.
pub(super) fn print_failure(failure: &Failure, subject: &str, output: Output) -> Result<()> {
    let Failure { level, check, findings, .. } = failure;
    let style = match level {
        Level::Problem => TextStyle::Bad,
        Level::Warning => TextStyle::Warn,
        Level::Note => TextStyle::Faint,
    };
    let word = output.paint(style, level.name());
    let id = output.paint(TextStyle::Strong, check.id);
    for finding in findings {
        output.print_line(format!("\n{word} {id} ({})", escape(subject)))?;
        output.print_line(format!("  found:  {}", escape(&finding.found)))?;
        output.print_line(format!("  why:    {}", check.why))?;
        output.print_line(format!("  remedy: {}", escape(&finding.remedy)))?;
        if check.step == Step::Safety && *level == Level::Problem {
            output.print_line(format!("  or:     {}", describe_accepting(check)))?;
        }
    }
    Ok(())
}

/// Says how to go on in spite of an unsafe destination.
pub(super) fn describe_accepting(code: &Code) -> String {
    format!("to take the risk, add {:?} to the sink's accept list", code.id)
}

/// Returns a finding of the doctor as JSON.
pub(super) fn format_finding(level: Level, check: &Code, subject: &str, finding: &Finding) -> Json {
    json!({
        "id": check.id, "subject": subject, "result": level.name(),
        "found": finding.found, "why": check.why, "remedy": finding.remedy,
    })
}

/// Adds the notices to a JSON answer: their texts as `warnings` and `advice`, and all of them with
/// their codes as `findings`.
pub(super) fn add_advice(mut answer: Json, warnings: &[Notice], weaker: &[Notice]) -> Json {
    answer["warnings"] = Notice::into_texts(warnings.to_vec()).into();
    answer["advice"] = Notice::into_texts(weaker.to_vec()).into();
    let all = warnings.iter().chain(weaker);
    answer["findings"] = all.map(|one| json!({ "code": one.code_id(), "text": **one })).collect();
    answer
}
