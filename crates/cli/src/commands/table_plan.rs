//! `init --tables`: shows what `init` would do to capture the changes of tables.
//!
//! Invariant: the command changes nothing, and works before `init` has run.

use anyhow::{Context, Result};
use postrider_adapter::text::{escape, format_size};
use postrider_adapter::{Estimate, TablePlan};
use postrider_core::{Notice, pluralise};
use postrider_host::config::Config;
use postrider_host::error::{NotReady, Usage};
use serde_json::{Value as Json, json};

use super::advice::print_advice;
use super::prepare::{block_on, load_source_config};
use crate::args::GlobalArgs;
use crate::output::{Cell, Output, TextStyle};

/// Prints the tables that `init` would capture, the SQL that it would run, and the size of the
/// first snapshot.
///
/// # Errors
/// When the source captures no tables, or the database's tables do not match the configuration.
pub(super) fn run(global: &GlobalArgs, output: Output) -> Result<()> {
    let config = load_source_config(global)?;
    let plan = block_on(make_plan(&config))?.ok_or_else(|| refuse_kind("--tables", &config))?;
    if output.json { Ok(output.print_json(&to_json(&plan))?) } else { print(&plan, output) }
}

/// Returns what `init` would do to capture the configured tables, or `None` if the source does not
/// read the changes of tables.
pub(super) async fn make_plan(config: &Config) -> Result<Option<TablePlan>> {
    let adapter = config.source.adapter;
    let section = &config.source.section;
    let plan = adapter.plan_tables(section).await;
    plan.with_context(|| NotReady(format!("inspect the tables of {}", adapter.describe(section))))
}

/// Returns the error for a command or flag that needs a source that captures tables.
pub(super) fn refuse_kind(what: &str, config: &Config) -> Usage {
    let kind = config.source.kind;
    Usage(format!(
        "{what} works only with kind = \"postgres-changes\", but the source's kind is {kind:?}"
    ))
}

/// Prints how much the snapshot that `subject` names would read for each sink, and its costs.
pub(super) fn print_estimate(subject: &str, estimate: &Estimate, output: Output) -> Result<()> {
    let rows = pluralise(estimate.rows, "row");
    let bytes = format_size(estimate.bytes);
    output
        .print_line(format!("{} reads about {rows} ({bytes}) for each sink:", escape(subject)))?;
    Ok(estimate.costs.iter().try_for_each(|cost| output.print_line(format!("  - {cost}")))?)
}

fn to_json(plan: &TablePlan) -> Json {
    let tables = plan.tables.iter().map(|one| {
        json!({
            "table": one.name,
            "key": one.key,
            "rows": one.rows,
            "bytes": one.bytes,
            "notes": Notice::into_texts(one.notes.clone()),
        })
    });
    let snapshot = plan.snapshot.as_ref();
    json!({
        "tables": tables.collect::<Vec<_>>(),
        "skipped": Notice::into_texts(plan.skipped.clone()),
        "statements": plan.statements,
        "snapshot": snapshot
            .map(|one| json!({ "rows": one.rows, "bytes": one.bytes, "costs": one.costs })),
    })
}

fn print(plan: &TablePlan, output: Output) -> Result<()> {
    let rows = plan.tables.iter().map(|one| {
        let key = if one.key.is_empty() {
            Cell::styled("none", TextStyle::Warn)
        } else {
            Cell::plain(one.key.join(", "))
        };
        vec![
            Cell::plain(&one.name),
            Cell::number(one.rows),
            Cell::plain(format_size(one.bytes)),
            key,
        ]
    });
    output.print_table(&["TABLE", "ROWS", "SIZE", "KEY"], &rows.collect::<Vec<_>>())?;
    print_advice(&[], &plan.list_notes(), output)?;
    output.print_line("")?;
    output.print_line("postrider init would run:")?;
    plan.format_sql()
        .lines()
        .try_for_each(|line| output.print_line(format!("  {}", escape(line))))?;
    output.print_line("")?;
    match &plan.snapshot {
        Some(estimate) => print_estimate("the first snapshot", estimate, output)?,
        None => output.print_line("snapshot = \"never\": existing rows are not sent")?,
    }
    Ok(output.print_styled(TextStyle::Faint, "nothing was changed")?)
}
