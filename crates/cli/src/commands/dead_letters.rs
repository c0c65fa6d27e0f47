//! `dead-letters list|show|requeue|skip|drop`.
//!
//! Invariant: payloads are shown only with `--payload`, and `skip` and `drop` need confirmation.

use std::process::ExitCode;

use anyhow::{Result, bail};
use postrider_adapter::text::{escape, format_time};
use postrider_core::{
    DeadLetter, DeadLetterFilter, DeadLetterId, DeadLetterState, Entry, Evidence, FailedAttempt,
};
use postrider_host::config::{Config, Requirement};
use postrider_host::control::Operator;
use postrider_host::error::{SourceContext, Usage};
use postrider_host::open;
use postrider_host::settle::SettleAction;
use serde_json::{Value as Json, json};

use super::action::{Action, Effect, Mode, Turn};
use super::outcome::{CommandResult, Outcome};
use super::prepare::{block_on, load_members, load_source_config};
use super::tail::{headers_to_json, insert_payload};
use crate::args::{DeadLettersCommand, GlobalArgs, ListArgs, SettleArgs};
use crate::output::{Cell, Output, TextStyle};

/// Runs the subcommand.
///
/// # Errors
/// When the database fails, the action is not confirmed, or `show` finds no such dead letter.
pub(super) fn run(
    global: &GlobalArgs,
    command: DeadLettersCommand,
    output: Output,
) -> Result<ExitCode> {
    match command {
        DeadLettersCommand::List(args) => run_list(global, &args, output),
        DeadLettersCommand::Show { id, payload } => {
            let config = load_source_config(global)?;
            block_on(show(&config, DeadLetterId::new(id), payload, output))?;
            Ok(ExitCode::SUCCESS)
        }
        DeadLettersCommand::Requeue(args) => {
            run_settle(global, SettleAction::Requeue, &args, output)
        }
        DeadLettersCommand::Skip(args) => run_settle(global, SettleAction::Skip, &args, output),
        DeadLettersCommand::Drop(args) => run_settle(global, SettleAction::Drop, &args, output),
    }
}

fn run_settle(
    global: &GlobalArgs,
    verb: SettleAction,
    args: &SettleArgs,
    output: Output,
) -> Result<ExitCode> {
    let deployment = load_members(global, &args.selection, Requirement::Source)?;
    let filter = args.filter.filter();
    if filter == DeadLetterFilter::default() && !args.all {
        let text = "no dead letter is selected; add a filter (--id, --sink, --key or \
            --state), or add --all to select every dead letter";
        return Err(Usage(text.to_owned()).into());
    }
    let drastic = Effect::Drastic { yes: args.yes };
    let (words, effect) = match verb {
        SettleAction::Requeue => (["requeue", "requeued"], Effect::Harmless),
        SettleAction::Skip => (["skip", "skipped"], drastic),
        SettleAction::Drop => (["permanently delete", "dropped"], drastic),
    };
    let mode = Mode::from_flag(args.dry_run);
    let reason = args.reason.as_deref();
    let mut action = Action::new(&args.selection, effect, mode, words, "dead letter");
    action.question = Some(format!("{} the matching dead letters?", words[0]));
    if !filter.ids.is_empty() {
        let text = "each database numbers its own dead letters, so --id needs --member or --route";
        action.refusal_for_several = Some(text.to_owned());
    }
    action.run(&deployment, output, async |config: &Config, turn: Turn| {
        settle(config, verb, &filter, reason, turn.mode).await
    })
}

/// The number of dead letters in one read. It is small, because each includes its payload.
const PAGE: usize = 16;

const HEADING: [&str; 8] = ["ID", "STATE", "SINK", "KEY", "TYPE", "PARKED", "TRIES", "REASON"];
const MORE: &str = "there are more dead letters; raise --limit to see them";

fn run_list(global: &GlobalArgs, args: &ListArgs, output: Output) -> Result<ExitCode> {
    let deployment = load_members(global, &args.selection, Requirement::Source)?;
    let action = Action::for_list(&args.selection, "dead letter", &HEADING);
    action.run(&deployment, output, async |config: &Config, turn: Turn| {
        let mut rows = Vec::new();
        let mut documents = Vec::new();
        let take = |letter: &DeadLetter| -> Result<()> {
            if output.json && turn.is_alone {
                // Each line is printed at once, so that a long list needs no memory.
                return Ok(output.print_json_line(&dead_letter_to_json(letter, false))?);
            }
            rows.push(build_row(letter));
            documents.extend(output.json.then(|| dead_letter_to_json(letter, false)));
            Ok(())
        };
        let has_more = read_letters(config, args, take).await?;
        Ok(Listing { rows, documents, has_more })
    })
}

/// The dead letters of one database that have not been printed yet.
struct Listing {
    rows: Vec<Vec<Cell>>,
    documents: Vec<Json>,
    has_more: bool,
}

impl CommandResult for Listing {
    fn print(self, output: Output) -> Result<ExitCode> {
        if output.json {
            return Ok(ExitCode::SUCCESS);
        }
        if self.rows.is_empty() {
            output.print_line("no dead letters")?;
            return Ok(ExitCode::SUCCESS);
        }
        output.print_table(&HEADING, &self.rows)?;
        if self.has_more {
            output.print_styled(TextStyle::Faint, MORE)?;
        }
        Ok(ExitCode::SUCCESS)
    }

    fn into_outcome(self) -> Outcome {
        Outcome {
            count: self.rows.len() as u64,
            warnings: Vec::from_iter(self.has_more.then(|| MORE.to_owned())),
            rows: self.rows,
            document: json!({ "deadLetters": self.documents }),
            ..Outcome::default()
        }
    }
}

/// Passes at most `--limit` dead letters to `each`, oldest first. Returns whether there are more.
async fn read_letters(
    config: &Config,
    args: &ListArgs,
    mut each: impl FnMut(&DeadLetter) -> Result<()>,
) -> Result<bool> {
    let store = &open(config).await?.store;
    let filter = &args.filter.filter();
    let read_page = async |after, limit| {
        store.dead_letters.list(filter, after, limit).await.source_context("list dead letters")
    };
    let mut shown = 0;
    let mut after = None;
    while shown < args.limit {
        let page = read_page(after, PAGE.min(args.limit - shown)).await?;
        let Some(last) = page.last() else { return Ok(false) };
        after = Some(last.id);
        shown += page.len();
        page.iter().try_for_each(&mut each)?;
    }
    Ok(!read_page(after, 1).await?.is_empty())
}

fn build_row(letter: &DeadLetter) -> Vec<Cell> {
    let event_type = letter.entry.event().map(|event| event.event_type().as_str());
    vec![
        Cell::number(letter.id.get()),
        Cell::styled(letter.state.as_str(), choose_style(letter.state)),
        Cell::plain(letter.consumer.as_str()),
        Cell::plain(letter.entry.key().map_or("", |key| key.as_str())),
        Cell::plain(event_type.unwrap_or("(unreadable)")),
        Cell::plain(format_time(letter.parked_at)),
        Cell::number(u64::from(letter.attempts)),
        Cell::plain(&letter.reason),
    ]
}

async fn show(config: &Config, id: DeadLetterId, payload: bool, output: Output) -> Result<()> {
    let store = &open(config).await?.store;
    let filter = DeadLetterFilter { ids: vec![id], ..DeadLetterFilter::default() };
    let found =
        store.dead_letters.list(&filter, None, 1).await.source_context("read the dead letter")?;
    let Some(letter) = found.first() else {
        bail!("there is no dead letter {}; see postrider dead-letters list", id.get());
    };
    let log = store.dead_letters.attempt_log(id).await.source_context("read its attempts")?;
    let mut document = dead_letter_to_json(letter, payload);
    if output.json {
        let attempts = log.as_slice().iter().map(|attempt| attempt_to_json(attempt, payload));
        document["attemptLog"] = attempts.collect();
        return Ok(output.print_json(&document)?);
    }
    for (name, value) in document.as_object().into_iter().flatten() {
        let value = match value {
            Json::String(text) => escape(text).into_owned(),
            Json::Null => continue,
            other => escape(&other.to_string()).into_owned(),
        };
        let name = output.paint(TextStyle::Strong, format!("{name:<13}"));
        output.print_line(format!("{name} {value}"))?;
    }
    for attempt in log.as_slice() {
        print_attempt(attempt, payload, output)?;
    }
    Ok(())
}

/// Returns the attempt as JSON. The receiver's answer may quote the event's payload, so the answer
/// is included only if `payload` is set.
fn attempt_to_json(attempt: &FailedAttempt, payload: bool) -> Json {
    let evidence = attempt.evidence.as_ref();
    let shown = evidence.filter(|one| payload && !one.answer().is_empty());
    json!({
        "at": format_time(attempt.at),
        "code": attempt.code,
        "status": evidence.and_then(Evidence::status),
        "answer": shown.map(Evidence::answer),
        "isCut": shown.is_some_and(Evidence::is_truncated),
    })
}

fn print_attempt(attempt: &FailedAttempt, payload: bool, output: Output) -> Result<()> {
    let evidence = attempt.evidence.as_ref();
    let mut facts = vec![format!("failed at {}", format_time(attempt.at))];
    facts.extend(attempt.code.clone());
    facts.extend(evidence.and_then(Evidence::status).map(|status| format!("status {status}")));
    output.print_line("")?;
    output.print_styled(TextStyle::Strong, escape(&facts.join(", ")))?;
    let Some(evidence) = evidence.filter(|one| !one.answer().is_empty()) else { return Ok(()) };
    if !payload {
        return Ok(output.print_line("  add --payload to see the receiver's answer")?);
    }
    // The `|` prefix keeps a line of the receiver's answer from looking like our own output.
    for line in evidence.answer().lines() {
        output.print_line(format!("  | {}", escape(line)))?;
    }
    if evidence.is_truncated() {
        output.print_styled(TextStyle::Faint, "  only the first 2 KiB of the answer are kept")?;
    }
    Ok(())
}

async fn settle(
    config: &Config,
    verb: SettleAction,
    filter: &DeadLetterFilter,
    reason: Option<&str>,
    mode: Mode,
) -> Result<Outcome> {
    let opened = open(config).await?;
    let operator = Operator::from_local_user(&opened, config, reason);
    let mut skipped = 0;
    let state = verb.narrow(filter).state;
    if verb == SettleAction::Requeue && filter.state.is_none_or(|it| it == DeadLetterState::Skipped)
    {
        let filter = DeadLetterFilter { state: Some(DeadLetterState::Skipped), ..filter.clone() };
        skipped = operator.plan_settle(verb, &filter).await?;
    }
    let (name, which) = match verb {
        SettleAction::Requeue if state == Some(DeadLetterState::Parked) => {
            ("requeued", "is parked")
        }
        SettleAction::Requeue => ("requeued", "is parked or skipped"),
        SettleAction::Skip => ("skipped", "is parked or requeued"),
        SettleAction::Drop => ("dropped", "exists"),
    };
    let pauses = operator.describe_holding_pauses(verb, filter).await?;
    let (count, mut summary, document) = match mode {
        Mode::DryRun => {
            let count = operator.plan_settle(verb, filter).await?;
            (count, format!("{count} would be {name}"), json!({ name: count, "dryRun": true }))
        }
        Mode::Apply => {
            let count = operator.settle(verb, filter).await?;
            (count, format!("{count} {name}"), json!({ name: count }))
        }
    };
    let unreadable = operator.find_unreadable(verb, filter).await?;
    if count == 0 && unreadable.count == 0 {
        summary += &format!(": the filter selects no dead letter that {which}");
    }
    let warning = (skipped > 0).then(|| match state {
        Some(DeadLetterState::Parked) => {
            format!("left out: {skipped} skipped, which would arrive out of order; --id sends one")
        }
        _ => {
            format!("{skipped} had been skipped, and may arrive after later events of the same key")
        }
    });
    // If `--id` was given and nothing changed, the user has made a mistake, so the command fails.
    let has_failed = !filter.ids.is_empty() && count == 0;
    let mut warnings =
        Vec::from_iter(warning.into_iter().chain(unreadable.explain(&config.format_selection())));
    warnings.extend(pauses.iter().map(ToString::to_string));
    Ok(Outcome { count, has_failed, summary, warnings, document, rows: Vec::new() })
}

fn dead_letter_to_json(letter: &DeadLetter, payload: bool) -> Json {
    let mut document = json!({
        "id": letter.id.get(),
        "state": letter.state.as_str(),
        "sink": letter.consumer.as_str(),
        "partition": letter.partition.as_str(),
        "position": letter.entry.position().to_string(),
        "key": letter.entry.key().map(|key| key.as_str()),
        "attempts": letter.attempts,
        "parkedAt": format_time(letter.parked_at),
        "updatedAt": format_time(letter.updated_at),
        "reason": letter.reason_text(),
        "code": letter.code_id(),
        "relay": letter.relay(),
    });
    match &letter.entry {
        Entry::Record(record) => {
            let event = &record.event;
            document["eventId"] = Json::from(event.id().to_string());
            document["topic"] = Json::from(event.topic().as_str());
            document["type"] = Json::from(event.event_type().as_str());
            document["contentType"] = Json::from(event.content_type().as_str());
        }
        Entry::Malformed(malformed) => {
            document["malformed"] = malformed.to_notice().to_string().into()
        }
    }
    document["payloadBytes"] = Json::from(letter.entry.payload().len());
    document["appendedAt"] = Json::from(format_time(letter.entry.appended_at()));
    if payload {
        if let Some(event) = letter.entry.event() {
            document["headers"] = headers_to_json(event.headers());
        }
        insert_payload(&mut document, letter.entry.payload());
    }
    document
}

fn choose_style(state: DeadLetterState) -> TextStyle {
    match state {
        DeadLetterState::Parked => TextStyle::Bad,
        DeadLetterState::Waiting | DeadLetterState::Requeued => TextStyle::Warn,
        DeadLetterState::Skipped => TextStyle::Faint,
    }
}
