//! Lists partitions and counts pending events, also after the number of partitions was raised.
//!
//! Invariant: nothing is written, and each event is counted once for each consumer.

use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{
    BatchLimit, ConsumerName, ConsumerProgress, Entry, Feed, PartitionId, PartitionState, Position,
    Result, Timestamp,
};
use postrider_serve::ReaderConfig;
use tokio::time::Instant;

const PAGE: BatchLimit = BatchLimit { records: 1024, bytes: 4 * 1024 * 1024 };
/// How long a command counts the events in successor partitions. Events that it has not reached by
/// then are not counted.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists the partitions that take new events.
///
/// # Errors
/// When the database fails.
pub async fn list_open(opened: &OpenSource) -> Result<Vec<PartitionId>> {
    let first = opened.source.partitions(&ConsumerName::new("postrider-list")?).await?;
    // The number of partitions can be raised only if the partitions are numbered. In that case,
    // `first` holds the oldest partitions, where a new consumer starts, and they may be closed.
    if first.iter().any(|id| id.to_numbers().is_none()) {
        return Ok(first);
    }
    let listed = opened.feed.list_partitions().await?.into_iter();
    Ok(listed.filter(|one| one.state == PartitionState::Open).map(|one| one.id).collect())
}

/// Reads the progress of the feed's readers, if the source's own checkpoints leave them out. Those
/// of a log do, because the readers read the table.
pub(crate) async fn read_table_readers(opened: &OpenSource) -> Result<Vec<ConsumerProgress>> {
    let Some(store) = opened.log.as_ref().and_then(|log| log.table_store()) else {
        return Ok(Vec::new());
    };
    let mut rows = store.checkpoints.progress().await?;
    rows.retain(|row| ReaderConfig::is_consumer(&row.consumer));
    Ok(rows)
}

/// Reads a row for each consumer and partition. Its `pending` counts only the row's own partition,
/// as the JSON output does.
///
/// # Errors
/// When the database fails.
pub async fn read_rows(opened: &OpenSource) -> Result<Vec<ConsumerProgress>> {
    Ok([opened.store.checkpoints.progress().await?, read_table_readers(opened).await?].concat())
}

/// Returns the same rows, in which `pending` also counts the events of the partition's successors.
///
/// # Errors
/// When the database fails.
pub async fn count_whole(
    opened: &OpenSource,
    own: &[ConsumerProgress],
) -> Result<Vec<ConsumerProgress>> {
    let mut whole = own.to_vec();
    add_successors(opened, &mut whole, COUNT_TIMEOUT).await?;
    Ok(whole)
}

/// For each closed partition that a consumer has not finished, adds the events of the successor
/// partitions to the row's `pending`. Stores count only from a checkpoint, and the consumer has no
/// checkpoint in the successors yet.
///
/// # Errors
/// When the database fails.
pub(crate) async fn add_successors(
    opened: &OpenSource,
    rows: &mut [ConsumerProgress],
    timeout: Duration,
) -> Result<()> {
    let is_unfinished = |row: &ConsumerProgress| !row.ended && row.partition.to_numbers().is_some();
    if !rows.iter().any(is_unfinished) {
        return Ok(());
    }
    let listed = opened.feed.list_partitions().await?;
    let deadline = Instant::now() + timeout;
    for successor in listed.iter().filter(|one| one.parent.is_some()) {
        let is_behind = |row: &&mut ConsumerProgress| {
            !row.ended && successor.list_ancestors(&listed).any(|one| one.id == row.partition)
        };
        let behind: Vec<_> = rows.iter_mut().filter(is_behind).collect();
        if behind.is_empty() {
            continue;
        }
        let (count, oldest) = count_events(&*opened.feed, &successor.id, deadline).await?;
        for row in behind {
            row.pending += count;
            row.oldest_pending_at = row.oldest_pending_at.into_iter().chain(oldest).min();
        }
    }
    Ok(())
}

/// Counts a partition's events until `deadline`, and returns the time of the first.
async fn count_events(
    feed: &dyn Feed,
    id: &PartitionId,
    deadline: Instant,
) -> Result<(u64, Option<Timestamp>)> {
    let mut count = 0;
    let mut oldest = None;
    let mut after = Position::START;
    while Instant::now() < deadline {
        let page = feed.read(id, &after, PAGE).await?;
        count += page.entries.len() as u64;
        oldest = oldest.or(page.entries.first().map(Entry::appended_at));
        if page.ended.is_some() || feed.is_head(&page, &after) {
            break;
        }
        after = page.position;
    }
    Ok((count, oldest))
}
