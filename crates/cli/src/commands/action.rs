//! Runs an operator's command, such as a requeue or a pause, on one database or on several.
//!
//! Invariant: a change reaches more than one database only if the flags select them, or if a person
//! has seen its dry run and agreed. So a remedy that names no member runs as it is printed, and a
//! script that has lost its `--member` deletes nothing.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use indicatif::ProgressBar;
use postrider_core::{ConsumerName, Notice, pluralise};
use postrider_host::config::{Config, Deployment};
use postrider_host::error::Usage;
use tracing::Instrument;

use super::confirm::{confirm, has_terminal};
use super::members::Members;
use super::outcome::{CommandResult, Outcome, Results, format_lines};
use super::prepare::{block_on, describe_selection};
use crate::args::SelectionArgs;
use crate::output::{Output, TextStyle, print_note};

/// The default timeout for one database. It exceeds the stores' own timeouts, whose errors say
/// more.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
/// The default timeout for one database if the command reads all its events.
pub(crate) const FEED_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Whether a command makes its change, or only finds out what it would change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    DryRun,
    Apply,
}

impl Mode {
    pub(crate) fn from_flag(dry_run: bool) -> Self {
        if dry_run { Self::DryRun } else { Self::Apply }
    }
}

/// What a command does to a database, which decides how much care it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It changes nothing.
    Reading,
    /// It makes a change that loses no event and repeats none.
    Harmless,
    /// It gives up events, or sends them again. `yes` is the flag `--yes`.
    Drastic { yes: bool },
}

/// How a command is to work on one database.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Turn {
    pub(crate) mode: Mode,
    /// Whether this is the command's only database. Only then may the work print anything, because
    /// several databases are worked on at once.
    pub(crate) is_alone: bool,
}

impl Turn {
    /// Starts a progress bar, which is hidden if there are several databases.
    pub(crate) fn start_progress(self, what: &'static str, output: Output) -> ProgressBar {
        if self.is_alone { output.start_progress(what) } else { ProgressBar::hidden() }
    }
}

/// A command for one database, or for several routes or members.
pub(crate) struct Action<'a> {
    pub(crate) selection: &'a SelectionArgs,
    /// The sink that a route must have for the command to concern it. A command that also serves
    /// sinks which have left the configuration, such as `resume`, gives none.
    pub(crate) sink: Option<&'a ConsumerName>,
    pub(crate) effect: Effect,
    pub(crate) mode: Mode,
    pub(crate) timeout: Duration,
    /// The verb and its past tense, such as `requeue` and `requeued`.
    pub(crate) verb: [&'a str; 2],
    /// What [`Outcome::count`] counts, in the singular.
    pub(crate) noun: &'a str,
    /// The heading of [`Outcome::rows`].
    pub(crate) heading: &'a [&'a str],
    /// What a person is asked before a drastic change to a single database. For several, the
    /// question comes from a dry run.
    pub(crate) question: Option<String>,
    /// Why the command, as it was given, can work only on a single database.
    pub(crate) refusal_for_several: Option<String>,
}

impl<'a> Action<'a> {
    /// Returns a command that concerns every sink, has the usual timeout, and prints no rows.
    pub(crate) fn new(
        selection: &'a SelectionArgs,
        effect: Effect,
        mode: Mode,
        verb: [&'a str; 2],
        noun: &'a str,
    ) -> Self {
        Self {
            selection,
            sink: None,
            effect,
            mode,
            timeout: TIMEOUT,
            verb,
            noun,
            heading: &[],
            question: None,
            refusal_for_several: None,
        }
    }

    /// Returns a command that only lists rows under `heading`.
    pub(crate) fn for_list(
        selection: &'a SelectionArgs,
        noun: &'a str,
        heading: &'a [&'a str],
    ) -> Self {
        let verb = ["list", "listed"];
        Self { heading, ..Self::new(selection, Effect::Reading, Mode::Apply, verb, noun) }
    }

    /// Runs `work` for the single database, or for each selected route or member, and prints the
    /// results. The exit code is 1 if any route or member fails.
    ///
    /// # Errors
    /// When the single database fails, the members can't be listed, none is selected or has the
    /// sink, or the change is not confirmed.
    pub(crate) fn run<R: CommandResult>(
        &self,
        deployment: &Deployment,
        output: Output,
        work: impl AsyncFn(&Config, Turn) -> Result<R>,
    ) -> Result<ExitCode> {
        let Deployment::Single(config) = deployment else {
            return self.run_on_several(deployment, output, async |config: &Config, mode: Mode| {
                Ok(work(config, Turn { mode, is_alone: false }).await?.into_outcome())
            });
        };
        if let (Some(question), Effect::Drastic { yes }) = (&self.question, self.effect) {
            confirm(question, yes || self.mode == Mode::DryRun)?;
        }
        let turn = Turn { mode: self.mode, is_alone: true };
        block_on(async { Box::pin(work(config, turn)).await?.print(output) })
    }

    fn run_on_several(
        &self,
        deployment: &Deployment,
        output: Output,
        work: impl AsyncFn(&Config, Mode) -> Result<Outcome>,
    ) -> Result<ExitCode> {
        if let Some(text) = &self.refusal_for_several {
            bail!(Usage(text.clone()));
        }
        if let Some(name) = self.sink
            && !deployment.configs().iter().any(|config| self.is_concerned(config))
        {
            bail!(Usage(format!("--sink: no route or member has a sink {:?}", name.as_str())));
        }
        block_on(async {
            let mut members = Members::list(deployment).await?;
            members.select(&self.selection.labels)?;
            let all = members.describe_count();
            let first_mode = if self.needs_preview() { Mode::DryRun } else { self.mode };
            let first = async |config: &Config| work(config, first_mode).await;
            let mut results = self.visit(&members, first_mode, output, first).await;
            let mut has_failed_change = self.is_change(first_mode) && results.count_failed() > 0;
            if first_mode != self.mode {
                results.clear_dry_run();
            }
            if first_mode != self.mode && !results.list_counts().is_empty() {
                self.approve(deployment, &results, &all)?;
                let counts = results.list_counts();
                members.entries.retain(|name, _| counts.contains_key(name));
                let apply = async |config: &Config| {
                    if self.effect != Effect::Harmless {
                        let now = work(config, Mode::DryRun).await?.count;
                        check_count(now, counts[config.route().unwrap_or_default()])?;
                    }
                    work(config, Mode::Apply).await
                };
                let applied = self.visit(&members, Mode::Apply, output, apply).await;
                has_failed_change = applied.count_failed() > 0;
                results.0.extend(applied.0);
            }
            self.print(&results, &all, has_failed_change, output)?;
            Ok(if results.count_failed() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        })
    }

    fn is_change(&self, mode: Mode) -> bool {
        mode == Mode::Apply && self.effect != Effect::Reading
    }

    fn is_concerned(&self, config: &Config) -> bool {
        // A file that names no consumer at all leaves it to the database to say which there are.
        let is_unknown = config.sinks.is_empty() && config.serve.is_none();
        is_unknown || self.sink.is_none_or(|name| config.has_consumer(name))
    }

    /// Returns whether a dry run must show first which databases the change concerns.
    fn needs_preview(&self) -> bool {
        let is_named = self.selection.is_given();
        self.mode == Mode::Apply
            && match self.effect {
                Effect::Reading => false,
                Effect::Harmless => !is_named,
                Effect::Drastic { yes } => !(is_named && yes),
            }
    }

    /// Shows the dry run and asks for confirmation, unless the change is harmless and certainly
    /// concerns only one database.
    fn approve(&self, deployment: &Deployment, preview: &Results, all: &str) -> Result<()> {
        let is_clear = preview.list_counts().len() == 1 && preview.count_failed() == 0;
        if self.effect == Effect::Harmless && is_clear {
            return Ok(());
        }
        for (name, result) in &preview.0 {
            print_progress("", name, result);
        }
        let change = format!("{} {}", self.verb[0], self.describe_extent(preview, all));
        if !self.selection.is_given() && !has_terminal() {
            let remedy = describe_selection(deployment);
            bail!(Usage(format!("this would {change}; add --all-members, or {remedy}")));
        }
        confirm(&format!("{change}?"), false)
    }

    async fn visit(
        &self,
        members: &Members<'_>,
        mode: Mode,
        output: Output,
        work: impl AsyncFn(&Config) -> Result<Outcome>,
    ) -> Results {
        let is_change = self.is_change(mode);
        let bar = output.start_progress("databases done");
        let total = members.entries.len();
        let mut results = BTreeMap::new();
        let report = |name: &str, result: Result<Outcome, Notice>| {
            // Each change is reported at once, so that an interrupted command has said what it did.
            if is_change && !output.is_quiet {
                let step = format!("[{}/{total}] ", results.len() + 1);
                bar.suspend(|| print_progress(&step, name, &result));
            }
            results.insert(name.to_owned(), result);
            bar.inc(1);
        };
        let in_span = async |config: &Config| {
            if !self.is_concerned(config) {
                return Ok(Outcome::default());
            }
            let span = tracing::error_span!("member", member = config.route());
            Box::pin(work(config)).instrument(span).await
        };
        members.visit(&self.selection.visit, self.timeout, in_span, report).await;
        bar.finish_and_clear();
        Results(results)
    }

    /// Returns a text such as `12 dead letters in 6 of 40 members`.
    fn describe_extent(&self, results: &Results, all: &str) -> String {
        let counts = results.list_counts();
        let sum: u64 = counts.values().sum();
        format!("{} in {} of {all}", pluralise(sum, self.noun), counts.len())
    }

    fn print(
        &self,
        results: &Results,
        all: &str,
        has_failed_change: bool,
        output: Output,
    ) -> Result<()> {
        if output.json {
            return Ok(output.print_json_line(&results.to_json(self.mode == Mode::DryRun))?);
        }
        results.print(self.heading, output)?;
        let extent = self.describe_extent(results, all);
        let summary = match self.mode {
            Mode::DryRun => format!("would {} {extent}", self.verb[0]),
            Mode::Apply => format!("{} {extent}", self.verb[1]),
        };
        let failed = results.count_failed();
        if failed == 0 {
            return Ok(output.print_styled(TextStyle::Good, summary)?);
        }
        let mut summary = format!("{summary}; failed: {failed}");
        if has_failed_change {
            summary += "; those may be changed in part; repeat the command for each with --member";
        }
        Ok(output.print_styled(TextStyle::Bad, summary)?)
    }
}

/// Refuses a change that has grown since a person agreed to its dry run.
fn check_count(now: u64, confirmed: u64) -> Result<()> {
    if now > confirmed {
        bail!("nothing was changed, because {now} match now, and you confirmed only {confirmed}");
    }
    Ok(())
}

fn print_progress(step: &str, name: &str, result: &Result<Outcome, Notice>) {
    for line in format_lines(name, result) {
        print_note(&format!("{step}{line}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_may_shrink_after_its_confirmation_but_not_grow() {
        assert_eq!([2, 3, 4].map(|now| check_count(now, 3).is_ok()), [true, true, false]);
    }
}
