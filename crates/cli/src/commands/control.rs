//! `skip`, `drain`, `partitions`, `reload` and `history`, and the start of `pause` and `resume`.
//!
//! Invariant: a control is stored in the database before the command waits for the relays, so
//! Ctrl-C does not undo it.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use postrider_adapter::text::{escape, format_duration, format_time};
use postrider_core::{Control, HistoryEntry, LeaseInfo, RelayId};
use postrider_host::config::{Config, Deployment, Requirement};
use postrider_host::control::Operator;
use postrider_host::error::SourceContext;
use postrider_host::open;
use postrider_host::reload::{RELOADED, format_request_reason};
use postrider_relay::RETENTION_LEASE;
use postrider_settings::Lookup;
use serde_json::json;
use tokio::time::Instant;

use super::dead_letters::confirm;
use super::pause::{self, Verb};
use super::prepare::{
    block_on, find_control, load_file, load_members, load_selected, require_single,
};
use crate::args::GlobalArgs;
use crate::args::control::{ControlCommand, PartitionsCommand};
use crate::output::{Cell, Output, TextStyle};

/// The time between two polls while a command waits for the relays.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// The number of history entries in one read. Each entry lists all controls then in force.
const PAGE: usize = 50;

/// Runs the command.
///
/// # Errors
/// When the database fails, a name is unknown, or the relays do not apply the request in time.
pub(super) fn run(
    global: &GlobalArgs,
    command: ControlCommand,
    output: Output,
) -> Result<ExitCode> {
    let (verb, args) = match &command {
        ControlCommand::Pause(args) => (Verb::Pause, args),
        ControlCommand::Resume { relay: None, args } => (Verb::Resume, args),
        _ => return run_on_one(choose_database(global, &command)?, command, output),
    };
    match load_members(global, &args.selection, Requirement::Source)? {
        Deployment::Single(config) => run_on_one(*config, command, output),
        several => pause::run_on_members(verb, &several, args, output),
    }
}

fn choose_database(global: &GlobalArgs, command: &ControlCommand) -> Result<Config> {
    let deployment = load_selected(global, Requirement::Source)?;
    // A fleet's relays coordinate through a separate control database, so commands about relays go
    // there and not to a member's database.
    let is_about_relays = matches!(
        command,
        ControlCommand::Drain { .. }
            | ControlCommand::Resume { relay: Some(_), .. }
            | ControlCommand::Reload { .. }
            | ControlCommand::History { .. }
    );
    match find_control(&deployment)? {
        Some(control) if is_about_relays => Ok(control),
        _ => require_single(deployment),
    }
}

fn run_on_one(config: Config, command: ControlCommand, output: Output) -> Result<ExitCode> {
    // All members share one configuration file. A reload for one member is therefore also requested
    // in the control database, where it reaches every relay.
    let is_reload = matches!(command, ControlCommand::Reload { .. });
    let of_fleet = if is_reload && config.member().is_some() && config.file.is_file() {
        find_control(&load_file(&config.file, None, Requirement::Source, Lookup::Resolve)?)?
    } else {
        None
    };
    block_on(async {
        let opened = open(&config).await?;
        let by =
            |reason: Option<String>| Operator::from_local_user(&opened, &config, reason.as_deref());
        match command {
            ControlCommand::Pause(args) => {
                pause::run(Verb::Pause, &opened, &config, &args, output).await?;
            }
            ControlCommand::Resume { relay: Some(relay), args } => {
                let was_drained = by(args.why.reason).resume_relay(&relay).await?;
                let ended =
                    was_drained.then_some(Control::Drain { group: config.group.clone(), relay });
                print_controls("resumed", ended.as_slice(), output)?;
            }
            ControlCommand::Resume { args, .. } => {
                pause::run(Verb::Resume, &opened, &config, &args, output).await?;
            }
            ControlCommand::Skip { sink, partition, position, reason } => {
                let skip = by(Some(reason)).skip(sink.as_ref(), &partition, &position).await?;
                print_controls("skipping", &[skip], output)?;
            }
            ControlCommand::Drain { relay, wait, why } => {
                drain(&by(why.reason), relay, wait.timeout, output).await?;
            }
            ControlCommand::Partitions(command) => change_partitions(by, command, output).await?,
            ControlCommand::Reload { wait, why } => {
                if let Some(control) = &of_fleet {
                    let opened = open(control).await?;
                    let reason = why.reason.as_deref();
                    Operator::from_local_user(&opened, control, reason).request_reload().await?;
                }
                return reload(&by(why.reason), wait.timeout, output).await;
            }
            ControlCommand::History { limit } => print_history(&by(None), limit, output).await?,
        }
        Ok(ExitCode::SUCCESS)
    })
}

pub(super) fn print_controls(verb: &str, controls: &[Control], output: Output) -> Result<()> {
    if output.json {
        return Ok(output.print_json_line(&json!({ verb: controls }))?);
    }
    if controls.is_empty() {
        output.print_line(format!(
            "nothing was {verb}: there is no matching pause or drained relay; see postrider status"
        ))?;
    }
    for control in controls {
        output.print_line(format!("{verb}: {}", escape(&control.to_string())))?;
    }
    Ok(())
}

async fn drain(
    operator: &Operator<'_>,
    relay: RelayId,
    timeout: Duration,
    output: Output,
) -> Result<()> {
    if operator.drain(&relay).await? == 0 {
        tracing::warn!(
            event = "drain_without_successor",
            "no other relay is running; events wait until one starts"
        );
    }
    let is_done = |leases: &[LeaseInfo]| leases.iter().all(|lease| lease.holder != relay);
    wait_for_leases(operator, timeout, is_done, output).await?;
    let drained = Control::Drain { group: operator.config.group.clone(), relay };
    print_controls("drained", &[drained], output)
}

async fn change_partitions<'a>(
    by: impl Fn(Option<String>) -> Operator<'a>,
    command: PartitionsCommand,
    output: Output,
) -> Result<()> {
    match command {
        PartitionsCommand::Move { partition, to: relay, wait, why } => {
            let operator = by(why.reason);
            operator.pin(&partition, &relay).await?;
            let is_moved =
                |lease: &LeaseInfo| lease.partition == partition && lease.holder == relay;
            wait_for_leases(&operator, wait.timeout, |all| all.iter().any(is_moved), output)
                .await?;
            let pin = Control::Pin { group: operator.config.group.clone(), partition, relay };
            print_controls("moved", &[pin], output)
        }
        PartitionsCommand::Unpin { partition, why } => {
            let was_pinned = by(why.reason).unpin(&partition).await?;
            let text = if was_pinned { "is no longer pinned" } else { "was not pinned" };
            let text = format!("partition {} {text}", escape(partition.as_str()));
            Ok(output.print_result(&json!({ "unpinned": was_pinned }), &text)?)
        }
        PartitionsCommand::Raise { count, yes, why } => {
            confirm(
                &format!("raise the number of partitions to {count}? This cannot be undone."),
                yes,
            )?;
            by(why.reason).raise(count).await?;
            let text = format!(
                "there are {count} partitions; each sink finishes the old partitions first"
            );
            Ok(output.print_result(&json!({ "partitions": count }), &text)?)
        }
    }
}

/// Waits until the unexpired leases of the group's partitions satisfy `is_done`.
async fn wait_for_leases(
    operator: &Operator<'_>,
    timeout: Duration,
    is_done: impl Fn(&[LeaseInfo]) -> bool,
    output: Output,
) -> Result<()> {
    let until = Instant::now() + timeout;
    let progress = output.start_progress("waiting for the relays");
    loop {
        let leases = operator.opened.store.leases.leases(&operator.config.group).await;
        let mut leases = leases.source_context("read leases")?;
        leases.retain(|one| !one.remaining.is_zero() && one.partition.as_str() != RETENTION_LEASE);
        if is_done(&leases) {
            return Ok(());
        }
        if Instant::now() >= until {
            bail!(
                "the relays did not apply the request within {}; the request stays in force; \
                 check the relays' logs",
                format_duration(timeout)
            );
        }
        progress.tick();
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Asks for a reload, and prints each relay's answer.
async fn reload(operator: &Operator<'_>, timeout: Duration, output: Output) -> Result<ExitCode> {
    let store = &operator.opened.store;
    let group = &operator.config.group;
    let mut relays = store.leases.relays(group).await.context("list the relays")?;
    if relays.is_empty() && operator.config.member().is_some() {
        operator.request_reload().await?;
        let detail = "the member is not awake, so its relay answers only in the log";
        let answer = json!({ "relay": null, "result": "requested", "detail": detail });
        output.print_result(&answer, &format!("requested: {detail}"))?;
        return Ok(ExitCode::SUCCESS);
    }
    if relays.is_empty() {
        bail!("no relay of group {:?} is running; start postrider run", group.as_str());
    }
    let request = operator.request_reload().await?;
    let until = Instant::now() + timeout;
    let mut answers = BTreeMap::new();
    while relays.iter().any(|id| !answers.contains_key(id.as_str())) && Instant::now() < until {
        tokio::time::sleep(POLL_EVERY).await;
        for entry in read_history(operator, request, usize::MAX).await? {
            if entry.action.reason == format_request_reason(request) {
                answers.insert(entry.action.actor.clone(), entry.action);
            }
        }
        // A relay that has stopped will not answer, and needs no reload.
        let live = store.leases.relays(group).await.context("list the relays")?;
        relays.retain(|id| live.contains(id) || answers.contains_key(id.as_str()));
    }
    let mut code = ExitCode::SUCCESS;
    for relay in &relays {
        let (result, detail) = match answers.get(relay.as_str()) {
            Some(answer) => (answer.verb.as_str(), answer.detail.as_str()),
            None => ("no answer", "check the relay's log, or run postrider history later"),
        };
        if result != RELOADED {
            code = ExitCode::FAILURE;
        }
        let style = if result == RELOADED { TextStyle::Good } else { TextStyle::Bad };
        let painted = output.paint(style, escape(result));
        let text = format!("{}: {painted}: {}", escape(relay.as_str()), escape(detail));
        output
            .print_result(&json!({ "relay": relay, "result": result, "detail": detail }), &text)?;
    }
    Ok(code)
}

/// Returns at most `limit` history entries whose number is above `after`, newest first. Each
/// entry's list of controls is emptied.
async fn read_history(
    operator: &Operator<'_>,
    after: u64,
    limit: usize,
) -> Result<Vec<HistoryEntry>> {
    let mut entries: Vec<HistoryEntry> = Vec::new();
    loop {
        let before = entries.last().map(|entry| entry.number);
        let page = operator.opened.store.history.list(before, PAGE).await;
        let mut page = page.source_context("read the history")?;
        page.retain(|entry| entry.number > after);
        page.iter_mut().for_each(|entry| entry.controls = Vec::new());
        let is_last = page.len() < PAGE;
        entries.extend(page);
        if is_last || entries.len() >= limit {
            entries.truncate(limit);
            return Ok(entries);
        }
    }
}

async fn print_history(operator: &Operator<'_>, limit: usize, output: Output) -> Result<()> {
    let entries = read_history(operator, 0, limit).await?;
    if entries.is_empty() && !output.json {
        return Ok(output.print_line("the history is empty")?);
    }
    let mut rows = Vec::new();
    for HistoryEntry { number, at, action, .. } in &entries {
        if output.json {
            let mut document = json!(action);
            (document["number"], document["at"]) = (json!(number), json!(format_time(*at)));
            output.print_json_line(&document)?;
        }
        let texts =
            [&format_time(*at), &action.actor, &action.verb, &action.detail, &action.reason];
        rows.push([Cell::number(*number)].into_iter().chain(texts.map(Cell::plain)).collect());
    }
    if !output.json {
        output.print_table(&["NO", "WHEN", "WHO", "WHAT", "DETAIL", "WHY"], &rows)?;
    }
    Ok(())
}
