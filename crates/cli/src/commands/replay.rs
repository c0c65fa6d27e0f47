//! `replay`: publish a part of the feed to one sink again.
//!
//! Invariant: a replay moves no checkpoint and takes no lease, so it can run beside a relay.

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use postrider_adapter::text::escape;
use postrider_core::ConsumerName;
use postrider_host::config::{Config, SinkConfig};
use postrider_host::control::Operator;
use postrider_host::error::{SourceContext, Usage};
use postrider_host::open;
use postrider_host::owner;
use postrider_host::replay::{Range, warn_of_dropping};
use postrider_relay::ReplayDetails;
use serde_json::json;

use super::prepare::{block_on, load_full_config};
use crate::args::{GlobalArgs, ReplayArgs};
use crate::output::{Cell, Output, TextStyle};

/// How many of the keys that a replay leaves out because they have dead letters are listed in the
/// text output. The JSON output has all that the replay recorded.
const SHOWN_KEYS: usize = 20;

/// Replays, or counts with `--dry-run`.
///
/// # Errors
/// When the range is refused or the database fails. Exit code 1 when an event was not sent.
pub(super) fn run(global: &GlobalArgs, args: &ReplayArgs, output: Output) -> Result<ExitCode> {
    let config = load_full_config(global)?;
    config.require_outbox("replay")?;
    let range = Range::new(args.from.clone(), args.to.clone(), args.key.clone())?;
    let chosen = choose_sink(&config, args.sink.as_ref())?;
    let name = &chosen.options.name;
    let found = config.build_sinks()?.into_iter().find(|(config, _)| config.name == *name);
    let (_, sink) = found.expect("the name was chosen among these sinks");
    block_on(async {
        let opened = open(&config).await?;
        owner::check(&opened, &config).await?;
        let mut replay = range.prepare(&opened, chosen, args.new_ids).await?;
        replay.sink = (!args.dry_run).then(|| Arc::clone(&sink));
        let remedy = "to deliver them all the same, use --new-ids";
        let warning = if args.new_ids { None } else { warn_of_dropping(chosen, remedy) };
        let bar =
            output.start_progress(if args.dry_run { "events counted" } else { "events published" });
        let consumer = ConsumerName::new("postrider-replay")?;
        let details = tokio::select! {
            details = replay.run_with_details(&consumer, |progress| {
                bar.set_position(if args.dry_run { progress.matched } else { progress.published });
            }) => details.source_context("replay")?,
            interrupted = tokio::signal::ctrl_c() => {
                interrupted.context("listen for SIGINT")?;
                anyhow::bail!("the replay was interrupted; some events may already be published");
            }
        };
        bar.finish_and_clear();
        if !args.dry_run {
            let detail = format!("sink {name}, {} events", details.report.progress.published);
            Operator::from_local_user(&opened, &config, None).record_done("replay", detail).await;
        }
        sink.close().await.context("close the sink")?;
        print(&details, chosen, warning.as_deref(), args, output)
    })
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

fn print(
    details: &ReplayDetails,
    sink: &SinkConfig,
    warning: Option<&str>,
    args: &ReplayArgs,
    output: Output,
) -> Result<ExitCode> {
    let name = &sink.options.name;
    let report = &details.report;
    let failed = report.failed.iter().zip(&details.failed_keys);
    let progress = &report.progress;
    if output.json {
        let failed = failed.map(|((position, reason), key)| {
            json!({ "position": position.to_string(), "key": key, "reason": reason })
        });
        let blocked = details.blocked.iter().map(|(key, n)| json!({ "key": key, "events": n }));
        output.print_json_line(&json!({
            "sink": name.as_str(),
            "read": progress.read,
            "matching": progress.matched,
            "published": progress.published,
            "duplicates": progress.duplicates,
            "failures": report.failures,
            "failed": failed.collect::<Vec<_>>(),
            "filtered": details.filtered,
            "blockedEvents": details.blocked_events,
            "blockedKeys": details.blocked_keys,
            "blocked": blocked.collect::<Vec<_>>(),
            "dryRun": args.dry_run,
            "warning": warning,
        }))?;
    } else if args.dry_run {
        output.print_line(format!(
            "{} of {} events match; nothing was published",
            progress.matched, progress.read
        ))?;
    } else {
        for ((position, reason), key) in failed {
            let text = format!("not published: {position}: key {key}: {reason}");
            output.print_styled(TextStyle::Bad, escape(&text))?;
        }
        let had = match progress.duplicates {
            0 if warning.is_some()
                && progress.published > 0
                && sink.chosen.adapter.is_dropping_silent() =>
            {
                "; the broker does not say how many of them it discarded as duplicates; \
                 --new-ids sends them again"
                    .to_owned()
            }
            0 => String::new(),
            some => format!(
                "; the broker discarded {some} of them as duplicates; --new-ids sends them again"
            ),
        };
        output.print_line(format!(
            "{} of {} matching events published to {}{had}",
            progress.published,
            progress.matched,
            escape(name.as_str())
        ))?;
    }
    if !output.json {
        print_left_out(details, output)?;
    }
    Ok(if report.failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print_left_out(details: &ReplayDetails, output: Output) -> Result<()> {
    let ReplayDetails { filtered, blocked, blocked_keys, blocked_events, .. } = details;
    if *filtered > 0 {
        output.print_line(format!("events that the sink's filter leaves out: {filtered}"))?;
    }
    if *blocked_events == 0 {
        return Ok(());
    }
    let text = format!(
        "a replay leaves out {blocked_events} of the matching events, because their keys have dead \
         letters; requeue, skip or drop those, then replay with --key"
    );
    output.print_styled(TextStyle::Warn, text)?;
    let rows = blocked.iter().map(|(key, events)| vec![Cell::number(*events), Cell::plain(key)]);
    let rows: Vec<_> = rows.take(SHOWN_KEYS).collect();
    output.print_table(&["EVENTS", "BLOCKED KEY"], &rows)?;
    if let others @ 1.. = blocked_keys.saturating_sub(rows.len() as u64) {
        output.print_line(format!("and {others} more; see postrider dead-letters list"))?;
    }
    Ok(())
}
