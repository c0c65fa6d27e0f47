//! `init --remove`: delete the outbox and Postrider's other tables.
//!
//! Invariant: without `--force`, it removes no undelivered event and no dead letter.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use postrider_adapter::text::escape;
use postrider_adapter::{Log, OpenSource, Tables};
use postrider_core::{
    Action, BatchLimit, ConsumerName, ConsumerProgress, Control, DeadLetterFilter, Feed, Position,
    RelayId,
};
use postrider_host::config::Config;
use postrider_host::control::Operator;
use postrider_host::error::SourceContext;
use postrider_host::partitions::read_rows;
use postrider_host::{open, owner};
use serde_json::json;

use super::confirm::confirm;
use super::prepare::{block_on, load_source_config};
use super::script::print_sql;
use crate::args::{GlobalArgs, InitArgs};
use crate::output::{Output, TextStyle};

/// How much of each partition is read to count undelivered events.
const COUNT_LIMIT: BatchLimit = BatchLimit { records: 1_000, bytes: 1024 * 1024 };
/// How long a fleet gets to stop a member. With the default settings, it needs a few seconds.
const STOP_WITHIN: Duration = Duration::from_secs(30);

/// Removes the outbox, or prints the SQL that would.
///
/// # Errors
/// When a relay runs, something would be lost, or the database refuses.
pub(super) fn run(global: &GlobalArgs, args: &InitArgs, output: Output) -> Result<()> {
    let config = load_source_config(global)?;
    let source = &config.source;
    let remover = source.adapter.prepare_removal(&source.section)?;
    if args.sql {
        return print_sql(&remover.format_sql(), output);
    }
    let shown = source.adapter.describe(&source.section);
    block_on(async {
        let is_installed = remover.is_installed().await.source_context(format!("open {shown}"))?;
        let check = async || {
            if is_installed {
                check_losses(&config, args.removal.force).await
            } else {
                Ok(Vec::new())
            }
        };
        if !args.removal.yes {
            // A member runs while the question is open, so that Ctrl-C does not leave it stopped.
            let lost = run_stopped(&config, Box::pin(check())).await?;
            confirm(&format_question(&shown, &lost), false)?;
        }
        let removal = async {
            // This value changes with every append. It is read before the losses are counted, so
            // each append is either counted or makes the removal fail.
            let append_state = match (args.removal.force, is_installed) {
                (true, _) => None,
                (false, true) => {
                    Some(remover.read_mark().await.source_context(format!("open {shown}"))?)
                }
                (false, false) => Some(0),
            };
            let lost = check().await?;
            // This runs even without an outbox, because a replication slot may be left that the
            // user must be warned about.
            let warnings = remover.remove(append_state).await;
            anyhow::Ok((lost, warnings.source_context("nothing was removed")?))
        };
        let (lost, warnings) = run_stopped(&config, Box::pin(removal)).await?;
        if output.json {
            return Ok(output.print_json_line(&json!({
                "source": shown,
                "removed": is_installed,
                "lost": lost,
                "warnings": warnings,
            }))?);
        }
        let state = if is_installed { "is removed" } else { "does not exist" };
        output.print_styled(TextStyle::Good, format!("{shown} {state}"))?;
        for text in lost.iter().map(|lost| format!("lost: {lost}")).chain(warnings) {
            output.print_styled(TextStyle::Warn, escape(&text))?;
        }
        Ok(())
    })
}

/// Runs `work` while a member's fleet leaves that member alone. If the fleet cannot be asked, or
/// does not obey in time, `work` finds the running relay and refuses.
async fn run_stopped<T>(config: &Config, work: impl Future<Output = Result<T>>) -> Result<T> {
    let opened = if config.member().is_some() { open(config).await.ok() } else { None };
    let Some(opened) = opened else { return work.await };
    let operator = Operator::from_local_user(&opened, config, Some("init --remove"));
    let relay = RelayId::new(owner::REMOVAL)?;
    let drain = Control::Drain { group: config.group.clone(), relay: relay.clone() };
    let [actor, reason] = [&operator.actor, &operator.reason].map(String::clone);
    let action = Action { actor, verb: "drain".to_owned(), detail: drain.to_string(), reason };
    if opened.store.record(&action, &|_| false, &[drain]).await.is_ok() {
        let _ = tokio::time::timeout(STOP_WITHIN, wait_for_stop(&opened, config)).await;
    }
    let result = work.await;
    // A removal deletes the history with its drain. After any other failure here, the member's
    // problem says how to end the drain.
    let _ = operator.resume_relay(&relay).await;
    result
}

/// A relay first leaves its group, then saves its checkpoints and frees its leases, and closes its
/// slot last.
async fn wait_for_stop(opened: &OpenSource, config: &Config) -> Result<()> {
    let leases = &opened.store.leases;
    let mut is_running = true;
    while is_running {
        is_running = !leases.relays(&config.group).await?.is_empty()
            || leases.leases(&config.group).await?.iter().any(|one| !one.remaining.is_zero());
        if let Some(log) = &opened.log {
            is_running |= log.read_status().await.is_ok_and(|slot| slot.reader.is_some());
        }
        tokio::time::sleep(leases.poll_interval()).await;
    }
    Ok(())
}

fn format_question(shown: &str, lost: &[String]) -> String {
    let question = format!("Delete {shown} with its events, checkpoints and history?");
    match lost {
        [] => question,
        lost => format!("You will lose {}. {question}", lost.join(", ")),
    }
}

/// Lists what a removal would lose. Fails while a relay runs, and on any loss unless `is_forced`.
async fn check_losses(config: &Config, is_forced: bool) -> Result<Vec<String>> {
    let opened = open(config).await?;
    let relays = opened.store.leases.relays(&config.group).await.source_context("list relays")?;
    if !relays.is_empty() {
        let names: Vec<&str> = relays.iter().map(RelayId::as_str).collect();
        bail!("relays are running: {}; stop them first", names.join(", "));
    }
    let progress = read_rows(&opened).await.source_context("read progress")?;
    let mut consumers: BTreeSet<_> = progress.iter().map(|one| one.consumer.clone()).collect();
    consumers.extend(config.sinks.iter().map(|sink| sink.options.name.clone()));
    if consumers.is_empty() {
        consumers.insert(ConsumerName::new("any consumer")?);
    }
    let mut lost = Vec::new();
    for consumer in consumers {
        let own: Vec<_> = progress.iter().filter(|one| one.consumer == consumer).collect();
        // A WAL checkpoint is not a position in the feed, so the feed cannot be read from it. Use
        // the number of pending events that the source reports.
        let pending = if opened.log.is_some() && !own.is_empty() {
            own.iter().map(|one| one.pending).sum()
        } else {
            count_unread(&*opened.feed, &opened.store.names.to_id(&consumer), &own)
                .await
                .source_context("read the feed")?
        };
        if pending > 0 {
            lost.push(format!("undelivered events of {consumer}: at least {pending}"));
        }
    }
    let filter = DeadLetterFilter::default();
    let letters = opened.store.dead_letters.count(&filter).await;
    match letters.source_context("count dead letters")? {
        0 => {}
        count => lost.push(format!("dead letters: {count}")),
    }
    match (&opened.log, &opened.tables) {
        (Some(log), Some(tables)) => lost.extend(list_unread_changes(&**log, &**tables).await?),
        (Some(_), None) if opened.rows.is_none() => {
            lost.push(
                "any undelivered events that were written as WAL messages (their number is \
                 unknown)"
                    .to_owned(),
            );
        }
        _ => {}
    }
    if !lost.is_empty() && !is_forced {
        bail!(
            "the removal would lose {}; let a relay deliver them, or add --force to delete them \
             anyway",
            lost.join(", ")
        );
    }
    Ok(lost)
}

/// Returns the changes and snapshots that sinks have not received.
async fn list_unread_changes(log: &dyn Log, tables: &dyn Tables) -> Result<Vec<String>> {
    let mut lost = Vec::new();
    for sink in log.read_status().await.source_context("read the state of the log")?.consumers {
        let name = &sink.name;
        match tables.has_unread_changes(name).await {
            Ok(false) => {}
            Ok(true) => lost.push(format!("undelivered changes of {name}")),
            Err(error) => lost.push(format!(
                "any undelivered changes of {name}, whose slot can't be read ({})",
                error.chain()
            )),
        }
        if !sink.snapshots().is_empty() {
            lost.push(format!("unfinished snapshots of {name}: {}", sink.snapshots().len()));
        }
    }
    Ok(lost)
}

/// Counts a consumer's unread events, up to one page for each partition. The store's own count
/// would leave out the partitions in which the consumer has no checkpoint yet.
async fn count_unread(
    feed: &dyn Feed,
    consumer: &ConsumerName,
    own: &[&ConsumerProgress],
) -> postrider_core::Result<u64> {
    let mut seen = BTreeSet::new();
    let mut waiting = feed.partitions(consumer).await?;
    let mut count = 0;
    while let Some(partition) = waiting.pop() {
        if !seen.insert(partition.clone()) {
            continue;
        }
        let checkpoint = own.iter().find(|one| one.partition == partition);
        let after = checkpoint.map_or(Position::START, |one| one.checkpoint.position.clone());
        let page = feed.read(&partition, &after, COUNT_LIMIT).await?;
        count += page.entries.len() as u64;
        waiting.extend(page.ended.into_iter().flatten().map(|successor| successor.partition));
    }
    Ok(count)
}
