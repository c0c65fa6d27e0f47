//! Finds the topics in the outbox, for a sink whose destination depends on the event.
//!
//! Invariant: the work is bounded, however large the outbox is. So a rare topic may be missed.

use std::collections::VecDeque;
use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{BatchLimit, Entry, PartitionId, Position, Result, Topic};

use crate::config::{AdapterSection, SinkConfig};

const PAGE: BatchLimit = BatchLimit { records: 512, bytes: 1024 * 1024 };
/// This is about 20,000 small events, which a database returns within a second.
const MAX_PAGES: usize = 40;
/// Each topic may cost a request to the broker.
const MAX_TOPICS: usize = 200;
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether the sink's destination can be unsafe, and depends on the event.
pub fn is_varying(sink: &SinkConfig) -> bool {
    let AdapterSection { adapter, section, .. } = &sink.chosen;
    !sink.list_risks().is_empty()
        && adapter.list_destinations(section).iter().any(|name| name.contains('{'))
}

/// Returns the topics of the sink's next events and of the oldest events, as far as they pass its
/// filter. Returns none unless the sink [is varying](is_varying).
pub async fn read_topics(opened: &OpenSource, sink: &SinkConfig) -> Vec<Topic> {
    let mut topics = Vec::new();
    if is_varying(sink) && opened.tables.is_none() {
        // The topics that were found before a failure are still worth examining.
        let _ = tokio::time::timeout(READ_TIMEOUT, collect(opened, sink, &mut topics)).await;
    }
    topics
}

async fn collect(opened: &OpenSource, sink: &SinkConfig, topics: &mut Vec<Topic>) -> Result<()> {
    let mut cursors = list_starts(opened, sink).await?;
    let mut pages = 0;
    // The cursors take turns, so that a busy partition hides no other.
    while pages < MAX_PAGES
        && let Some((partition, after)) = cursors.pop_front()
    {
        let Ok(page) = opened.feed.read(&partition, &after, PAGE).await else { continue };
        let events = page.entries.iter().filter_map(Entry::event);
        for event in events.filter(|event| sink.options.filter.is_match(event)) {
            if topics.len() < MAX_TOPICS && !topics.contains(event.topic()) {
                topics.push(event.topic().clone());
            }
        }
        let is_head = opened.feed.is_head(&page, &after);
        pages += usize::from(!is_head);
        match page.ended {
            Some(next) => cursors.extend(next.into_iter().map(|one| (one.partition, one.from))),
            None if is_head => {}
            None => cursors.push_back((partition, page.position)),
        }
    }
    Ok(())
}

/// Returns the start of the outbox, and the sink's checkpoints.
async fn list_starts(
    opened: &OpenSource,
    sink: &SinkConfig,
) -> Result<VecDeque<(PartitionId, Position)>> {
    let OpenSource { feed, store, log, .. } = opened;
    let name = &sink.options.name;
    let partitions = feed.partitions(name).await?;
    let oldest = feed.whole().map_or_else(|| partitions.clone(), |whole| vec![whole]);
    let mut starts = VecDeque::from_iter(oldest.into_iter().map(|one| (one, Position::START)));
    // A position in the log is none in the feed.
    for partition in partitions.into_iter().filter(|_| log.is_none()) {
        let checkpoint = store.checkpoints.checkpoint(name, &partition).await?;
        starts.extend(checkpoint.map(|checkpoint| (partition, checkpoint.position)));
    }
    Ok(starts)
}
