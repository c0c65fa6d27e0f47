//! `init --sql`: the SQL that creates or upgrades the tables, for a migration tool or a review.

use std::path::Path;

use anyhow::Result;
use postrider_adapter::Migration;
use postrider_host::config::{Config, Requirement, from_text};
use postrider_host::error::Usage;
use postrider_kinds::KINDS;
use serde_json::json;

use super::prepare::{block_on, find_selection, load_source_config};
use super::table_plan::make_plan;
use crate::args::{Database, GlobalArgs, InitArgs};
use crate::output::Output;

/// Prints a SQL script, without running it.
pub(super) fn print_sql(sql: &str, output: Output) -> Result<()> {
    Ok(output.print_result(&json!({ "sql": sql }), sql.trim_end())?)
}

/// Returns the SQL script. It connects to the database only for a first installation of a source
/// that captures tables.
///
/// # Errors
/// When the source has no SQL script, or no upgrade from the given version.
pub(super) fn format_script(global: &GlobalArgs, init: &InitArgs) -> Result<String> {
    let args = &init.script;
    let config = choose_config(global, args.database)?;
    let source = &config.source;
    let from = args.from_version.unwrap_or(0);
    let is_first_install = from == 0 && !args.inbox;
    if init.outbox_only && is_first_install {
        return format_outbox_script(&config, args.plain);
    }
    let plan = if is_first_install { block_on(make_plan(&config))? } else { None };
    if args.plain && is_first_install {
        let schema = source.adapter.format_schema_sql(&source.section)?;
        return Ok(schema + &plan.map(|plan| plan.format_sql()).unwrap_or_default());
    }
    let script = if args.inbox {
        source.adapter.format_inbox_script(&source.section)?
    } else {
        let statements = &plan.map(|plan| plan.statements).unwrap_or_default();
        source.adapter.format_migration(&source.section, Migration { from, statements })?
    };
    if !args.plain {
        return Ok(script);
    }
    let text = "only MySQL has a plain form of this script; leave out --plain";
    Ok(source.adapter.rewrite_for_drivers(&script).ok_or_else(|| Usage(text.to_owned()))?)
}

/// Returns the script of `--outbox-only`.
///
/// # Errors
/// When the source's kind has no such installation.
pub(super) fn format_outbox_script(config: &Config, is_plain: bool) -> Result<String> {
    let source = &config.source;
    let Some(script) = source.adapter.format_outbox_script(&source.section, is_plain) else {
        let kind = source.kind;
        let text =
            format!("--outbox-only needs kind = \"postgres-feed\", not {kind:?}; leave it out");
        return Err(Usage(text).into());
    };
    Ok(script?)
}

fn choose_config(global: &GlobalArgs, database: Option<Database>) -> Result<Config> {
    let is_named = global.source.is_some()
        || find_selection(global)?.is_some()
        || global.config != Path::new("postrider.toml");
    // These URLs are placeholders, and nothing connects to them.
    let (kind, url) = match database {
        Some(_) if is_named => {
            let text = "--database would ignore the source that you named; leave out one";
            return Err(Usage(text.to_owned()).into());
        }
        None if is_named || global.config.exists() => return load_source_config(global),
        None | Some(Database::Postgres) => ("postgres-feed", "postgres://app@localhost/app"),
        Some(Database::Sqlserver) => ("sqlserver", "Server=localhost;User ID=app"),
        Some(Database::Mysql) => ("mysql", "mysql://app@localhost/app"),
        Some(Database::Sqlite) => ("sqlite", "app.db"),
    };
    let text = format!("[source]\nkind = {kind:?}\nurl = {url:?}\n");
    Ok(from_text(KINDS, &text, "--database", Requirement::Source)?)
}
