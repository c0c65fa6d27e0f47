//! Sets and withdraws the skips of single events, and finds out what has become of them.
//!
//! Invariant: only an operator ends a skip that a relay may still have to carry out.

use std::time::Duration;

use anyhow::Result;
use postrider_adapter::OpenSource;
use postrider_core::limits::MAX_HISTORY_ENTRY_BYTES;
use postrider_core::ulid::Ulid;
use postrider_core::{
    ActiveControl, BatchLimit, ConsumerName, Control, DeadLetter, DeadLetterFilter,
    DeadLetterState, ErrorKind, Feed, Notice, PartitionId, Position,
};
use tokio::time::{Instant, sleep, timeout};

use crate::control::{Operator, refuse};
use crate::error::SourceContext;
use crate::reason::quote_word;

/// How long a skip waits for a running relay, which usually obeys within two seconds.
const WAIT_FOR_RELAY: Duration = Duration::from_secs(5);
const POLL_EVERY: Duration = Duration::from_millis(250);
/// How long the feed is searched for the event. After that, the operator is believed.
const SEARCH_TIME: Duration = Duration::from_secs(2);
/// Skips leave a part of the controls' room, which is half an entry, for a pause or a reload.
const MAX_CONTROLS_BYTES: usize = MAX_HISTORY_ENTRY_BYTES * 3 / 8;
const PAGE: BatchLimit = BatchLimit { records: 512, bytes: 4 * 1024 * 1024 };

/// The place of one event, for one sink.
pub struct Skip {
    sink: ConsumerName,
    partition: PartitionId,
    position: Position,
}

/// What has become of a skip that was set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipResult {
    /// The event is a skipped dead letter.
    Done,
    /// No relay has reached the event yet. The skip stays in force.
    Waits,
}

impl SkipResult {
    /// Returns the result's word in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Waits => "waits",
        }
    }

    /// Describes the result of `skip` for people.
    pub fn describe(self, skip: &Control) -> String {
        match self {
            Self::Done => format!("skipped: {skip}"),
            Self::Waits => format!("the skip waits for a relay to reach the event: {skip}"),
        }
    }
}

/// What the database knows about the event of a skip.
struct Standing {
    checkpoint: Option<Position>,
    /// Whether the checkpoint has certainly passed the event.
    is_passed: bool,
    letter: Option<DeadLetter>,
}

impl Standing {
    /// Returns whether a relay has yet to reach the event.
    fn is_ahead(&self) -> bool {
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
        let Self { sink, partition, position } = self;
        Control::Skip {
            sink: sink.clone(),
            partition: partition.clone(),
            position: position.clone(),
        }
    }

    /// Reads the checkpoint first. A dead letter is written before a checkpoint passes its event,
    /// so in this order a parked event never looks delivered.
    async fn read_standing(&self, opened: &OpenSource) -> Result<Standing> {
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
    async fn is_missing(&self, opened: &OpenSource, standing: &Standing) -> Result<bool> {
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

    fn refuse_passed<T>(&self) -> Result<T> {
        refuse(format!(
            "nothing was skipped: the event was already delivered, dropped or left out ({})",
            self.to_control()
        ))
    }
}

impl Operator<'_> {
    /// Names an event for `sink`, which may be left out if there is only one.
    pub async fn select_skip(
        &self,
        sink: Option<&ConsumerName>,
        partition: PartitionId,
        position: Position,
    ) -> Result<Skip> {
        let [sink] = &self.select_sinks(sink).await?[..] else {
            return refuse("there are several sinks; choose one with --sink");
        };
        if self.reason.trim().is_empty() {
            return refuse("a skip needs a reason");
        }
        Ok(Skip { sink: sink.clone(), partition, position })
    }

    /// Makes an event a skipped dead letter, now or when a relay reaches it. Refuses an event that
    /// does not exist, or that the sink has passed.
    pub async fn skip(&self, skip: &Skip) -> Result<SkipResult> {
        let Skip { sink, partition, position } = skip;
        let standing = skip.read_standing(self.opened).await?;
        if standing.letter.is_none() {
            if !standing.is_passed {
                self.check_partition(Some(sink), partition).await?;
            }
            if skip.is_missing(self.opened, &standing).await? {
                return refuse(format!(
                    "there is no such event: partition {partition} has none at position {position}"
                ));
            }
            if standing.is_passed {
                return skip.refuse_passed();
            }
        }
        let control = skip.to_control();
        let mut controls = self.list_controls().await?;
        let spent = list_spent(self.opened, &controls).await;
        controls.retain(|active| active.control != control && !spent.contains(&active.control));
        if serde_json::to_string(&controls)?.len() > MAX_CONTROLS_BYTES {
            return refuse(
                "too many skips and pauses wait; let the relays carry some skips out, or end some \
                 with postrider skip --withdraw",
            );
        }
        let is_paused = controls.iter().any(|active| active.control.is_pause_of(sink, partition));
        // An equal skip is removed and set again. It then has a new number, which a relay treats as
        // a new request.
        let is_old = |one: &Control| *one == control;
        self.change("skip", control.to_string(), &is_old, std::slice::from_ref(&control)).await?;
        let relays = self.opened.store.leases.relays(&self.config.group).await;
        let can_obey = !is_paused && !relays.source_context("list the relays")?.is_empty();
        self.watch(skip, if can_obey { WAIT_FOR_RELAY } else { Duration::ZERO }).await
    }

    /// Waits up to `time` for the event to become a skipped dead letter.
    async fn watch(&self, skip: &Skip, time: Duration) -> Result<SkipResult> {
        let until = Instant::now() + time;
        loop {
            let Standing { letter, is_passed, .. } = skip.read_standing(self.opened).await?;
            match letter.map(|letter| (letter.state, letter.id)) {
                Some((DeadLetterState::Skipped, _)) => return Ok(SkipResult::Done),
                // A relay may also have parked the event just before it read the skip.
                Some((DeadLetterState::Parked | DeadLetterState::Requeued, id)) => {
                    let filter = DeadLetterFilter { ids: vec![id], ..DeadLetterFilter::default() };
                    let count = self.opened.store.dead_letters.skip(&filter).await;
                    if count.source_context("skip the dead letter")? > 0 {
                        return Ok(SkipResult::Done);
                    }
                }
                None if is_passed => return skip.refuse_passed(),
                // For a waiting dead letter, the time lets the relay read the skip before the
                // operator frees the key.
                Some((DeadLetterState::Waiting, _)) | None => {}
            }
            if Instant::now() >= until {
                return Ok(SkipResult::Waits);
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Ends a skip that still waits for a relay.
    pub async fn withdraw_skip(&self, skip: &Skip) -> Result<()> {
        let control = skip.to_control();
        let standing = skip.read_standing(self.opened).await?;
        if let Some(letter) = standing.letter.as_ref()
            && letter.state == DeadLetterState::Skipped
        {
            return refuse(format!(
                "the event is skipped already; to send it, run postrider dead-letters requeue \
                 --id {}{}",
                letter.id.get(),
                self.config.format_selection()
            ));
        }
        if standing.is_ahead() && self.remove("withdraw", &|one| *one == control).await? {
            return Ok(());
        }
        refuse(format!("no such skip waits: {control}"))
    }
}

/// Returns the skips that no relay needs any more. A skip whose state cannot be read stays.
pub(crate) async fn list_spent(opened: &OpenSource, controls: &[ActiveControl]) -> Vec<Control> {
    let mut spent = Vec::new();
    for active in controls {
        if let Some(skip) = Skip::of(&active.control)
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
