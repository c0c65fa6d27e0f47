//! `doctor` for several routes or a fleet.
//!
//! Invariant: a check that fails for many members is shown once, with their names.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use postrider_adapter::fleet_codes::FLEET_LIST;
use postrider_adapter::text::escape;
use postrider_adapter::{Checklist, Finding, Outcome};
use postrider_core::{Code, Level, Notice, codes};
use postrider_doctor::{Scope, examine_member, examine_shared};
use postrider_host::config::{Config, Deployment};
use postrider_host::error::to_notice;
use postrider_settings::Problems;
use serde_json::{Value as Json, json};

use crate::args::DoctorArgs;
use crate::commands::advice::{Failure, format_finding, print_failure};
use crate::commands::members::{MAX_ROWS, Members};
use crate::output::{Cell, Output, TextStyle};

/// The default timeout for examining one member. Several of the steps may take 30 s each.
const TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const LEVELS: [Level; 3] = [Level::Problem, Level::Warning, Level::Note];

/// The results of one member's checks. If `member` is `None`, they concern the whole file.
#[derive(Default)]
pub(crate) struct Report {
    member: Option<String>,
    /// A hash of an invalid member's mistakes. All such members fail the same check, so only this
    /// tells them apart when findings are grouped.
    mistakes: Option<u64>,
    pub(crate) failures: Vec<Failure>,
    pub(crate) passed: usize,
    pub(crate) skipped: usize,
}

impl Report {
    pub(crate) fn add(&mut self, checklist: &Checklist) {
        for (check, outcome) in checklist.list_outcomes() {
            match outcome {
                Outcome::Passed => self.passed += 1,
                Outcome::Skipped(_) => self.skipped += 1,
                Outcome::Findings(level, findings) => {
                    let subject = checklist.subject.clone();
                    self.failures.push(Failure { level, check, subject, findings });
                }
            }
        }
    }

    /// Records an error that kept the doctor from checking `subject`. It counts as a problem, even
    /// if its code is only a warning or a note. `general` is the code for an error that has none.
    fn add_error(&mut self, subject: &str, general: &'static Code, why: &Notice) {
        let check = why.code.unwrap_or(general);
        let findings = vec![Finding::from_notice(check, why)];
        let subject = subject.to_owned();
        self.failures.push(Failure { level: Level::Problem, check, subject, findings });
    }

    pub(crate) fn count_levels(&self) -> [usize; 3] {
        LEVELS.map(|level| self.failures.iter().filter(|one| one.level == level).count())
    }
}

/// Runs the checks that all routes or members share, and then examines each route or member.
///
/// # Errors
/// When the output can't be written.
pub(crate) async fn run(
    deployment: &Deployment,
    problems: Option<&Problems>,
    scope: &Scope<'_>,
    args: &DoctorArgs,
    output: Output,
) -> Result<ExitCode> {
    let mut shared = Report::default();
    examine_shared(deployment, problems, scope).await.iter().for_each(|one| shared.add(one));
    let mut reports = Vec::new();
    let mut examined = "no member".to_owned();
    match Members::list(deployment).await {
        Err(error) => shared.add_error("fleet", FLEET_LIST, &to_notice(&error)),
        Ok(members) => {
            for why in members.list_problems(args.visit.timeout.unwrap_or(TIMEOUT)).await {
                shared.add_error("fleet", FLEET_LIST, &why);
            }
            let bar = output.start_progress("databases examined");
            let examine = async |config: &Config| Ok(examine_member(config, problems, scope).await);
            let add = |name: &str, result: Result<Vec<Checklist>, Notice>| {
                let mut report = Report { member: Some(name.to_owned()), ..Report::default() };
                report.mistakes = members.mistakes.get(name).copied();
                match result {
                    Ok(checklists) => checklists.iter().for_each(|one| report.add(one)),
                    Err(why) => report.add_error(members.noun, codes::SOURCE_HEALTH, &why),
                }
                report.failures.retain(|one| !shared.failures.contains(one));
                reports.push(report);
                bar.inc(1);
            };
            members.visit(&args.visit, TIMEOUT, examine, add).await;
            bar.finish_and_clear();
            examined = members.describe_count();
        }
    }
    reports.sort_by_cached_key(|one| (Reverse(one.count_levels()), one.member.clone()));
    reports.insert(0, shared);
    let is_ok = reports.iter().all(|one| one.count_levels()[0] == 0);
    if output.json {
        output.print_json(&to_json(&reports, is_ok))?;
    } else {
        let limit = if args.all { usize::MAX } else { MAX_ROWS };
        print_summary(&reports, &examined, limit, output)?;
        LEVELS.into_iter().try_for_each(|level| print_failures(&reports, level, limit, output))?;
        if reports[1..].iter().filter(|one| !one.failures.is_empty()).count() > 1 {
            let hint = "to use a remedy's command on many members, replace its --member or --route \
                with --all-members or --label";
            output.print_styled(TextStyle::Faint, format!("\n{hint}"))?;
        }
    }
    Ok(if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn to_json(reports: &[Report], is_ok: bool) -> Json {
    let mut checks = Vec::new();
    let mut members = Vec::new();
    for report in reports {
        for Failure { level, check, subject, findings } in &report.failures {
            checks.extend(findings.iter().map(|finding| {
                let mut object = format_finding(*level, check, subject, finding);
                object["member"] = json!(report.member);
                object
            }));
        }
        let [problems, warnings, notes] = report.count_levels();
        members.extend(report.member.as_ref().map(|name| {
            json!({
                "name": name, "problems": problems, "warnings": warnings, "notes": notes,
                "passed": report.passed, "notRun": report.skipped,
            })
        }));
    }
    json!({ "ok": is_ok, "fixed": [], "checks": checks, "members": members })
}

fn print_summary(reports: &[Report], examined: &str, limit: usize, output: Output) -> Result<()> {
    let sum = |figure: &dyn Fn(&Report) -> usize| reports.iter().map(figure).sum::<usize>();
    let [problems, warnings, notes] = [0, 1, 2].map(|at| sum(&|one| one.count_levels()[at]));
    let summary = format!(
        "{examined} examined; problems: {problems}, warnings: {warnings}, notes: {notes}; checks \
         passed: {}, not run: {}",
        sum(&|one| one.passed),
        sum(&|one| one.skipped),
    );
    output.print_styled(if problems == 0 { TextStyle::Good } else { TextStyle::Bad }, summary)?;
    let rows = reports.iter().filter(|one| !one.failures.is_empty()).filter_map(|one| {
        let counts = one.count_levels().map(|count| Cell::number(count as u64));
        Some([Cell::plain(one.member.as_ref()?)].into_iter().chain(counts).collect())
    });
    let rows: Vec<Vec<Cell>> = rows.collect();
    let (shown, hidden) = rows.split_at(limit.min(rows.len()));
    output.print_section(&["NAME", "PROBLEMS", "WARNINGS", "NOTES"], shown)?;
    if !hidden.is_empty() {
        let hint = "--all lists them, and --member NAME shows one";
        output.print_styled(TextStyle::Faint, format!("and {} more; {hint}", hidden.len()))?;
    }
    Ok(())
}

/// Prints each failed check once, with its worst member's findings and the other members' names.
fn print_failures(reports: &[Report], level: Level, limit: usize, output: Output) -> Result<()> {
    let mut groups: BTreeMap<_, (&Failure, Vec<&str>)> = BTreeMap::new();
    for Report { member, mistakes, failures, .. } in reports {
        for one in failures.iter().filter(|one| one.level == level) {
            let group = groups.entry((member.is_some(), &one.subject, one.check.id, mistakes));
            group.or_insert((one, Vec::new())).1.extend(member.as_deref());
        }
    }
    for (failure @ Failure { subject, .. }, names) in groups.into_values() {
        let subject = names.first().map_or(subject.clone(), |name| format!("{name}: {subject}"));
        print_failure(failure, &subject, output)?;
        if let [_, others @ ..] = &names[..]
            && !others.is_empty()
        {
            let (shown, hidden) = others.split_at(limit.min(others.len()));
            let more = (!hidden.is_empty()).then(|| format!(" and {} more", hidden.len()));
            let names = shown.join(", ") + &more.unwrap_or_default();
            output.print_line(format!("  also:   {}", escape(&names)))?;
        }
    }
    Ok(())
}
