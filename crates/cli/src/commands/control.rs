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
use postrider_core::{Control, HistoryEntry, LeaseInfo, RelayId};
use postrider_host::config::{Config, Deployment, Requirement};
use postrider_host::control::Operator;
use postrider_host::error::SourceContext;
use postrider_host::health::list_running;
use postrider_host::open;
use postrider_host::reload::{RELOADED, format_request_reason};
use postrider_relay::RETENTION_LEASE;
use postrider_settings::Lookup;
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use super::action::{Action, Effect, Mode, TIMEOUT, Turn};
use super::confirm::confirm;
use super::control_list::print_controls;
use super::fleet::drain::end_drain;
use super::outcome::{CommandResult, Outcome};
use super::pause::{self, Verb};
use super::prepare::{
    block_on, find_control, load_file, load_members, load_selected, require_single,
};
use crate::args::control::{ControlCommand, PartitionsCommand};
use crate::args::{GlobalArgs, SelectionArgs};
use crate::output::{Cell, Output, TextStyle};

/// The time between two polls while a command waits for the relays.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// The number of history entries in one read.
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
    // A fleet's relays coordinate through a separate control database, so commands about relays go
    // there and not to a member's database.
    let control = find_control(&deployment)?;
    let for_relays = |deployment| match &control {
        Some(control) => Deployment::Single(Box::new(control.clone())),
        None => deployment,
    };
    match command {
        ControlCommand::Pause(args) => pause::run(Verb::Pause, &deployment, &args, output),
        ControlCommand::Resume { relay: None, all, args } => {
            pause::run(if all { Verb::ResumeAll } else { Verb::Resume }, &deployment, &args, output)
        }
        ControlCommand::Resume { relay: Some(relay), args, .. } => {
            let ended = block_on(end_drain(&deployment, control.as_ref(), &relay, &args))?;
            print_controls("resumed", &ended, output).map(|()| ExitCode::SUCCESS)
        }
        ControlCommand::Reload { wait, why } => {
            reload(&for_relays(deployment), wait.timeout, why.reason.as_deref(), output)
        }
        ControlCommand::History { limit } => print_history(&for_relays(deployment), limit, output),
        ControlCommand::Drain { relay, wait, why } => {
            run_on_one(for_relays(deployment), async |opened, config| {
                let operator = Operator::from_local_user(opened, config, why.reason.as_deref());
                drain(&operator, relay, wait.timeout, output).await
            })
        }
        ControlCommand::Skip { sink, partition, position, withdraw, reason } => {
            run_on_one(deployment, async |opened, config| {
                let operator = Operator::from_local_user(opened, config, Some(&reason));
                let skip = operator.select_skip(sink.as_ref(), partition, position).await?;
                let control = skip.to_control();
                if withdraw {
                    operator.withdraw_skip(&skip).await?;
                    return print_controls("withdrawn", &[control], output);
                }
                let result = operator.skip(&skip).await?;
                let document = json!({ "skipping": [control], "result": result.as_str() });
                let text = escape(&skip.describe(&result)).to_string();
                Ok(output.print_result(&document, &text)?)
            })
        }
        ControlCommand::Partitions(command) => run_on_one(deployment, async |opened, config| {
            let by = |reason: Option<String>| {
                Operator::from_local_user(opened, config, reason.as_deref())
            };
            change_partitions(by, command, output).await
        }),
    }
}

/// Runs a command that has no meaning for several databases at once.
fn run_on_one(
    deployment: Deployment,
    work: impl AsyncFnOnce(&OpenSource, &Config) -> Result<()>,
) -> Result<ExitCode> {
    let config = require_single(deployment)?;
    block_on(async { work(&open(&config).await?, &config).await })?;
    Ok(ExitCode::SUCCESS)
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

/// The answers of one database's relays.
struct Answers(Vec<Answer>);

impl Answers {
    fn has_failed(&self) -> bool {
        self.0.iter().any(Answer::has_failed)
    }
}

impl CommandResult for Answers {
    fn print(self, output: Output) -> Result<ExitCode> {
        for answer in &self.0 {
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
        Ok(if self.has_failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }

    fn into_outcome(self) -> Outcome {
        let texts = self.0.iter().map(|one| format!("{}: {}", one.result, one.detail));
        Outcome {
            count: 1,
            has_failed: self.has_failed(),
            summary: Vec::from_iter(texts).join("; "),
            document: json!({ "answers": Vec::from_iter(self.0.iter().map(Answer::to_json)) }),
            ..Outcome::default()
        }
    }
}

/// Asks for a reload in every database, and prints each relay's answer.
fn reload(
    deployment: &Deployment,
    timeout: Duration,
    reason: Option<&str>,
    output: Output,
) -> Result<ExitCode> {
    let of_fleet = find_members_control(deployment)?;
    let all = SelectionArgs::select_all(Some(timeout.saturating_add(TIMEOUT)));
    let verb = ["request", "requested"];
    let action = Action::new(&all, Effect::Harmless, Mode::Apply, verb, "reload");
    action.run(deployment, output, async |config: &Config, _: Turn| {
        let opened = open(config).await?;
        // All members share one configuration file. A reload for one member is therefore also
        // requested in the control database, where it reaches every relay.
        if let Some(control) = &of_fleet {
            let opened = open(control).await?;
            Operator::from_local_user(&opened, control, reason).request_reload().await?;
        }
        let operator = Operator::from_local_user(&opened, config, reason);
        request_reload(&operator, timeout).await.map(Answers)
    })
}

/// Returns the fleet's control database, if `--member` has selected one of its members.
fn find_members_control(deployment: &Deployment) -> Result<Option<Config>> {
    match deployment {
        Deployment::Single(config) if config.member().is_some() && config.file.is_file() => {
            find_control(&load_file(&config.file, None, Requirement::Source, Lookup::Resolve)?)
        }
        _ => Ok(None),
    }
}

/// Asks for a reload, and waits for the answers of the group's relays.
async fn request_reload(operator: &Operator<'_>, timeout: Duration) -> Result<Vec<Answer>> {
    let group = &operator.config.group;
    let mut relays =
        list_running(&operator.opened.store, group).await.context("list the relays")?;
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
        let live = list_running(&operator.opened.store, group).await.context("list the relays")?;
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

/// Returns at most `limit` history entries whose number is above `after`, newest first.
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
        let is_last = page.len() < PAGE;
        entries.extend(page);
        if is_last || entries.len() >= limit {
            entries.truncate(limit);
            return Ok(entries);
        }
    }
}

/// Prints at most `limit` entries of each database's history.
fn print_history(deployment: &Deployment, limit: usize, output: Output) -> Result<ExitCode> {
    let selection = SelectionArgs::select_all(None);
    let action = Action::for_list(&selection, "action", &HISTORY_HEADING);
    action.run(deployment, output, async |config: &Config, _: Turn| {
        let opened = open(config).await?;
        let operator = Operator::from_local_user(&opened, config, None);
        read_history(&operator, 0, limit).await.map(Entries)
    })
}

/// The newest entries of one database's history.
struct Entries(Vec<HistoryEntry>);

impl CommandResult for Entries {
    fn print(self, output: Output) -> Result<ExitCode> {
        if output.json {
            for entry in &self.0 {
                output.print_json_line(&entry_to_json(entry))?;
            }
        } else if self.0.is_empty() {
            output.print_line("the history is empty")?;
        } else {
            let rows = Vec::from_iter(self.0.iter().map(format_entry));
            output.print_table(&HISTORY_HEADING, &rows)?;
        }
        Ok(ExitCode::SUCCESS)
    }

    fn into_outcome(self) -> Outcome {
        Outcome {
            count: self.0.len() as u64,
            rows: self.0.iter().map(format_entry).collect(),
            document: json!({ "entries": Vec::from_iter(self.0.iter().map(entry_to_json)) }),
            ..Outcome::default()
        }
    }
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
