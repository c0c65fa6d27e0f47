//! Finds out what has become of the event that a skip names.
//!
//! Invariant: nothing here writes.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use postrider_adapter::OpenSource;
use postrider_core::ulid::Ulid;
use postrider_core::{
    ActiveControl, BatchLimit, ConsumerName, Control, DeadLetter, DeadLetterState, ErrorKind, Feed,
    Notice, PartitionId, Position,
};
use tokio::time::timeout;

use crate::error::SourceContext;
use crate::reason::quote_word;

/// How long the feed is searched for the event. After that, the operator is believed.
const SEARCH_TIME: Duration = Duration::from_secs(2);
const PAGE: BatchLimit = BatchLimit { records: 512, bytes: 4 * 1024 * 1024 };

/// The place of one event, for one sink.
#[derive(Clone)]
pub struct Skip {
    pub(crate) sink: ConsumerName,
    pub(crate) partition: PartitionId,
    pub(crate) position: Position,
}

/// What the database knows about the event of a skip.
pub(crate) struct Standing {
    checkpoint: Option<Position>,
    /// Whether the checkpoint has certainly passed the event.
    pub(crate) is_passed: bool,
    pub(crate) letter: Option<DeadLetter>,
}

impl Standing {
    /// Returns whether a relay has yet to reach the event.
    pub(crate) fn is_ahead(&self) -> bool {
        self.letter.as_ref().map_or(!self.is_passed, |it| it.state == DeadLetterState::Waiting)
    }

    /// A relay that crashed reads the events after the checkpoint again, and needs the skip again.
    fn is_spent(&self) -> bool {
        self.is_passed && !self.is_ahead()
    }
}

impl Skip {
    fn of(control: &Control) -> Option<Self> {
        let Control::Skip { sink, partition, position } = control.clone() else { return None };
        Some(Self { sink, partition, position })
    }

    /// Returns the control that asks the relays for this skip.
    pub fn to_control(&self) -> Control {
        let Self { sink, partition, position } = self.clone();
        Control::Skip { sink, partition, position }
    }

    /// Reads the checkpoint first. A dead letter is written before a checkpoint passes its event,
    /// so in this order a parked event never looks delivered.
    pub(crate) async fn read_standing(&self, opened: &OpenSource) -> Result<Standing> {
        let Self { sink, partition, position } = self;
        let checkpoint = opened.store.checkpoints.checkpoint(sink, partition).await;
        let checkpoint = checkpoint.source_context("read checkpoints")?.map(|it| it.position);
        let letter = opened.store.dead_letters.at(sink, partition, position).await;
        Ok(Standing {
            is_passed: checkpoint
                .as_ref()
                .is_some_and(|at| opened.feed.is_at_or_after(at, position)),
            checkpoint,
            letter: letter.source_context("read dead letters")?,
        })
    }

    /// Returns whether the partition certainly has no event at the position.
    pub(crate) async fn is_missing(
        &self,
        opened: &OpenSource,
        standing: &Standing,
    ) -> Result<bool> {
        if self.partition.to_numbers().is_none() {
            // A log and a change feed cannot be searched by position. Neither has ULIDs.
            return Ok(self.position.to_ulid().is_ok());
        }
        let Ok(ulid) = self.position.to_ulid() else { return Ok(true) };
        let after = match &standing.checkpoint {
            Some(_) if standing.is_passed => Ulid::from_time(ulid.time()).into(),
            Some(checkpoint) => checkpoint.clone(),
            None => Position::START,
        };
        match timeout(SEARCH_TIME, self.search(&*opened.feed, after)).await {
            // Retention has deleted the events of that time.
            Ok(Err(error)) if error.kind() == ErrorKind::Permanent => Ok(false),
            Ok(found) => Ok(!found.source_context("look for the event")?),
            Err(_) => Ok(false),
        }
    }

    async fn search(&self, feed: &dyn Feed, mut after: Position) -> postrider_core::Result<bool> {
        loop {
            let page = feed.read(&self.partition, &after, PAGE).await?;
            if page.entries.iter().any(|entry| *entry.position() == self.position) {
                return Ok(true);
            }
            let is_last = page.ended.is_some() || feed.is_head(&page, &after);
            if is_last || feed.is_at_or_after(&page.position, &self.position) {
                return Ok(false);
            }
            after = page.position;
        }
    }
}

/// Returns the skips that no relay needs any more. A skip whose state cannot be read stays.
pub(crate) async fn list_spent(opened: &OpenSource, controls: &[ActiveControl]) -> Vec<Control> {
    let mut spent = Vec::new();
    // Thousands of skips may wait, so those that are ahead of their checkpoint cost no request.
    let mut checkpoints = BTreeMap::new();
    for active in controls {
        let Some(skip) = Skip::of(&active.control) else { continue };
        let place = (skip.sink.clone(), skip.partition.clone());
        if !checkpoints.contains_key(&place) {
            let read = opened.store.checkpoints.checkpoint(&place.0, &place.1).await;
            checkpoints.insert(place.clone(), read.ok().flatten());
        }
        if let Some(checkpoint) = &checkpoints[&place]
            && opened.feed.is_at_or_after(&checkpoint.position, &skip.position)
            && skip.read_standing(opened).await.is_ok_and(|standing| standing.is_spent())
        {
            spent.push(active.control.clone());
        }
    }
    spent
}

/// Describes each skip that waits for a relay. `selection` is
/// [`Config::format_selection`](crate::config::Config::format_selection).
///
/// # Errors
/// When the database fails.
pub async fn describe_waiting(
    opened: &OpenSource,
    controls: &[ActiveControl],
    selection: &str,
) -> Result<Vec<Notice>> {
    let mut notices = Vec::new();
    for active in controls {
        if let Some(skip) = Skip::of(&active.control)
            && skip.read_standing(opened).await?.is_ahead()
        {
            let (control, origin) = (&active.control, active.describe_origin());
            let problem =
                format!("a skip {origin} waits for a relay to reach its event: {control}");
            notices.push(Notice::from(problem).with_remedy(format!(
                "postrider skip --withdraw --sink={} --partition {} --position {} --reason \
                 withdrawn{selection} ends the skip",
                quote_word(skip.sink.as_str()),
                quote_word(skip.partition.as_str()),
                skip.position
            )));
        }
    }
    Ok(notices)
}
