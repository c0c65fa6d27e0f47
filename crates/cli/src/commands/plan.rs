//! `config plan`: prints what a file will do to each sink.
//!
//! Invariant: the command changes nothing, and sends no event.

use std::cell::Cell as Flag;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use postrider_host::config::{Config, Requirement};
use postrider_host::destinations::Inspector;
use postrider_host::error::SourceContext;
use postrider_host::open;
use postrider_host::plan::{Change, Count, Plan, SinkPlan};
use serde_json::{Value as Json, json};

use super::action::{Action, Turn};
use super::advice::{add_advice, print_advice};
use super::outcome::{CommandResult, Outcome};
use super::prepare::load_members;
use crate::args::{GlobalArgs, SelectionArgs};
use crate::exit::PLAN_NEEDS_REVIEW;
use crate::output::{Cell, Output, TextStyle};

const HEADING: [&str; 5] = ["SINK", "CHANGE", "WILL SEND", "OF THESE AGAIN", "DEAD LETTERS"];
/// How long the events of one sink are counted. A count that takes longer is a lower bound.
const COUNT_TIME: Duration = Duration::from_secs(10);

/// Prints the plan.
///
/// # Errors
/// When the file is invalid, or the database fails.
pub(super) fn run(
    global: &GlobalArgs,
    selection: &SelectionArgs,
    output: Output,
) -> Result<ExitCode> {
    let deployment = load_members(global, selection, Requirement::SourceAndSinks)?;
    deployment.check_sinks()?;
    let needs_review = Flag::new(false);
    let inspector = Inspector::default();
    let action = Action::for_list(selection, "sink", &HEADING);
    let code = action.run(&deployment, output, async |config: &Config, _: Turn| {
        let opened = open(config).await?;
        let plan = Plan::read(&opened, config, COUNT_TIME).await;
        let mut plan = plan.source_context("make the plan")?;
        let verdict = Box::pin(inspector.judge(&opened, config, &[])).await;
        plan.warnings.extend(verdict.refusals);
        plan.advice.extend(verdict.notes);
        needs_review.set(needs_review.get() || !plan.warnings.is_empty());
        Ok(plan)
    })?;
    let is_only_finding = code == ExitCode::SUCCESS && needs_review.get();
    Ok(if is_only_finding { PLAN_NEEDS_REVIEW.into() } else { code })
}

impl CommandResult for Plan {
    fn print(self, output: Output) -> Result<ExitCode> {
        print_plan(&self, output).map(|()| ExitCode::SUCCESS)
    }

    fn into_outcome(self) -> Outcome {
        Outcome {
            count: self.sinks.len() as u64,
            rows: format_rows(&self),
            warnings: self.warnings.iter().map(ToString::to_string).collect(),
            document: to_json(&self),
            ..Outcome::default()
        }
    }
}

fn print_plan(plan: &Plan, output: Output) -> Result<()> {
    if output.json {
        return Ok(output.print_json(&to_json(plan))?);
    }
    output.print_table(&HEADING, &format_rows(plan))?;
    output.print_line("")?;
    for (name, pending) in &plan.holders {
        let name = postrider_adapter::text::escape(name.as_str());
        output
            .print_line(format!("retention will wait for consumer {name} (pending: {pending})"))?;
    }
    if plan.warnings.is_empty() {
        output.print_styled(TextStyle::Good, "no sink gets an event again, and none is gone")?;
    } else {
        output.print_styled(TextStyle::Warn, "do not deploy this file before you have read on")?;
    }
    print_advice(&plan.warnings, &plan.advice, output)
}

fn format_rows(plan: &Plan) -> Vec<Vec<Cell>> {
    let format_row = |SinkPlan { name, change, send, again, dead_letters, .. }: &SinkPlan| {
        let format_count = |events: u64| match send {
            Some(Count { is_whole: true, .. }) => events.to_string(),
            Some(_) => format!("at least {events}"),
            None => "-".to_owned(),
        };
        vec![
            Cell::plain(name.as_str()),
            Cell::plain(change.to_string()),
            Cell::plain(format_count(send.map_or(0, |count| count.events))),
            Cell::plain(format_count(*again)),
            Cell::number(*dead_letters),
        ]
    };
    plan.sinks.iter().map(format_row).collect()
}

fn to_json(plan: &Plan) -> Json {
    let sinks = plan.sinks.iter().map(|sink| {
        json!({
            "sink": sink.name,
            "change": sink.change.as_str(),
            "changed": if let Change::Changed(what) = sink.change { Some(what) } else { None },
            "formerName": sink.change.former_name(),
            "send": sink.send.map(|count| count.events),
            "sendAgain": sink.again,
            "leaveOut": sink.skipped,
            "isCountCut": sink.send.is_some_and(|count| !count.is_whole),
            "deadLetters": sink.dead_letters,
        })
    });
    let holders =
        plan.holders.iter().map(|(name, pending)| json!({ "consumer": name, "pending": pending }));
    let answer = json!({
        "ok": plan.warnings.is_empty(),
        "sinks": Vec::from_iter(sinks),
        "retentionWaitsFor": Vec::from_iter(holders),
    });
    add_advice(answer, &plan.warnings, &plan.advice)
}
