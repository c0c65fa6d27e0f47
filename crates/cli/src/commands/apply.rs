//! `config apply`: makes a file the record of its sinks, so that relays with that file may start.
//!
//! Invariant: a change that sends events again, or leaves some out, needs a confirmation.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use postrider_adapter::text::escape;
use postrider_core::codes;
use postrider_host::config::{Config, Requirement};
use postrider_host::control::Operator;
use postrider_host::error::{SourceContext, Usage};
use postrider_host::open;
use postrider_host::plan::Plan;
use serde_json::json;

use super::action::{Action, Effect, Mode, Turn};
use super::confirm::confirm;
use super::outcome::Outcome;
use super::prepare::load_members;
use crate::args::{ApplyArgs, GlobalArgs};
use crate::output::Output;

/// How long the events of one sink are counted.
const COUNT_TIME: Duration = Duration::from_secs(1);

/// Applies the file.
///
/// # Errors
/// When the file is invalid, the database fails, or the change is not confirmed.
pub(super) fn run(global: &GlobalArgs, args: &ApplyArgs, output: Output) -> Result<ExitCode> {
    let deployment = load_members(global, &args.selection, Requirement::SourceAndSinks)?;
    deployment.check_sinks()?;
    let verb = ["apply", "applied"];
    let action = Action::new(&args.selection, Effect::Harmless, Mode::Apply, verb, "file");
    action.run(&deployment, output, async |config: &Config, turn: Turn| {
        let opened = open(config).await?;
        let plan = Plan::read(&opened, config, COUNT_TIME).await.source_context("make the plan")?;
        if let Some(harm) = plan.warnings.iter().find(|it| it.code == Some(codes::SINK_RENAMED)) {
            let harm = escape(harm.problem());
            if !turn.is_alone && !args.yes {
                return Err(Usage(format!("{harm}; add --yes to confirm that")).into());
            }
            confirm(&format!("{harm}; apply the file all the same?"), args.yes)?;
        }
        let changes = plan.list_changes();
        let operator = Operator::from_local_user(&opened, config, args.reason.as_deref());
        operator.apply_file(&changes).await?;
        let obedience = operator.wait_for_relays(false).await?;
        let all =
            if changes.is_empty() { "no sink changes".to_owned() } else { changes.join("; ") };
        Ok(Outcome {
            count: 1,
            summary: format!("applied: {all}"),
            warnings: Vec::from_iter(obedience.describe()),
            document: json!({ "applied": changes, "result": obedience.as_str() }),
            ..Outcome::default()
        })
    })
}
