//! Prepares a replay from a range and a sink's settings, for the command and the console.
//!
//! Invariant: a replay leaves out the keys that wait behind dead letters of its sink.

use std::sync::Arc;

use anyhow::Result;
use postrider_adapter::OpenSource;
use postrider_core::{EventId, Key, Position, StartFrom};
use postrider_relay::{Replay, SystemClock};

use crate::config::SinkConfig;
use crate::error::{SourceContext, Usage};
use crate::partitions::list_open;

/// Logs and returns a warning if the sink may drop replayed events that keep their ids as
/// duplicates. The warning does not depend on the range, because an old event may have been sent a
/// moment ago.
pub fn warn_of_dropping(sink: &SinkConfig, remedy: &str) -> Option<String> {
    let dropping = sink.chosen.adapter.describe_dropping(&sink.chosen.section)?;
    let text = format!("receivers may get nothing of this replay: {dropping}; {remedy}");
    tracing::warn!(event = "replay_may_be_dropped", sink = %sink.options.name, "{text}");
    Some(text)
}

/// Returns a position that follows every event committed so far, in any partition.
///
/// This host's time would not do: an event's time comes from another clock, and some events get
/// their time only when they are first read.
///
/// # Errors
/// When the database fails, or an open transaction holds back committed events for too long.
pub async fn find_end(opened: &OpenSource) -> Result<Position> {
    let partitions = match opened.feed.whole() {
        Some(whole) => vec![whole],
        None => list_open(opened).await.source_context("list partitions")?,
    };
    let mut end = Position::START;
    for partition in &partitions {
        let mark = opened.feed.mark(partition).await.source_context("find the newest event")?;
        if mark.as_bytes() > end.as_bytes() {
            end = mark;
        }
    }
    Ok(end)
}

/// Which events to publish again.
#[derive(Clone)]
pub struct Range {
    from: StartFrom,
    /// Never `Oldest`.
    to: StartFrom,
    key: Option<Key>,
}

impl Range {
    /// Creates a range, and refuses `Oldest` as its end. With the end `Now`, the range has every
    /// event that is committed when [`prepare`](Self::prepare) is called.
    pub fn new(from: StartFrom, to: StartFrom, key: Option<Key>) -> Result<Self, Usage> {
        if to == StartFrom::Oldest {
            let text = "--to oldest selects no events; use now, a time or a position";
            return Err(Usage(text.into()));
        }
        Ok(Self { from, to, key })
    }

    /// Returns a replay for this sink. The replay only counts events unless the caller sets its
    /// `sink`.
    pub async fn prepare(
        self,
        opened: &OpenSource,
        SinkConfig { options: sink, .. }: &SinkConfig,
        has_new_ids: bool,
    ) -> Result<Replay> {
        let mut replay = Replay::new(Arc::clone(&opened.feed), self.from, Arc::new(SystemClock));
        match self.to {
            StartFrom::Time(time) => replay.to_time = Some(time),
            StartFrom::After(position) => replay.to_position = Some(position),
            StartFrom::Now | StartFrom::Oldest => {
                replay.to_position = Some(find_end(opened).await?)
            }
        }
        if let Some(find_time) = opened.position_time
            && let Some(position) = replay.to_position.take()
        {
            let time = find_time(&position).map_err(|error| Usage(format!("--to: {error}")))?;
            replay.to_time = Some(time);
        }
        replay.key = self.key;
        if has_new_ids {
            replay.new_ids = Some(Box::new(|| EventId::from_uuid(uuid::Uuid::now_v7())));
        }
        replay.retry = sink.retry.clone();
        replay.publish_timeout = sink.publish_timeout;
        replay.filter = sink.filter.clone();
        if let Some(rate) = sink.rate {
            replay.limit_rate(Arc::clone(&opened.store.leases), sink.name.clone(), rate)?;
        }
        let partitions = opened.source.partitions(&sink.name).await;
        let partitions = partitions.source_context("list partitions")?;
        let letters = Arc::clone(&opened.store.dead_letters);
        replay.hold_back_blocked_keys(letters, sink.name.clone(), partitions);
        Ok(replay)
    }
}
