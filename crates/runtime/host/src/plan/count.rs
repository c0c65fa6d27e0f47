//! Counts the events in the outbox that a sink will get, by reading them as its relay would.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{
    BatchLimit, ConsumerName, Entry, Key, PartitionId, Result, StartFrom, Successor, pluralise,
};
use tokio::time::Instant;

use crate::config::SinkConfig;
use crate::progress::Total;

const PAGE: BatchLimit = BatchLimit { records: 512, bytes: 4 * 1024 * 1024 };

/// A number of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Count {
    /// The events that were counted.
    pub events: u64,
    /// Whether the count has reached the newest event in time.
    pub is_whole: bool,
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bound = if self.is_whole { "" } else { "at least " };
        write!(f, "{bound}{}", pluralise(self.events, "event"))
    }
}

pub(super) struct Counter<'a> {
    pub(super) opened: &'a OpenSource,
    pub(super) totals: &'a BTreeMap<&'a ConsumerName, Total>,
    /// How long one count may take.
    pub(super) time: Duration,
}

impl Counter<'_> {
    /// Counts what `sink` would get with the checkpoints and dead letters of `consumer`. Returns
    /// `None` for the changes of tables, which are not stored.
    pub(super) async fn count(
        &self,
        consumer: &ConsumerName,
        sink: &SinkConfig,
    ) -> Result<Option<Count>> {
        let OpenSource { feed, store, log, tables, .. } = self.opened;
        if tables.is_some() {
            return Ok(None);
        }
        // A position in the log is none in the feed, so only the store can count from there. It
        // knows no filter.
        if log.is_some()
            && let Some(total) = self.totals.get(consumer)
        {
            let is_known = total.pending == 0 || sink.options.filter.is_empty();
            return Ok(is_known.then_some(Count { events: total.pending, is_whole: true }));
        }
        let deadline = Instant::now() + self.time;
        let first = self.opened.list_feed_partitions(consumer).await?.into_iter();
        let mut partitions = Vec::from_iter(first.map(|id| (id, sink.options.from.clone())));
        let mut count = Count { events: 0, is_whole: true };
        let mut at = 0;
        while let Some((partition, from)) = partitions.get(at).cloned() {
            at += 1;
            // A checkpoint in the feed means nothing to a reader of the log.
            let checkpoint = store.checkpoints.checkpoint(consumer, &partition).await?;
            let mut after = match checkpoint.filter(|_| log.is_none()) {
                Some(checkpoint) => checkpoint.position,
                None => from.locate(&**feed, &partition).await?,
            };
            let successors = loop {
                if Instant::now() >= deadline {
                    return Ok(Some(Count { is_whole: false, ..count }));
                }
                let page = feed.read(&partition, &after, PAGE).await?;
                count.events += self.count_page(&page.entries, consumer, &partition, sink).await?;
                if page.ended.is_some() || feed.is_head(&page, &after) {
                    break page.ended.unwrap_or_default();
                }
                after = page.position;
            };
            for Successor { partition, from } in successors {
                if partitions.iter().all(|(known, _)| *known != partition) {
                    partitions.push((partition, StartFrom::After(from)));
                }
            }
        }
        Ok(Some(count))
    }

    /// Counts the events that wait for `consumer` in the feed, if the source reads the log instead.
    pub(super) async fn count_left_in_feed(&self, consumer: &ConsumerName) -> Result<u64> {
        let Some(table) = self.opened.log.as_ref().and_then(|log| log.table_store()) else {
            return Ok(0);
        };
        let (rows, id) =
            (table.checkpoints.progress().await?, self.opened.store.names.to_id(consumer));
        Ok(rows.iter().filter(|row| row.consumer == id).map(|row| row.pending).sum())
    }

    /// Counts the events that pass the filter, and whose key no dead letter blocks.
    async fn count_page(
        &self,
        entries: &[Entry],
        consumer: &ConsumerName,
        partition: &PartitionId,
        sink: &SinkConfig,
    ) -> Result<u64> {
        let events = entries.iter().filter_map(Entry::event);
        let events = events.filter(|event| sink.options.filter.is_match(event));
        let mut keys = Vec::from_iter(events.map(|event| event.key()));
        if self.totals.get(consumer).is_some_and(|total| total.parked > 0) && !keys.is_empty() {
            let distinct =
                Vec::from_iter(HashSet::<&Key>::from_iter(keys.clone()).into_iter().cloned());
            let letters = &self.opened.store.dead_letters;
            let blocked = letters.blocked_keys(consumer, partition, &distinct).await?;
            keys.retain(|key| !blocked.contains(key));
        }
        Ok(keys.len() as u64)
    }
}
