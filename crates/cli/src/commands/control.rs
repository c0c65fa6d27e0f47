//! `skip`, `drain`, `partitions`, `reload` and `history`, and the start of `pause` and `resume`.
//!
//! Invariant: a control is stored in the database before the command waits for the relays, so
//! Ctrl-C does not undo it.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use postrider_adapter::OpenSource;
use postrider_adapter::text::{escape, format_duration, format_time};
use postrider_core::{Control, HistoryEntry, LeaseInfo, RelayId, codes};
use postrider_host::config::{Config, Deployment, Requirement};
use postrider_host::control::Operator;
use postrider_host::error::SourceContext;
use postrider_host::health::list_running;
use postrider_host::open;
use postrider_host::plan::Plan;
use postrider_host::reload::{RELOADED, format_request_reason};
use postrider_relay::RETENTION_LEASE;
use postrider_settings::Lookup;
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use super::dead_letters::{confirm, has_terminal};
use super::fleet::action::{Action, Effect, Mode, TIMEOUT};
use super::fleet::drain::end_drain;
use super::fleet::outcome::Outcome;
use super::pause::{self, Verb};
use super::prepare::{
    block_on, find_control, load_file, load_members, load_selected, require_single,
};
use crate::args::control::{ControlCommand, PartitionsCommand};
use crate::args::{GlobalArgs, SelectionArgs};
use crate::output::{Cell, Output, TextStyle};

/// The time between two polls while a command waits for the relays.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// How long `reload` counts the events of each sink before it asks a person.
const COUNT_TIME: Duration = Duration::from_secs(1);
/// The number of history entries in one read. Each entry lists all controls then in force.
const PAGE: usize = 50;
const HISTORY_HEADING: [&str; 6] = ["NO", "WHEN", "WHO", "WHAT", "DETAIL", "WHY"];

/// Runs the command.
///
/// # Errors
/// When the database fails, a name is unknown, or the relays do not apply the request in time.
pub(super) fn run(
    global: &GlobalArgs,
    command: ControlCommand,
    output: Output,
) -> Result<ExitCode> {
    let deployment = match &command {
        ControlCommand::Pause(args) | ControlCommand::Resume { args, .. } => {
            load_members(global, &args.selection, Requirement::Source)?
        }
        _ => load_selected(global, Requirement::Source)?,
    };
    if let Deployment::Single(config) = deployment {
        return run_on_one(*config, command, output);
    }
    // A fleet's relays coordinate through a separate control database, so commands about relays go
    // there and not to a member's database.
    match (&command, find_control(&deployment)?) {
        (ControlCommand::Pause(args), _) => {
            pause::run_on_members(Verb::Pause, &deployment, args, output)
        }
        (ControlCommand::Resume { relay: None, args }, _) => {
            pause::run_on_members(Verb::Resume, &deployment, args, output)
        }
        (ControlCommand::Resume { relay: Some(relay), args }, control) => {
            let ended = block_on(end_drain(&deployment, control.as_ref(), relay, args))?;
            print_controls("resumed", &ended, output).map(|()| ExitCode::SUCCESS)
        }
        (
            ControlCommand::Drain { .. }
            | ControlCommand::Reload { .. }
            | ControlCommand::History { .. },
            Some(control),
        ) => run_on_one(control, command, output),
        (ControlCommand::Reload { wait, why }, None) => {
            reload_members(&deployment, wait.timeout, why.reason.as_deref(), output)
        }
        (ControlCommand::History { limit }, None) => print_histories(&deployment, *limit, output),
        _ => run_on_one(require_single(deployment)?, command, output),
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
                pause::run(Verb::Pause, &by(args.why.reason.clone()), &args, output).await?;
            }
            ControlCommand::Resume { relay: Some(relay), args } => {
                let was_drained = by(args.why.reason).resume_relay(&relay).await?;
                let ended =
                    was_drained.then_some(Control::Drain { group: config.group.clone(), relay });
                print_controls("resumed", ended.as_slice(), output)?;
            }
            ControlCommand::Resume { args, .. } => {
                pause::run(Verb::Resume, &by(args.why.reason.clone()), &args, output).await?;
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
                confirm_rename(&opened, &config).await?;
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

/// Asks a person before a reload makes a renamed sink start anew. A script gets the same finding in
/// the relays' answers, and can run `config plan` first.
async fn confirm_rename(opened: &OpenSource, config: &Config) -> Result<()> {
    if !has_terminal() {
        return Ok(());
    }
    let plan = Plan::read(opened, config, COUNT_TIME).await.unwrap_or_default();
    let renames = plan.warnings.iter().filter(|notice| notice.code == Some(codes::SINK_RENAMED));
    let texts = Vec::from_iter(renames.map(|notice| escape(notice).to_string()));
    confirm(&format!("{}\nreload all the same?", texts.join("\n")), texts.is_empty())
}

/// One relay's answer to a request to reload.
struct Answer {
    /// `None` for a member that sleeps.
    relay: Option<RelayId>,
    result: String,
    detail: String,
}

impl Answer {
    fn has_failed(&self) -> bool {
        self.relay.is_some() && self.result != RELOADED
    }

    fn to_json(&self) -> Json {
        json!({ "relay": self.relay, "result": self.result, "detail": self.detail })
    }
}

/// Asks for a reload, and prints each relay's answer.
async fn reload(operator: &Operator<'_>, timeout: Duration, output: Output) -> Result<ExitCode> {
    let answers = request_reload(operator, timeout).await?;
    for answer in &answers {
        let result = escape(&answer.result);
        let detail = escape(&answer.detail);
        let style = if answer.has_failed() { TextStyle::Bad } else { TextStyle::Good };
        let text = match &answer.relay {
            Some(id) => {
                format!("{}: {}: {detail}", escape(id.as_str()), output.paint(style, result))
            }
            None => format!("{result}: {detail}"),
        };
        output.print_result(&answer.to_json(), &text)?;
    }
    Ok(if answers.iter().any(Answer::has_failed) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Asks for a reload in every route or member, because their relays have no database in common.
fn reload_members(
    deployment: &Deployment,
    timeout: Duration,
    reason: Option<&str>,
    output: Output,
) -> Result<ExitCode> {
    let all = SelectionArgs::select_all(Some(timeout.saturating_add(TIMEOUT)));
    let verb = ["request", "requested"];
    let action = Action::new(&all, Effect::Harmless, Mode::Apply, verb, "reload");
    action.run(deployment, output, async |config: &Config, _: Mode| {
        let opened = open(config).await?;
        let operator = Operator::from_local_user(&opened, config, reason);
        let answers = request_reload(&operator, timeout).await?;
        let texts = answers.iter().map(|one| format!("{}: {}", one.result, one.detail));
        Ok(Outcome {
            count: 1,
            has_failed: answers.iter().any(Answer::has_failed),
            summary: Vec::from_iter(texts).join("; "),
            document: json!({ "answers": Vec::from_iter(answers.iter().map(Answer::to_json)) }),
            ..Outcome::default()
        })
    })
}

/// Asks for a reload, and waits for the answers of the group's relays.
async fn request_reload(operator: &Operator<'_>, timeout: Duration) -> Result<Vec<Answer>> {
    let group = &operator.config.group;
    let mut relays = list_running(operator.opened, group).await.context("list the relays")?;
    if relays.is_empty() && operator.config.member().is_some() {
        operator.request_reload().await?;
        let detail = "the member is not awake, so its relay answers only in the log".to_owned();
        return Ok(vec![Answer { relay: None, result: "requested".to_owned(), detail }]);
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
        let live = list_running(operator.opened, group).await.context("list the relays")?;
        relays.retain(|id| live.contains(id) || answers.contains_key(id.as_str()));
    }
    let describe = |relay: RelayId| {
        let (result, detail) = match answers.get(relay.as_str()) {
            Some(answer) => (answer.verb.as_str(), answer.detail.as_str()),
            None => ("no answer", "check the relay's log, or run postrider history later"),
        };
        Answer { result: result.to_owned(), detail: detail.to_owned(), relay: Some(relay) }
    };
    Ok(relays.into_iter().map(describe).collect())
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
    if output.json {
        for entry in &entries {
            output.print_json_line(&entry_to_json(entry))?;
        }
    } else if entries.is_empty() {
        output.print_line("the history is empty")?;
    } else {
        output.print_table(&HISTORY_HEADING, &Vec::from_iter(entries.iter().map(format_entry)))?;
    }
    Ok(())
}

/// Prints at most `limit` entries of each route's or member's history.
fn print_histories(deployment: &Deployment, limit: usize, output: Output) -> Result<ExitCode> {
    let selection = SelectionArgs::select_all(None);
    let action = Action::for_list(&selection, "action", &HISTORY_HEADING);
    action.run(deployment, output, async |config: &Config, _: Mode| {
        let opened = open(config).await?;
        let operator = Operator::from_local_user(&opened, config, None);
        let entries = read_history(&operator, 0, limit).await?;
        Ok(Outcome {
            count: entries.len() as u64,
            rows: entries.iter().map(format_entry).collect(),
            document: json!({ "entries": Vec::from_iter(entries.iter().map(entry_to_json)) }),
            ..Outcome::default()
        })
    })
}

fn entry_to_json(entry: &HistoryEntry) -> Json {
    let mut document = json!(entry.action);
    document["number"] = json!(entry.number);
    document["at"] = json!(format_time(entry.at));
    document
}

fn format_entry(HistoryEntry { number, at, action, .. }: &HistoryEntry) -> Vec<Cell> {
    let texts = [&format_time(*at), &action.actor, &action.verb, &action.detail, &action.reason];
    [Cell::number(*number)].into_iter().chain(texts.map(Cell::plain)).collect()
}
