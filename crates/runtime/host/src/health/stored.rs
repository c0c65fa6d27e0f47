//! The problems that a command finds in the database, without asking a relay.

use std::time::Duration;

use anyhow::Result;
use postrider_adapter::{LogConsumer, LogStatus, OpenSource};
use postrider_core::{BatchLimit, ConsumerName, Feed, Notice, Position, StartFrom, codes};

use super::reports::read_reasons;
use crate::config::Config;
use crate::progress::Progress;
use crate::reason::Reason;
use crate::setups::Setups;

/// How much of each partition is read to count events for a sink that has not run.
const COUNT_LIMIT: BatchLimit = BatchLimit { records: 1_000, bytes: 1024 * 1024 };
/// The timeout for counting the events of a sink that has not run.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);
const READ_REMEDY: &str = "let the relay open a replication connection, and resume a halted sink";

/// Returns what the checkpoints, the replication slots and the relays' reports show to be wrong.
pub async fn read_warnings(
    opened: &OpenSource,
    config: &Config,
    progress: &Progress,
    setups: &Setups,
    log: Option<&LogStatus>,
) -> Vec<Notice> {
    let reasons = read_reasons(opened, config, &progress.group).await;
    let failing = Vec::from_iter(reasons.iter().filter_map(|reason| reason.sink.clone()));
    let mut warnings = progress.find_warnings(config, &failing, setups);
    if progress.any_parked {
        warnings.extend(describe_held_retention(opened, config).await);
    }
    if let Some(log) = log.filter(|log| log.reader.is_none()) {
        warnings.extend(explain_idle_slot(opened, log, progress.has_relay()).await);
    }
    let sinks = log.into_iter().flat_map(|log| &log.consumers);
    warnings.extend(sinks.filter_map(|sink| describe_unread_slot(config, progress, sink)));
    let is_new = |notice: &Notice| notice.code == Some(codes::CONSUMER_NEW);
    if (progress.consumers.is_empty() || warnings.iter().any(is_new))
        && can_new_sink_read_all(config, progress)
    {
        warnings.extend(describe_unread(opened).await);
    }
    reasons.iter().map(Reason::to_notice).chain(warnings).collect()
}

/// Names the dead letter that keeps retention from deleting events. A parked dead letter has a
/// warning already, so a failed read is ignored.
async fn describe_held_retention(opened: &OpenSource, config: &Config) -> Option<Notice> {
    let id = opened.store.retention.find_holding_letter().await.ok()??.get();
    let (code, selection) = (codes::LETTERS_OVERSIZE, config.format_selection());
    let problem = format!(
        "dead letter {id} holds retention, so the outbox grows: its event was too large to copy"
    );
    Some(code.notice(problem).with_remedy(format!(
        "{}; then run postrider dead-letters skip --id {id}{selection}",
        code.remedy
    )))
}

/// Returns whether a sink without a checkpoint starts at the oldest event. That is the default, so
/// a file without sinks counts too.
fn can_new_sink_read_all(config: &Config, progress: &Progress) -> bool {
    let is_new = |name: &ConsumerName| progress.consumers.iter().all(|row| row.consumer != *name);
    let mut sinks = config.sinks.iter().map(|sink| &sink.options);
    config.sinks.is_empty() || sinks.any(|one| one.from == StartFrom::Oldest && is_new(&one.name))
}

/// Reports a replication slot that nobody reads, with the cause if a relay is running. Unlike
/// an outbox table, an unread slot uses more and more disk space even when no event is
/// appended.
async fn explain_idle_slot(opened: &OpenSource, log: &LogStatus, is_held: bool) -> Option<Notice> {
    let remedy = if is_held {
        if let Err(error) = opened.log.as_ref()?.check_ready().await {
            let prefix = "a relay is running, but the log can't be read: ";
            return Some(error.to_notice().prefixed(prefix));
        }
        READ_REMEDY
    } else {
        "start postrider run"
    };
    // A source that reads the changes of tables has one slot for each sink.
    // `describe_unread_slot` and other warnings report those slots, so they are left out here.
    (log.state == "idle" && opened.tables.is_none()).then(|| {
        let problem = format!("nobody reads slot {}, so the server retains all new WAL", log.slot);
        Notice::new(None, problem).with_remedy(remedy)
    })
}

/// Reports a sink whose own slot has no reader, although a relay runs and nothing is paused.
fn describe_unread_slot(config: &Config, progress: &Progress, one: &LogConsumer) -> Option<Notice> {
    let slot = one.slot.as_ref().filter(|slot| slot.state == "idle")?;
    let own = progress.consumers.iter().find(|row| row.consumer.as_str() == one.name)?;
    let is_due = progress.has_relay() && !progress.is_paused(own);
    (is_due && config.has_consumer(&own.consumer)).then(|| {
        codes::RELAY_READING
            .notice(format!(
                "a relay is running, but nobody reads slot {} of sink {:?}",
                slot.name, one.name
            ))
            .with_remedy(READ_REMEDY)
    })
}

/// Reports how many events wait for a sink that has never run, because stores count pending
/// events only from a checkpoint. Such a sink has a warning already, so a failed count is
/// ignored.
async fn describe_unread(opened: &OpenSource) -> Option<Notice> {
    let count = tokio::time::timeout(COUNT_TIMEOUT, count_first_pages(&*opened.feed));
    let count = count.await.ok()?.ok().filter(|count| *count > 0)?;
    let text = format!("events waiting for a new sink with from = \"oldest\": at least {count}");
    Some(codes::CONSUMER_NEW.notice(text))
}

/// Counts the events in each partition, up to `COUNT_LIMIT` for each. It includes the partitions
/// that `partitions raise` has added.
async fn count_first_pages(feed: &dyn Feed) -> Result<usize> {
    let mut count = 0;
    let mut all = feed.partitions(&ConsumerName::new("postrider-status")?).await?;
    if all.iter().all(|id| id.to_numbers().is_some()) {
        all = feed.list_partitions().await?.into_iter().map(|one| one.id).collect();
    }
    for partition in all {
        count += feed.read(&partition, &Position::START, COUNT_LIMIT).await?.entries.len();
    }
    Ok(count)
}
