//! `replay`: publish a part of the feed to one sink again.
//!
//! Invariant: a replay moves no checkpoint and takes no lease, so it can run beside a relay.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use indicatif::ProgressBar;
use postrider_adapter::OpenSource;
use postrider_adapter::text::escape;
use postrider_core::{ConsumerName, StartFrom, pluralise};
use postrider_host::config::{Config, Requirement, SinkConfig};
use postrider_host::control::Operator;
use postrider_host::error::{SourceContext, Usage};
use postrider_host::open;
use postrider_host::replay::{Range, find_end, warn_of_dropping};
use postrider_relay::{ReplayFailure, ReplayReport};
use serde_json::{Value as Json, json};

use super::action::{Action, Effect, FEED_TIMEOUT, Mode, Turn};
use super::outcome::{CommandResult, Outcome};
use super::prepare::load_members;
use crate::args::{GlobalArgs, ReplayArgs};
use crate::output::{Cell, Output, TextStyle};

/// How many of the keys that a replay leaves out because they have dead letters are listed in the
/// text output. The JSON output has all that the replay recorded.
const SHOWN_KEYS: usize = 20;
/// How many of each member's failed events are listed in the text output for several members.
const SHOWN_FAILURES: usize = 3;

/// Replays, or counts with `--dry-run`.
///
/// # Errors
/// When the range is refused or the database fails. Exit code 1 when an event was not sent.
pub(super) fn run(global: &GlobalArgs, args: &ReplayArgs, output: Output) -> Result<ExitCode> {
    let deployment = load_members(global, &args.selection, Requirement::SourceAndSinks)?;
    let ranges = Ranges::new(args)?;
    let mode = Mode::from_flag(args.dry_run);
    let effect = Effect::Drastic { yes: args.yes };
    let mut action = Action::new(&args.selection, effect, mode, ["replay", "replayed"], "event");
    action.sink = args.sink.as_ref();
    action.timeout = FEED_TIMEOUT;
    if matches!(args.from, StartFrom::After(_)) || matches!(args.to, StartFrom::After(_)) {
        let text = "a position belongs to one database; give a time, or add --member or --route";
        action.refusal_for_several = Some(text.to_owned());
    }
    let what = if args.dry_run { "events counted" } else { "events published" };
    action.run(&deployment, output, async |config: &Config, turn: Turn| {
        let bar = turn.start_progress(what, output);
        let replayed = tokio::select! {
            replayed = replay(config, &ranges, args, turn.mode, &bar) => replayed,
            // With several databases, Ctrl-C must end the process, and not just the running turns.
            interrupted = tokio::signal::ctrl_c(), if turn.is_alone => {
                interrupted.context("listen for SIGINT")?;
                bail!("the replay was interrupted; some events may already be published");
            }
        };
        bar.finish_and_clear();
        replayed
    })
}

/// The range to replay in each database. The end `now` is found once for each, so that a confirmed
/// replay sends the events that its preview has counted, and none that were appended since.
struct Ranges<'a> {
    args: &'a ReplayArgs,
    asked: Range,
    /// The ranges whose end has been found, by the name of the route or member.
    found: RefCell<BTreeMap<String, Range>>,
}

impl<'a> Ranges<'a> {
    fn new(args: &'a ReplayArgs) -> Result<Self> {
        let asked = Range::new(args.from.clone(), args.to.clone(), args.key.clone())?;
        Ok(Self { args, asked, found: RefCell::default() })
    }

    async fn find(&self, config: &Config, opened: &OpenSource) -> Result<Range> {
        if self.args.to != StartFrom::Now {
            return Ok(self.asked.clone());
        }
        let name = config.route().unwrap_or_default();
        let known = self.found.borrow().get(name).cloned();
        if let Some(range) = known {
            return Ok(range);
        }
        let end = StartFrom::After(find_end(opened).await?);
        let range = Range::new(self.args.from.clone(), end, self.args.key.clone())?;
        self.found.borrow_mut().insert(name.to_owned(), range.clone());
        Ok(range)
    }
}

/// A replay that has ended.
struct Replayed {
    report: ReplayReport,
    sink: ConsumerName,
    /// Whether the broker confirms a duplicate like a new event.
    is_dropping_silent: bool,
    /// Why the sink may drop the events as duplicates, if it may.
    warning: Option<String>,
    mode: Mode,
}

async fn replay(
    config: &Config,
    ranges: &Ranges<'_>,
    args: &ReplayArgs,
    mode: Mode,
    bar: &ProgressBar,
) -> Result<Replayed> {
    config.require_outbox("replay")?;
    let chosen = choose_sink(config, args.sink.as_ref())?;
    let name = &chosen.options.name;
    let found = config.build_sinks()?.into_iter().find(|(config, _)| config.name == *name);
    let (_, sink) = found.expect("the name was chosen among these sinks");
    let opened = open(config).await?;
    let is_real = mode == Mode::Apply;
    let range = ranges.find(config, &opened).await?;
    let mut replay = range.prepare(&opened, chosen, args.new_ids).await?;
    replay.sink = is_real.then(|| Arc::clone(&sink));
    let remedy = "to deliver them all the same, use --new-ids";
    let warning = if args.new_ids { None } else { warn_of_dropping(chosen, remedy) };
    let consumer = ConsumerName::new("postrider-replay")?;
    let running = replay.run(&consumer, |progress| {
        bar.set_position(if is_real { progress.published } else { progress.matched });
    });
    let report = running.await.source_context("replay")?;
    if is_real {
        let detail = format!("sink {name}, {}", pluralise(report.progress.published, "event"));
        Operator::from_local_user(&opened, config, None).record_done("replay", detail).await;
    }
    sink.close().await.context("close the sink")?;
    let is_dropping_silent = chosen.chosen.adapter.is_dropping_silent();
    Ok(Replayed { report, sink: name.clone(), is_dropping_silent, warning, mode })
}

fn choose_sink<'a>(config: &'a Config, asked: Option<&ConsumerName>) -> Result<&'a SinkConfig> {
    let names: Vec<_> = config.sinks.iter().map(|sink| sink.options.name.as_str()).collect();
    let names = names.join(", ");
    match (asked, config.sinks.as_slice()) {
        (Some(name), sinks) => {
            let text = format!("there is no sink {}; the sinks are {names}", escape(name.as_str()));
            Ok(sinks.iter().find(|sink| sink.options.name == *name).ok_or(Usage(text))?)
        }
        (None, [only]) => Ok(only),
        (None, _) => Err(Usage(format!("choose a sink with --sink: {names}")).into()),
    }
}

impl CommandResult for Replayed {
    fn print(self, output: Output) -> Result<ExitCode> {
        if output.json {
            output.print_json_line(&self.to_json())?;
        } else {
            for text in self.list_failures() {
                output.print_styled(TextStyle::Bad, escape(&text))?;
            }
            output.print_line(escape(&self.summarize()))?;
            print_left_out(&self.report, output)?;
        }
        Ok(if self.report.failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn into_outcome(self) -> Outcome {
        let report = &self.report;
        let progress = &report.progress;
        let failures = self.list_failures().into_iter().take(SHOWN_FAILURES);
        Outcome {
            count: if self.mode == Mode::Apply { progress.published } else { progress.matched },
            has_failed: report.failures > 0,
            summary: self.summarize(),
            warnings: failures.chain(describe_blocked(&self.report)).collect(),
            rows: Vec::new(),
            document: self.to_json(),
        }
    }
}

impl Replayed {
    fn to_json(&self) -> Json {
        let report = &self.report;
        let progress = &report.progress;
        let failed = report.failed.iter();
        let failed = failed.map(|ReplayFailure { position, key, reason }| {
            json!({ "position": position.to_string(), "key": key, "reason": reason })
        });
        let blocked = report.blocked.iter().map(|(key, n)| json!({ "key": key, "events": n }));
        json!({
            "sink": self.sink.as_str(),
            "read": progress.read,
            "matching": progress.matched,
            "published": progress.published,
            "duplicates": progress.duplicates,
            "failures": report.failures,
            "failed": failed.collect::<Vec<_>>(),
            "filtered": report.filtered,
            "blockedEvents": report.blocked_events,
            "blockedKeys": report.blocked_keys,
            "blocked": blocked.collect::<Vec<_>>(),
            "dryRun": self.mode == Mode::DryRun,
            "warning": self.warning,
        })
    }

    fn list_failures(&self) -> Vec<String> {
        let failed = self.report.failed.iter();
        let texts = failed.map(|ReplayFailure { position, key, reason }| {
            format!("not published: {position}: key {key}: {reason}")
        });
        texts.collect()
    }

    fn summarize(&self) -> String {
        let progress = &self.report.progress;
        if self.mode == Mode::DryRun {
            return format!(
                "{} of {} {}; nothing was published",
                progress.matched,
                pluralise(progress.read, "event"),
                if progress.read == 1 { "matches" } else { "match" }
            );
        }
        let had = match progress.duplicates {
            0 if self.warning.is_some() && progress.published > 0 && self.is_dropping_silent => {
                "; the broker does not say how many of them it discarded as duplicates; \
                 --new-ids sends them again"
                    .to_owned()
            }
            0 => String::new(),
            some => format!(
                "; the broker discarded {some} of them as duplicates; --new-ids sends them again"
            ),
        };
        format!(
            "{} of {} matching events published to {}{had}",
            progress.published, progress.matched, self.sink
        )
    }
}

fn describe_blocked(ReplayReport { blocked_events, .. }: &ReplayReport) -> Option<String> {
    (*blocked_events > 0).then(|| {
        format!(
            "a replay leaves out {blocked_events} of the matching events, because their keys have \
             dead letters; requeue, skip or drop those, then replay with --key"
        )
    })
}

fn print_left_out(report: &ReplayReport, output: Output) -> Result<()> {
    let ReplayReport { filtered, blocked, blocked_keys, .. } = report;
    if *filtered > 0 {
        output.print_line(format!("events that the sink's filter leaves out: {filtered}"))?;
    }
    let Some(text) = describe_blocked(report) else { return Ok(()) };
    output.print_styled(TextStyle::Warn, text)?;
    let rows = blocked.iter().map(|(key, events)| vec![Cell::number(*events), Cell::plain(key)]);
    let rows: Vec<_> = rows.take(SHOWN_KEYS).collect();
    output.print_table(&["EVENTS", "BLOCKED KEY"], &rows)?;
    if let others @ 1.. = blocked_keys.saturating_sub(rows.len() as u64) {
        output.print_line(format!("and {others} more; see postrider dead-letters list"))?;
    }
    Ok(())
}
