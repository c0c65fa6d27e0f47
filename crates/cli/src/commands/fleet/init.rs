//! `init` for the control database and every route or member.
//!
//! Invariant: each database records its own schema version, so a second run continues where the
//! first one failed, without any other state.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::OptionFuture;
use postrider_adapter::Advice;
use postrider_adapter::text::escape;
use postrider_core::Notice;
use postrider_host::config::{Config, Deployment};
use postrider_host::destinations::{Inspector, Verdict};
use serde_json::{Value as Json, json};

use crate::args::InitArgs;
use crate::commands::advice::{add_advice, print_advice};
use crate::commands::init::merge_refusals;
use crate::commands::members::{MAX_ROWS, Members, run_within};
use crate::commands::migrate::migrate;
use crate::commands::prepare::{block_on, find_control};
use crate::output::{Output, TextStyle, print_note};

/// The default timeout for one database. An upgrade may wait for a lock, or build an index.
const TIMEOUT: Duration = Duration::from_secs(600);
const CONTROL: &str = "control database";

#[derive(Default)]
struct InitReport {
    changes: Vec<String>,
    advice: Advice,
    verdict: Verdict,
}

type InitResult = Result<InitReport, Notice>;

/// Returns why a database or its sinks are not ready.
fn find_failure(result: &InitResult) -> Option<Notice> {
    match result {
        Ok(report) => merge_refusals(&report.verdict.refusals),
        Err(why) => Some(why.clone()),
    }
}

/// Creates or upgrades every schema.
///
/// # Errors
/// When the members can't be listed.
pub(crate) fn run(deployment: &Deployment, args: &InitArgs, output: Output) -> Result<ExitCode> {
    // Progress is printed as lines and not as a bar, because a deployment's log is not a terminal.
    let show_progress = |subject: &str, result: &InitResult| {
        let state = find_failure(result).map_or("ready".into(), |why| format!("failed: {why}"));
        if !output.is_quiet {
            print_note(&format!("{}: {}", escape(subject), escape(&state)));
        }
    };
    block_on(async {
        let control = find_control(deployment)?;
        let timeout = args.visit.timeout.unwrap_or(TIMEOUT);
        let inspector = &Inspector::default();
        let control = control.as_ref();
        let control = control.map(|one| run_within(timeout, prepare(one, args, None, inspector)));
        let control = OptionFuture::from(control).await;
        control.iter().for_each(|result| show_progress(CONTROL, result));
        let members = Members::list(deployment).await?;
        let total = members.entries.len();
        let mut results = BTreeMap::new();
        let report = |name: &str, result| {
            show_progress(&format!("[{}/{total}] {name}", results.len() + 1), &result);
            results.insert(name.to_owned(), result);
        };
        let writer = args.writer.as_deref();
        let work = async |config: &Config| prepare(config, args, writer, inspector).await;
        members.visit(&args.visit, TIMEOUT, work, report).await;

        let ready = results.values().filter(|result| find_failure(result).is_none()).count();
        let weaker = [deployment.list_weak_settings(), list_notes(&results)].concat();
        let is_control_ready = control.as_ref().is_none_or(Result::is_ok);
        if output.json {
            let answer = json!({
                "control": control.map(|result| to_json(CONTROL, result)),
                "total": total,
                "ready": ready,
                "failed": total - ready,
                "members": Vec::from_iter(results.into_iter().map(|(name, it)| to_json(&name, it))),
            });
            output.print_json_line(&add_advice(answer, &[], &weaker))?;
        } else {
            control.iter().try_for_each(|result| print_result(CONTROL, result, output))?;
            results.iter().try_for_each(|(name, result)| print_result(name, result, output))?;
            let summary = format!("ready: {ready} of {}", members.describe_count());
            if ready == total && is_control_ready {
                output.print_styled(TextStyle::Good, summary)?;
            } else {
                let remedy = "correct the failures, and run postrider init again";
                output.print_styled(TextStyle::Bad, format!("{summary}; {remedy}"))?;
            }
            print_advice(&[], &weaker, output)?;
        }
        let is_enough = ready == total || (args.allow_failures && ready > 0);
        Ok(if is_enough && is_control_ready { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    })
}

/// Returns the first notes about the sinks, each once, because members tend to share them.
fn list_notes(results: &BTreeMap<String, InitResult>) -> Vec<Notice> {
    let mut notes = Vec::new();
    for note in results.values().flatten().flat_map(|report| &report.verdict.notes) {
        if notes.len() < MAX_ROWS && !notes.contains(note) {
            notes.push(note.clone());
        }
    }
    notes
}

async fn prepare(
    config: &Config,
    args: &InitArgs,
    writer: Option<&str>,
    inspector: &Inspector,
) -> Result<InitReport> {
    let opened = migrate(config, args, writer).await?;
    let advice = opened.collect_advice().await;
    let verdict = Box::pin(inspector.judge(&opened, config, &[])).await;
    Ok(InitReport { changes: opened.changes, advice, verdict })
}

fn to_json(name: &str, result: InitResult) -> Json {
    let error = find_failure(&result);
    let InitReport { changes, mut advice, verdict } = result.unwrap_or_default();
    advice.weaker.extend(verdict.notes);
    let answer = json!({
        "name": name,
        "ready": error.is_none(),
        "changes": changes,
        "code": error.as_ref().and_then(Notice::code_id),
        "error": error.map(String::from),
    });
    add_advice(answer, &advice.attention, &advice.weaker)
}

fn print_result(name: &str, result: &InitResult, output: Output) -> Result<()> {
    let print = |style, word: &str, notice: &Notice| {
        let code = notice.code_id().map(|id| format!(" [{id}]")).unwrap_or_default();
        let word = output.paint(style, word);
        output.print_line(format!("{}: {word} {}{code}", escape(name), escape(notice)))
    };
    if let Ok(InitReport { changes, advice, .. }) = result {
        for change in changes {
            output.print_line(escape(&format!("{name}: {change}")))?;
        }
        advice.attention.iter().try_for_each(|one| print(TextStyle::Warn, "attention:", one))?;
    }
    Ok(find_failure(result).iter().try_for_each(|why| print(TextStyle::Bad, "failed:", why))?)
}
