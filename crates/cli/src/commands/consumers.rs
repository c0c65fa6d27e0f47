//! `consumers list`, `remove`, `rename` and `clear-loss`.
//!
//! Invariant: `remove` asks for confirmation, and warns that the removal is permanent.

use std::process::ExitCode;

use anyhow::{Result, bail};
use postrider_adapter::text::{escape, format_time};
use postrider_core::ConsumerName;
use postrider_host::config::{Config, Requirement};
use postrider_host::consumers::Rename;
use postrider_host::control::Operator;
use postrider_host::error::{SourceContext, Usage};
use postrider_host::open;
use postrider_host::partitions::{count_whole, read_rows};
use serde_json::{Value as Json, json};

use super::action::{Action, Effect, Mode, Turn};
use super::outcome::{CommandResult, Outcome};
use super::prepare::{block_on, load_members, load_selected, require_single};
use super::status::progress_to_json;
use crate::args::{
    ConsumersCommand, GlobalArgs, RemoveConsumerArgs, RenameConsumerArgs, SelectionArgs,
};
use crate::output::{Cell, Output};

const HEADING: [&str; 6] = ["CONSUMER", "PARTITION", "CHECKPOINT", "WRITTEN", "PENDING", ""];

/// Runs the subcommand.
///
/// # Errors
/// When the database fails, or the consumer is unknown or in use.
pub(super) fn run(
    global: &GlobalArgs,
    command: ConsumersCommand,
    output: Output,
) -> Result<ExitCode> {
    match command {
        ConsumersCommand::List(selection) => run_list(global, &selection, output),
        ConsumersCommand::Remove(args) => run_remove(global, &args, output),
        ConsumersCommand::Rename(args) => run_rename(global, &args, output),
        ConsumersCommand::ClearLoss(args) => {
            let config = require_single(load_selected(global, Requirement::Source)?)?;
            block_on(clear_loss(&config, &args.name))?.print(output)
        }
    }
}

async fn clear_loss(config: &Config, name: &ConsumerName) -> Result<Outcome> {
    let opened = open(config).await?;
    if !opened.store.checkpoints.clear_losses(name).await.source_context("clear the loss")? {
        bail!("no checkpoint of consumer {name} has passed a possible loss; see postrider status");
    }
    let operator = Operator::from_local_user(&opened, config, None);
    operator.record_done("clear-loss", format!("consumer {name}")).await;
    let summary = format!("cleared the possible loss of consumer {name}");
    let document = json!({ "cleared": name.as_str() });
    Ok(Outcome { count: 1, summary, document, ..Outcome::default() })
}

fn run_list(global: &GlobalArgs, selection: &SelectionArgs, output: Output) -> Result<ExitCode> {
    let deployment = load_members(global, selection, Requirement::Source)?;
    let action = Action::for_list(selection, "checkpoint", &HEADING);
    action.run(&deployment, output, async |config: &Config, _: Turn| list(config).await)
}

/// The checkpoints of one database.
struct Listing {
    rows: Vec<Vec<Cell>>,
    document: Json,
}

impl CommandResult for Listing {
    fn print(self, output: Output) -> Result<ExitCode> {
        if output.json {
            output.print_json(&self.document)?;
        } else if self.rows.is_empty() {
            let text = "there are no consumers yet; a sink is listed after its first checkpoint";
            output.print_line(text)?;
        } else {
            output.print_table(&HEADING, &self.rows)?;
        }
        Ok(ExitCode::SUCCESS)
    }

    fn into_outcome(self) -> Outcome {
        let Self { rows, document } = self;
        Outcome { count: rows.len() as u64, rows, document, ..Outcome::default() }
    }
}

async fn list(config: &Config) -> Result<Listing> {
    let opened = open(config).await?;
    let own = read_rows(&opened).await.source_context("read checkpoints")?;
    let progress = &count_whole(&opened, &own).await.source_context("read checkpoints")?;
    let is_counted = opened.tables.is_none();
    let pairs = own.iter().zip(progress);
    let list = Vec::from_iter(pairs.map(|pair| progress_to_json(pair, is_counted)));
    let rows = Vec::from_iter(progress.iter().map(|one| {
        vec![
            Cell::plain(one.consumer.as_str()),
            Cell::plain(one.partition.as_str()),
            Cell::plain(opened.feed.describe(&one.checkpoint.position)),
            Cell::plain(format_time(one.checkpoint.updated_at)),
            Cell::number_or_dash(is_counted.then_some(one.pending)),
            Cell::plain(if one.ended { "ended" } else { "" }),
        ]
    }));
    Ok(Listing { rows, document: json!({ "consumers": list }) })
}

/// The renaming or removal of the consumer `name` in one database.
struct Change<'a> {
    name: &'a ConsumerName,
    outcome: Outcome,
}

impl CommandResult for Change<'_> {
    /// One of several databases may lack the consumer. If the only one does, that is an error.
    fn print(self, output: Output) -> Result<ExitCode> {
        if self.outcome.count == 0 {
            let name = escape(self.name.as_str());
            bail!("there is no consumer {name}; see postrider consumers list");
        }
        self.outcome.print(output)
    }

    fn into_outcome(self) -> Outcome {
        self.outcome
    }
}

fn run_rename(global: &GlobalArgs, args: &RenameConsumerArgs, output: Output) -> Result<ExitCode> {
    let RenameConsumerArgs { old, new, dry_run, selection } = args;
    if old == new {
        bail!(Usage("the two names are the same".to_owned()));
    }
    let mode = Mode::from_flag(*dry_run);
    let deployment = load_members(global, selection, Requirement::Source)?;
    let action = Action::new(selection, Effect::Harmless, mode, ["rename", "renamed"], "consumer");
    action.run(&deployment, output, async |config: &Config, turn: Turn| {
        let outcome = rename(config, Rename { old, new }, turn.mode).await?;
        Ok(Change { name: old, outcome })
    })
}

/// Renames the consumer. The outcome's count is 0 if the database has no such consumer.
async fn rename(config: &Config, rename: Rename<'_>, mode: Mode) -> Result<Outcome> {
    let Rename { old, new } = rename;
    let opened = open(config).await?;
    let operator = Operator::from_local_user(&opened, config, None);
    let id = rename.check(&operator).await?;
    let is_found = id.is_some();
    let mut document = json!({ "renamed": is_found.then_some(old), "to": new });
    let mut summary = format!(
        "renamed consumer {old} to {new}; relays keep delivering, and their files can now have \
         name = {:?}",
        new.as_str()
    );
    if mode == Mode::DryRun {
        document["dryRun"] = true.into();
        summary = format!("would rename consumer {old} to {new}");
    } else if let Some(id) = &id {
        rename.apply(&operator, id).await?;
    }
    Ok(Outcome { count: u64::from(is_found), summary, document, ..Outcome::default() })
}

fn run_remove(global: &GlobalArgs, args: &RemoveConsumerArgs, output: Output) -> Result<ExitCode> {
    let RemoveConsumerArgs { name, selection, .. } = args;
    let mode = Mode::from_flag(args.dry_run);
    let deployment = load_members(global, selection, Requirement::Source)?;
    let shown = escape(name.as_str());
    let verb = ["permanently remove", "removed"];
    let effect = Effect::Drastic { yes: args.yes };
    let mut action = Action::new(selection, effect, mode, verb, "consumer");
    action.question =
        Some(format!("permanently remove consumer {shown} with its checkpoints and dead letters?"));
    // The store refuses to remove a consumer only while it runs, and a sleeping member's sinks do
    // not run.
    if deployment.configs().iter().any(|config| config.has_consumer(name)) {
        action.refusal_for_several = Some(format!(
            "{shown} is still in the configuration; remove it there first, or add --member or \
             --route"
        ));
    }
    action.run(&deployment, output, async |config: &Config, turn: Turn| {
        Ok(Change { name, outcome: remove(config, name, turn.mode).await? })
    })
}

/// Removes the consumer. The outcome's count is 0 if the database has no such consumer.
async fn remove(config: &Config, name: &ConsumerName, mode: Mode) -> Result<Outcome> {
    let opened = open(config).await?;
    let is_found = match mode {
        Mode::DryRun => {
            let rows = read_rows(&opened).await.source_context("read checkpoints")?;
            rows.iter().any(|row| row.consumer == *name)
        }
        Mode::Apply => {
            Operator::from_local_user(&opened, config, None).remove_consumer(name).await?
        }
    };
    let mut document = json!({ "removed": is_found.then_some(name.as_str()) });
    let mut summary = format!("removed consumer {name}");
    if mode == Mode::DryRun {
        document["dryRun"] = true.into();
        summary = format!("would remove consumer {name} with its checkpoints and dead letters");
    }
    Ok(Outcome { count: u64::from(is_found), summary, document, ..Outcome::default() })
}
