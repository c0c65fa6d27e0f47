//! `init`: create the outbox and Postrider's other tables.
//!
//! Invariant: running it again changes nothing. The tables are made before an unsafe destination
//! is refused, because applications need them to append.

use std::process::ExitCode;

use anyhow::{Context, Result};
use postrider_adapter::text::escape;
use postrider_core::{ErrorKind, Notice, pluralise};
use postrider_host::config::{Config, Deployment, Requirement};
use postrider_host::destinations::Inspector;
use postrider_host::error::{SourceContext, Usage};
use postrider_host::partitions::list_open;
use serde_json::json;

use super::advice::{add_advice, print_advice};
use super::fleet;
use super::migrate::migrate;
use super::prepare::{block_on, load_full_config, load_selected};
use crate::args::{GlobalArgs, InitArgs};
use crate::output::{Output, TextStyle};

/// Creates or upgrades the schema.
///
/// # Errors
/// When the database can't be opened or changed, or a sink's destination is unsafe.
pub(super) fn run(global: &GlobalArgs, args: &InitArgs, output: Output) -> Result<ExitCode> {
    let deployment = if args.create_destinations {
        Deployment::Single(Box::new(load_full_config(global)?))
    } else {
        load_selected(global, Requirement::SourceAndReadableSinks)?
    };
    // Both take the steps of `migrate`. A fleet also has a control database to prepare, and its
    // exit code may allow for members that fail.
    let config = match deployment {
        Deployment::Single(config) => config,
        _ if args.take_over => {
            let text = "--take-over moves one outbox at a time; add --member or --route";
            return Err(Usage(text.to_owned()).into());
        }
        several => return fleet::init::run(&several, args, output),
    };
    let section = &config.source.section;
    block_on(async {
        let mut opened = migrate(&config, args, args.writer.as_deref()).await?;
        if args.create_destinations {
            opened.changes.extend(create_destinations(&config, args).await?);
        }
        let partitions = list_open(&opened).await;
        let partitions = partitions.source_context("list partitions")?.len();
        let mut advice = opened.collect_advice().await;
        advice.weaker.extend(config.list_weak_settings());
        let verdict = Box::pin(Inspector::default().judge(&opened, &config, &args.topic)).await;
        advice.weaker.extend(verdict.notes);
        if output.json {
            advice.attention.extend(verdict.refusals.iter().cloned());
            let answer = json!({
                "source": opened.shown,
                "identity": opened.source.identity(),
                "partitions": partitions,
                "changes": opened.changes,
            });
            output.print_json_line(&add_advice(answer, &advice.attention, &advice.weaker))?;
        } else {
            for change in &opened.changes {
                output.print_line(escape(change))?;
            }
            let detail = match &opened.log {
                Some(log) => format!(": {}", log.describe_setup()),
                None => format!(", with {}", pluralise(partitions, "partition")),
            };
            output.print_styled(TextStyle::Good, format!("{} is ready{detail}", opened.shown))?;
            let asked = section.place_of("partitions").and(section.find::<u64>("partitions"));
            if let Some(asked) = asked.filter(|asked| *asked != partitions as u64) {
                let text = format!(
                    "[source] partitions = {asked} has no effect: an existing outbox keeps its \
                     number of partitions"
                );
                output.print_styled(TextStyle::Warn, text)?;
            }
            print_advice(&advice.attention, &advice.weaker, output)?;
        }
        let refusal = merge_refusals(&verdict.refusals);
        refusal.map_or(Ok(ExitCode::SUCCESS), |why| Err(why.to_error(ErrorKind::Permanent).into()))
    })
}

/// Returns why `init` fails for a database whose tables are ready, if a sink is refused.
pub(super) fn merge_refusals(refusals: &[Notice]) -> Option<Notice> {
    let (last, earlier) = refusals.split_last()?;
    let earlier = String::from_iter(earlier.iter().map(|one| format!("{one}; ")));
    Some(last.clone().prefixed(&format!("the tables are ready, but not the sinks: {earlier}")))
}

/// Creates the sinks' missing destinations, and returns a sentence for each.
async fn create_destinations(config: &Config, args: &InitArgs) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for sink in &config.sinks {
        let name = format!("sink {}", sink.options.name);
        let lines = sink.chosen.adapter.create_missing(&sink.chosen.section, &args.topic).await;
        all.extend(lines.context(name.clone())?.iter().map(|line| format!("{name}: {line}")));
    }
    Ok(all)
}
