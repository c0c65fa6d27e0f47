//! `pause` and `resume` for a sink, a partition or a key.

use std::process::ExitCode;

use anyhow::Result;
use postrider_adapter::text::escape;
use postrider_core::{Control, Notice, pluralise};
use postrider_host::config::{Config, Deployment};
use postrider_host::control::{Operator, Scope, describe_pause};
use postrider_host::obedience::Obedience;
use postrider_host::open;
use serde_json::json;

use super::action::{Action, Effect, Mode, Turn};
use super::advice::print_advice;
use super::control_list::print_controls;
use super::outcome::{CommandResult, Outcome};
use crate::args::control::PauseArgs;
use crate::output::Output;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    Pause,
    Resume,
    ResumeAll,
}

impl Verb {
    /// Returns the command's name and its past tense.
    fn words(self) -> [&'static str; 2] {
        match self {
            Self::Pause => ["pause", "paused"],
            Self::Resume | Self::ResumeAll => ["resume", "resumed"],
        }
    }
}

/// Pauses or resumes.
pub(super) fn run(
    verb: Verb,
    deployment: &Deployment,
    args: &PauseArgs,
    output: Output,
) -> Result<ExitCode> {
    let words = if verb == Verb::Pause { ["set", "set"] } else { ["end", "ended"] };
    let mode = Mode::from_flag(args.dry_run);
    let mut action = Action::new(&args.selection, Effect::Harmless, mode, words, "pause");
    action.sink = if verb == Verb::Pause { args.scope.sink.as_ref() } else { None };
    action.run(deployment, output, async |config: &Config, turn: Turn| {
        let opened = open(config).await?;
        let operator = Operator::from_local_user(&opened, config, args.why.reason.as_deref());
        // One of several databases may lack the sink.
        if verb != Verb::Pause && turn.is_alone {
            operator.check_resume(&args.scope.clone().into()).await?;
        }
        let spared = match verb {
            Verb::Resume => operator.count_spared(&args.scope.clone().into()).await?,
            Verb::Pause | Verb::ResumeAll => 0,
        };
        let controls = change(verb, &operator, args, turn.mode).await?;
        let mut obedience = Obedience::Done;
        if turn.mode == Mode::Apply && !controls.is_empty() {
            obedience =
                operator.wait_for_relays(verb != Verb::Pause && config.member().is_none()).await?;
        }
        let has_resumed = verb != Verb::Pause && turn.mode == Mode::Apply;
        let shows_rest = has_resumed && turn.is_alone && !output.json;
        let remaining = if shows_rest { list_pauses(&operator).await } else { Ok(Vec::new()) };
        Ok(Changed { verb, mode: turn.mode, controls, obedience, spared, remaining })
    })
}

/// The pauses that were set or ended in one database, or would be.
struct Changed {
    verb: Verb,
    mode: Mode,
    controls: Vec<Control>,
    obedience: Obedience,
    /// How many further pauses `--all` would end.
    spared: u64,
    /// The pauses that are still in force. A failure to read them must not hide the change.
    remaining: Result<Vec<Notice>>,
}

impl CommandResult for Changed {
    fn print(self, output: Output) -> Result<ExitCode> {
        if self.mode == Mode::DryRun {
            return self.into_outcome().print(output);
        }
        if output.json {
            output.print_json_line(&self.into_outcome().document)?;
            return Ok(ExitCode::SUCCESS);
        }
        print_controls(self.verb.words()[1], &self.controls, output)?;
        if let Some(sentence) = self.obedience.describe() {
            output.print_line(escape(&sentence))?;
        }
        print_advice(&self.remaining?, &[], output)?;
        Ok(ExitCode::SUCCESS)
    }

    fn into_outcome(self) -> Outcome {
        let warning = (self.spared > 0).then(|| {
            let pauses = pluralise(self.spared, "pause");
            format!("left in force: {pauses} of keys or partitions, which --all would end")
        });
        let warnings = Vec::from_iter(warning.into_iter().chain(self.obedience.describe()));
        let mut outcome = describe(self.verb, &self.controls, self.mode);
        if self.mode == Mode::Apply {
            outcome.document["result"] = self.obedience.as_str().into();
        }
        Outcome { warnings, ..outcome }
    }
}

async fn list_pauses(operator: &Operator<'_>) -> Result<Vec<Notice>> {
    let selection = operator.config.format_selection();
    let controls = operator.list_controls().await?;
    Ok(controls.iter().filter_map(|one| describe_pause(one, &selection)).collect())
}

async fn change(
    verb: Verb,
    operator: &Operator<'_>,
    args: &PauseArgs,
    mode: Mode,
) -> Result<Vec<Control>> {
    let scope = Scope::from(args.scope.clone());
    match (verb, mode) {
        (Verb::Pause, Mode::DryRun) => operator.plan_pause(&scope).await,
        (Verb::Pause, Mode::Apply) => operator.pause(&scope).await,
        (Verb::Resume, Mode::DryRun) => operator.plan_resume(&scope).await,
        (Verb::Resume, Mode::Apply) => operator.resume(&scope).await,
        (Verb::ResumeAll, Mode::DryRun) => operator.plan_resume_all(&scope).await,
        (Verb::ResumeAll, Mode::Apply) => operator.resume_all(&scope).await,
    }
}

fn describe(verb: Verb, controls: &[Control], mode: Mode) -> Outcome {
    let [name, done] = verb.words();
    let all = Vec::from_iter(controls.iter().map(Control::to_string)).join("; ");
    let all = if controls.is_empty() { "nothing" } else { all.as_str() };
    let (summary, document) = match mode {
        Mode::DryRun => (format!("would {name}: {all}"), json!({ done: controls, "dryRun": true })),
        Mode::Apply => (format!("{done}: {all}"), json!({ done: controls })),
    };
    Outcome { count: controls.len() as u64, summary, document, ..Outcome::default() }
}
