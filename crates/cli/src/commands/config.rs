//! The subcommands of `config`.
//!
//! Invariant: only `plan` contacts the source. The others contact no server, except the control
//! database when `--member` names a member of a fleet that a query lists.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use postrider_host::config::{Deployment, Requirement, schema};
use postrider_kinds::KINDS;
use postrider_settings::{Lookup, Problem, Problems};
use serde_json::json;

use super::advice::{add_advice, print_advice};
use super::fleet::check::check_members;
use super::prepare::{find_selection, load_file};
use super::{apply, new_config, plan};
use crate::args::{ConfigCommand, GlobalArgs};
use crate::exit::USAGE;
use crate::output::{Output, TextStyle};

/// Runs the subcommand.
///
/// # Errors
/// When the file is invalid. The error lists all its problems.
pub(super) fn run(global: &GlobalArgs, command: ConfigCommand, output: Output) -> Result<ExitCode> {
    match command {
        ConfigCommand::New(args) => new_config::run(&global.config, &args, output)?,
        ConfigCommand::Plan(selection) => return plan::run(global, &selection, output),
        ConfigCommand::Apply(args) => return apply::run(global, &args, output),
        ConfigCommand::Schema => output.print_json(&schema::build_schema(KINDS))?,
        ConfigCommand::Check { file, skip_references } => {
            let file = file.as_deref().unwrap_or(&global.config);
            let lookup = if skip_references { Lookup::Leave } else { Lookup::Resolve };
            match check(file, find_selection(global)?, lookup) {
                Ok((deployment, content)) => print_usable(&deployment, &content, output)?,
                Err(error) if output.json => {
                    output.print_json_line(&as_json(&error.downcast()?))?;
                    return Ok(ExitCode::from(USAGE));
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Loads and checks the file. Returns the route, routes or fleet that it configures, and a short
/// description of them.
fn check(file: &Path, name: Option<&str>, lookup: Lookup) -> Result<(Deployment, String)> {
    let deployment = load_file(file, name, Requirement::SourceAndSinks, lookup)?;
    if lookup == Lookup::Resolve {
        deployment.check_sinks()?;
    }
    // A fleet's members have files of their own, which loading has not checked.
    let content = match &deployment {
        Deployment::Single(config) => {
            let sinks = Vec::from_iter(config.sinks.iter().map(|sink| sink.options.name.as_str()));
            format!("source {}, sinks {}", config.source.kind, sinks.join(", "))
        }
        several => check_members(several, lookup)?,
    };
    Ok((deployment, content))
}

fn print_usable(deployment: &Deployment, content: &str, output: Output) -> Result<()> {
    let advice = deployment.list_weak_settings();
    if output.json {
        let settings = deployment.describe_settings();
        let answer = json!({ "ok": true, "problems": [], "settings": settings });
        let answer = add_advice(answer, &[], &advice);
        return Ok(output.print_json_line(&answer)?);
    }
    let summary = format!("{}: usable; {content}", deployment.process().file.display());
    output.print_styled(TextStyle::Good, summary)?;
    print_advice(&[], &advice, output)
}

fn as_json(problems: &Problems) -> serde_json::Value {
    let list = problems.list().iter().map(|one @ Problem { place, key, text }| {
        let variable = one.find_variable(problems.file());
        let location = if variable.is_none() { *place } else { None };
        json!({
            "file": problems.file().display().to_string(),
            "line": location.map(|location| location.line),
            "column": location.map(|location| location.column),
            "key": key,
            "variable": variable,
            "problem": **text,
            "code": one.code().id,
        })
    });
    json!({ "ok": false, "problems": list.collect::<Vec<_>>() })
}
