//! `doctor`: runs the checks, and prints what is wrong, why it matters, and what to do.
//!
//! Invariant: the exit code is 1 exactly if a problem is shown.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use postrider_adapter::text::escape;
use postrider_adapter::{Checklist, Outcome};
use postrider_core::{ConsumerName, pluralise};
use postrider_doctor::fix::list_fixes;
use postrider_doctor::{Scope, examine};
use postrider_host::config::{Config, Deployment, Requirement};
use postrider_host::control::Operator;
use postrider_host::error::Usage;
use postrider_host::open;
use postrider_settings::Problems;
use serde_json::{Value as Json, json};
use tokio::task::spawn_blocking;

use super::advice::{format_finding, print_failure};
use super::confirm::confirm;
use super::fleet;
use super::fleet::doctor::{LEVELS, Report};
use super::prepare::{block_on, load_selected, require_single};
use crate::args::{DoctorArgs, GlobalArgs};
use crate::output::{Output, TextStyle};

/// The most skipped checks that are listed by id. More would push the findings off the screen.
const MAX_LISTED: usize = 12;

/// Runs the checks and prints their results.
///
/// # Errors
/// When `--sink` names no sink, or the output can't be written.
pub(super) fn run(global: &GlobalArgs, args: &DoctorArgs, output: Output) -> Result<ExitCode> {
    let (deployment, problems) = load_config(global)?;
    if let Some((name, deployment)) = args.sink.as_ref().zip(deployment.as_ref()) {
        require_sink(deployment, name)?;
    }
    let scope = Scope { sink: args.sink.as_ref(), max_transaction_age: args.transaction_age };
    // For several databases, equal findings are merged, and the fleet itself is checked too. One
    // database lists every check, and can be repaired.
    let config = match deployment {
        Some(several @ (Deployment::Routes(_) | Deployment::Fleet(_))) if !args.fix => {
            return block_on(fleet::doctor::run(&several, problems.as_ref(), &scope, args, output));
        }
        deployment => deployment.map(require_single).transpose()?,
    };
    let (checklists, fixed) = block_on(async {
        let checklists = examine(config.as_ref(), problems.as_ref(), &scope).await;
        let config = match &config {
            Some(config) if args.fix => config,
            _ => return Ok((checklists, Vec::new())),
        };
        let fixed = apply_fixes(config, &checklists, args.yes, output).await?;
        if fixed.is_empty() {
            return Ok((checklists, fixed));
        }
        // Loading a fleet member starts a second Tokio runtime. A thread that already runs a
        // runtime cannot do that, so the configuration is loaded on a blocking thread.
        let global = global.clone();
        let (deployment, problems) = spawn_blocking(move || load_config(&global)).await??;
        let config = deployment.map(require_single).transpose()?;
        Ok((examine(config.as_ref(), problems.as_ref(), &scope).await, fixed))
    })?;
    let mut report = Report::default();
    checklists.iter().for_each(|one| report.add(one));
    let is_ok = report.count_levels()[0] == 0;
    if output.json {
        let checks: Vec<_> = checklists.iter().flat_map(format_json).collect();
        output.print_json(&json!({ "ok": is_ok, "fixed": fixed, "checks": checks }))?;
    } else {
        let style = if is_ok { TextStyle::Good } else { TextStyle::Bad };
        output.print_styled(style, summarise(&report))?;
        report.failures.sort_by_key(|one| LEVELS.iter().position(|level| *level == one.level));
        report.failures.iter().try_for_each(|one| print_failure(one, &one.subject, output))?;
        checklists.iter().try_for_each(|checklist| print_skipped(checklist, output))?;
        if config.is_none() {
            output.print_line("\nthe process, the source and the sinks were not checked")?;
        }
    }
    Ok(if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// For `doctor --fix`: asks for confirmation, applies the remedies that are safe to automate, and
/// returns those that worked.
async fn apply_fixes(
    config: &Config,
    checklists: &[Checklist],
    yes: bool,
    output: Output,
) -> Result<Vec<String>> {
    let print = |text: &str| if output.json { Ok(()) } else { output.print_line(escape(text)) };
    let fixes = list_fixes(config, checklists);
    if fixes.is_empty() {
        print("--fix cannot repair any of the findings")?;
        return Ok(Vec::new());
    }
    let all: Vec<_> = fixes.iter().map(ToString::to_string).collect();
    confirm(&format!("The doctor will {}. Continue?", escape(&all.join("; "))), yes)?;
    let mut fixed = Vec::new();
    for fix in &fixes {
        match fix.apply(config).await {
            Ok(()) => fixed.push(fix.to_string()),
            Err(error) => tracing::warn!(
                event = "doctor_fix_failed",
                error = format!("{error:#}"),
                "could not {fix}"
            ),
        }
    }
    if !fixed.is_empty() {
        match open(config).await {
            Ok(opened) => {
                Operator::from_local_user(&opened, config, None)
                    .record_done("fix", fixed.join(", "))
                    .await;
            }
            Err(error) => tracing::warn!(
                event = "doctor_fix_unrecorded",
                error = format!("{error:#}"),
                "the fix was applied, but could not be recorded in the history"
            ),
        }
    }
    fixed.iter().try_for_each(|text| print(&format!("fixed: {text}")))?;
    Ok(fixed)
}

/// Loads as much of the configuration as is usable, and returns its problems too. For example, the
/// source is still checked if a sink's secret is missing.
fn load_config(global: &GlobalArgs) -> Result<(Option<Deployment>, Option<Problems>)> {
    let first =
        if global.source.is_some() { Requirement::Source } else { Requirement::SourceAndSinks };
    match load_selected(global, first) {
        Ok(deployment) => Ok((Some(deployment), None)),
        Err(error) => {
            let problems = error.downcast()?;
            Ok((load_selected(global, Requirement::Source).ok(), Some(problems)))
        }
    }
}

fn require_sink(deployment: &Deployment, name: &ConsumerName) -> Result<(), Usage> {
    let sinks = deployment.configs().iter().flat_map(|config| &config.sinks);
    let names: Vec<_> = sinks.map(|sink| sink.options.name.as_str()).collect();
    let name = name.as_str();
    if names.contains(&name) {
        return Ok(());
    }
    Err(Usage(format!("--sink: there is no sink {name:?}; the configuration has {names:?}")))
}

fn summarise(report @ Report { passed, skipped, .. }: &Report) -> String {
    let counts = LEVELS
        .iter()
        .zip(report.count_levels())
        .map(|(level, number)| pluralise(number, level.name()));
    format!("{}; checks passed: {passed}, not run: {skipped}", Vec::from_iter(counts).join(", "))
}

fn print_skipped(checklist: &Checklist, output: Output) -> Result<()> {
    let mut by_reason: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (check, outcome) in checklist.list_outcomes() {
        if let Outcome::Skipped(reason) = outcome {
            by_reason.entry(reason).or_default().push(check.id);
        }
    }
    for (reason, ids) in by_reason {
        let word = output.paint(TextStyle::Faint, "not run");
        output.print_line(format!(
            "\n{word} ({}): {}",
            escape(&checklist.subject),
            escape(&reason)
        ))?;
        if ids.len() > MAX_LISTED {
            output.print_line(format!("  {} checks; --json lists them", ids.len()))?;
            continue;
        }
        for line in ids.chunks(4) {
            output.print_line(format!("  {}", line.join("  ")))?;
        }
    }
    Ok(())
}

/// Returns one JSON object for each finding, and one for each check that has no finding.
fn format_json(checklist: &Checklist) -> Vec<Json> {
    let mut objects = Vec::new();
    for (check, outcome) in checklist.list_outcomes() {
        let id = check.id;
        let subject = &checklist.subject;
        match outcome {
            Outcome::Passed => {
                objects.push(json!({ "id": id, "subject": subject, "result": "passed" }));
            }
            Outcome::Skipped(reason) => objects.push(json!({
                "id": id, "subject": subject, "result": "not-made", "reason": reason,
            })),
            Outcome::Findings(level, findings) => {
                objects
                    .extend(findings.iter().map(|one| format_finding(level, check, subject, one)));
            }
        }
    }
    objects
}
