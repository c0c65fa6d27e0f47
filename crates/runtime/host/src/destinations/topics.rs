//! Finds the topics that await a sink whose destination depends on the event.
//!
//! Invariant: the work is bounded, however large the outbox is. So a rare topic may be missed.

use std::collections::VecDeque;
use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{
    BatchLimit, DeadLetterFilter, DeadLetterState, Entry, PartitionId, Position, Result, Topic,
};

use crate::config::{AdapterSection, SinkConfig};

const PAGE: BatchLimit = BatchLimit { records: 512, bytes: 1024 * 1024 };
/// This is about 20,000 small events, which a database returns within a second.
const MAX_PAGES: usize = 40;
/// A page of dead letters has no limit in bytes, so it is short.
const LETTERS_PER_PAGE: usize = 16;
const MAX_LETTER_PAGES: usize = 64;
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
/// filter, and those of the dead letters that it will send. Returns none unless the sink
/// [is varying](is_varying).
pub async fn read_topics(opened: &OpenSource, sink: &SinkConfig) -> Vec<Topic> {
    let mut topics = Vec::new();
    if is_varying(sink) && opened.tables.is_none() {
        // The topics that were found before a failure are still worth examining.
        let _ = tokio::time::timeout(READ_TIMEOUT, collect(opened, sink, &mut topics)).await;
        let letters = collect_from_letters(opened, sink, &mut topics);
        let _ = tokio::time::timeout(READ_TIMEOUT, letters).await;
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
            add_topic(topics, event.topic());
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

/// A relay may store the events that wait as dead letters, and retention then prunes the originals.
async fn collect_from_letters(
    opened: &OpenSource,
    sink: &SinkConfig,
    topics: &mut Vec<Topic>,
) -> Result<()> {
    for state in [DeadLetterState::Requeued, DeadLetterState::Waiting] {
        let consumer = Some(sink.options.name.clone());
        let filter = DeadLetterFilter { consumer, state: Some(state), ..Default::default() };
        let mut after = None;
        for _ in 0..MAX_LETTER_PAGES {
            let page = opened.store.dead_letters.list(&filter, after, LETTERS_PER_PAGE).await?;
            let Some(last) = page.last() else { break };
            after = Some(last.id);
            for event in page.iter().filter_map(|letter| letter.entry.event()) {
                add_topic(topics, event.topic());
            }
        }
    }
    Ok(())
}

fn add_topic(topics: &mut Vec<Topic>, topic: &Topic) {
    if topics.len() < MAX_TOPICS && !topics.contains(topic) {
        topics.push(topic.clone());
    }
}

/// Returns the start of the outbox, and the sink's checkpoints.
async fn list_starts(
    opened: &OpenSource,
    sink: &SinkConfig,
) -> Result<VecDeque<(PartitionId, Position)>> {
    let OpenSource { feed, store, log, .. } = opened;
    let name = &sink.options.name;
    let partitions = opened.list_feed_partitions(name).await?;
    let oldest = feed.whole().map_or_else(|| partitions.clone(), |whole| vec![whole]);
    let mut starts = VecDeque::from_iter(oldest.into_iter().map(|one| (one, Position::START)));
    // A position in the log is none in the feed.
    for partition in partitions.into_iter().filter(|_| log.is_none()) {
        let checkpoint = store.checkpoints.checkpoint(name, &partition).await?;
        starts.extend(checkpoint.map(|checkpoint| (partition, checkpoint.position)));
    }
    Ok(starts)
}
