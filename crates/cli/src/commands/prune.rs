//! `prune`: delete events that every consumer has passed.
//!
//! Invariant: nothing beyond the slowest consumer's checkpoint is deleted. The store enforces this.
//! Nothing is deleted while a configured sink or reader has no checkpoint.

use anyhow::Result;
use postrider_adapter::OpenSource;
use postrider_core::{ConsumerName, Pruned, RetentionPolicy, pluralise};
use postrider_host::config::Config;
use postrider_host::control::Operator;
use postrider_host::error::{SourceContext, Usage};
use postrider_host::open;
use postrider_host::partitions::read_rows;
use postrider_host::stand_in::StandIn;
use postrider_settings::units::format_duration;
use serde_json::json;

use super::prepare::{block_on, load_source_config};
use crate::args::{GlobalArgs, PruneArgs};
use crate::output::Output;

/// Prunes until nothing is left to prune.
///
/// # Errors
/// When the database refuses; what was deleted before stays deleted.
pub(super) fn run(global: &GlobalArgs, args: &PruneArgs, output: Output) -> Result<()> {
    let config = load_source_config(global)?;
    config.require_outbox("prune")?;
    let keep = args.keep.or(config.relay.retention).ok_or_else(|| {
        Usage("[relay] retention is off; use --keep to set how long events are kept".to_owned())
    })?;
    let policy = RetentionPolicy {
        keep,
        // A dry run deletes nothing, so one query may count everything.
        batch: if args.dry_run { u32::MAX } else { config.relay.prune_batch },
        dry_run: args.dry_run,
    };
    block_on(async {
        let opened = open(&config).await?;
        let (Pruned { events, horizon, .. }, reason) =
            prune(&opened, &config, &policy, output).await?;
        let count = pluralise(events, "event");
        if events > 0 && !args.dry_run {
            let detail = format!("{count} older than {}", format_duration(keep));
            Operator::from_local_user(&opened, &config, None).record_done("prune", detail).await;
        }
        let has_hidden = match &horizon {
            Some(horizon) => {
                let counted = if args.dry_run { events } else { 0 };
                let asked = opened.store.retention.has_hidden_events(horizon, counted).await;
                asked.source_context("look for hidden events")?
            }
            None => false,
        };
        let horizon = horizon.map(|position| position.to_string());
        let document = json!({
            "events": events,
            "horizon": horizon,
            "hasHiddenEvents": has_hidden,
            "dryRun": args.dry_run,
        });
        let verb = if args.dry_run { "could be pruned" } else { "pruned" };
        // A store may move the retention horizon past events before it deletes them, so the count
        // of deleted events alone could mislead. Report the horizon too.
        let unread = match horizon {
            Some(horizon) if args.dry_run => {
                format!("; the oldest readable position would be {horizon}")
            }
            Some(horizon) => format!("; the oldest readable position is now {horizon}"),
            None => String::new(),
        };
        let mut text =
            format!("{count} {verb}: older than {}{reason}{unread}", format_duration(keep));
        if has_hidden {
            let tense = if args.dry_run { "would no longer be" } else { "are no longer" };
            text += &format!(
                "\nfurther events {tense} readable; they stay on disk, and are deleted later"
            );
        }
        Ok(output.print_result(&document, &text)?)
    })
}

/// Prunes the outbox. Returns the result, and the end of the sentence that explains it to the user.
async fn prune(
    opened: &OpenSource,
    config: &Config,
    policy: &RetentionPolicy,
    output: Output,
) -> Result<(Pruned, &'static str)> {
    let stand_in = StandIn::new(opened)?;
    let rows = read_rows(opened).await.source_context("read checkpoints")?;
    let has_consumer = rows.iter().any(|row| row.consumer != stand_in.name);
    let has_run = |name: &ConsumerName| rows.iter().any(|row| &row.consumer == name);
    // The store knows a sink only by its checkpoints, so it would not wait for a new one.
    if has_consumer && !config.sinks.iter().all(|sink| has_run(&sink.options.name)) {
        let reason = " and processed by every consumer; a sink has not run yet, so all events are \
            kept for it";
        return Ok((Pruned::default(), reason));
    }
    if !config.list_readers().iter().all(has_run) {
        let reason = " and processed by every consumer; a reader of [serve] has no checkpoint yet, \
            so all events are kept for it";
        return Ok((Pruned::default(), reason));
    }
    let pruned = run_batches(opened, policy, output).await?;
    let holding = opened.store.retention.find_holding_letter().await;
    if holding.source_context("read dead letters")?.is_some() {
        return Ok((pruned, "; a dead letter holds retention, and postrider status names it"));
    }
    if has_consumer {
        return Ok((pruned, " and processed by every consumer"));
    }
    if config.serve.is_none() || !config.sinks.is_empty() {
        let reason = " and processed by every consumer; there is no consumer yet, so all events \
            are kept for the first one";
        return Ok((pruned, reason));
    }
    // A store prunes nothing without a consumer, so a temporary one (the stand-in) is moved past
    // all events. An earlier `prune` that was killed may have left its stand-in behind.
    stand_in.remove().await.source_context("prepare to prune")?;
    let by_age = async {
        stand_in.pass_all().await.source_context("prepare to prune")?;
        run_batches(opened, policy, output).await
    };
    let by_age = by_age.await;
    let removed = stand_in.remove().await;
    let mut by_age = by_age?;
    removed.source_context("finish pruning")?;
    if !policy.dry_run {
        by_age.events += pruned.events;
    }
    Ok((by_age, "; readers without a checkpoint are not waited for"))
}

async fn run_batches(
    opened: &OpenSource,
    policy: &RetentionPolicy,
    output: Output,
) -> Result<Pruned> {
    let progress = output.start_progress("events pruned");
    let mut total = Pruned::default();
    loop {
        let pruned = opened.store.retention.prune(None, policy).await.source_context("prune")?;
        total.events += pruned.events;
        total.horizon = pruned.horizon.or(total.horizon);
        progress.set_position(total.events);
        if !pruned.more || policy.dry_run {
            progress.finish_and_clear();
            return Ok(total);
        }
    }
}
