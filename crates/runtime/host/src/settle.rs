//! Requeues, skips and drops dead letters for an operator, and says what such a change leaves out.

use anyhow::Result;
use postrider_core::store::StateChange;
use postrider_core::{DeadLetterFilter, DeadLetterId, DeadLetterState, Notice};

use crate::control::{Operator, Scope, describe_dead_letters, describe_pause, split_pause};
use crate::error::SourceContext;

/// The dead letters in one read, which leaves out their payloads.
const PAGE: usize = 1_000;

/// What to do with dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettleAction {
    /// Deliver the dead letters again.
    Requeue,
    /// Keep the dead letters, and let later events of their keys continue.
    Skip,
    /// Delete the dead letters.
    Drop,
}

impl SettleAction {
    /// Returns the states of the dead letters that the action changes.
    pub fn list_states(self) -> &'static [DeadLetterState] {
        use DeadLetterState::{Parked, Requeued, Skipped, Waiting};
        match self {
            Self::Requeue => &StateChange::REQUEUE.from,
            Self::Skip => &StateChange::SKIP.from,
            Self::Drop => &[Parked, Waiting, Requeued, Skipped],
        }
    }

    /// Returns what the action selects with `filter`. A skipped event was given up, and would
    /// arrive out of order, so a requeue takes it only if the filter names its state or number.
    pub fn narrow(self, filter: &DeadLetterFilter) -> DeadLetterFilter {
        let is_parked_only = self == Self::Requeue && filter.ids.is_empty();
        let state = filter.state.or(is_parked_only.then_some(DeadLetterState::Parked));
        DeadLetterFilter { state, ..filter.clone() }
    }

    /// Returns a filter for each state in which the action changes what `filter` selects.
    fn split_by_state(self, filter: &DeadLetterFilter) -> Vec<DeadLetterFilter> {
        let filter = self.narrow(filter);
        let states =
            self.list_states().iter().filter(|it| filter.state.is_none_or(|own| own == **it));
        states.map(|state| DeadLetterFilter { state: Some(*state), ..filter.clone() }).collect()
    }
}

/// The unreadable dead letters that a requeue selects.
#[derive(Debug, Default)]
pub struct Unreadable {
    /// How many there are.
    pub count: u64,
    first: Option<DeadLetterId>,
}

impl Unreadable {
    /// Says what to do instead of a requeue, if there is such a dead letter. `selection` has the
    /// flags that choose its route or member.
    pub fn explain(&self, selection: &str) -> Option<String> {
        let id = self.first?.get();
        let subject = match self.count {
            1 => format!("dead letter {id} is unreadable, so it"),
            count => format!("{count} dead letters, such as {id}, are unreadable, so they"),
        };
        Some(format!(
            "{subject} cannot be requeued; read it with postrider dead-letters show {id} \
             --payload{selection}, and correct the receiver's data yourself; then postrider \
             dead-letters skip --id {id}{selection} lets its key continue without it"
        ))
    }
}

impl Operator<'_> {
    /// Requeues, skips or drops the dead letters that the action [selects](SettleAction::narrow).
    /// Returns how many changed.
    pub async fn settle(&self, settle: SettleAction, filter: &DeadLetterFilter) -> Result<u64> {
        let filter = &settle.narrow(filter);
        let letters = &self.opened.store.dead_letters;
        let (verb, count) = match settle {
            SettleAction::Requeue => ("requeue", letters.requeue(filter).await),
            SettleAction::Skip => ("skip", letters.skip(filter).await),
            SettleAction::Drop => ("drop", letters.discard(filter).await),
        };
        let count = count.source_context(verb)?;
        if count > 0 {
            self.record_done(verb, describe_dead_letters(count, filter)).await;
        }
        Ok(count)
    }

    /// Returns how many dead letters [`settle`](Self::settle) would change.
    pub async fn plan_settle(
        &self,
        settle: SettleAction,
        filter: &DeadLetterFilter,
    ) -> Result<u64> {
        let mut count = 0;
        for filter in settle.split_by_state(filter) {
            let counted = self.opened.store.dead_letters.count(&filter).await;
            count += counted.source_context("count dead letters")?;
        }
        Ok(count.saturating_sub(self.find_unreadable(settle, filter).await?.count))
    }

    /// Describes the pauses that will still hold dead letters after [`settle`](Self::settle) has
    /// requeued them. Call it before that.
    pub async fn describe_holding_pauses(
        &self,
        settle: SettleAction,
        filter: &DeadLetterFilter,
    ) -> Result<Vec<Notice>> {
        if settle != SettleAction::Requeue {
            return Ok(Vec::new());
        }
        let (letters, filter) = (&self.opened.store.dead_letters, settle.narrow(filter));
        let mut notices = Vec::new();
        for active in self.list_controls().await? {
            let Some((sink, partition, key)) = split_pause(&active.control) else { continue };
            let scope = Scope {
                sink: filter.consumer.clone(),
                partition: None,
                key: key.and(filter.key.clone()),
            };
            let key = key.or(filter.key.as_ref()).cloned();
            let held = DeadLetterFilter { consumer: Some(sink.clone()), key, ..filter.clone() };
            if scope.contains(&active.control)
                && letters.count(&held).await.source_context("count dead letters")? > 0
            {
                let pause = describe_pause(&active, &self.config.format_selection());
                // Dead letters cannot be counted by partition.
                let verb = if partition.is_some() { "may wait" } else { "wait" };
                let prefix = format!("requeued events {verb}, because ");
                notices.extend(pause.map(|it| it.prefixed(&prefix)));
            }
        }
        Ok(notices)
    }

    /// Finds the dead letters that [`settle`](Self::settle) leaves as they are, because they are
    /// unreadable.
    pub async fn find_unreadable(
        &self,
        settle: SettleAction,
        filter: &DeadLetterFilter,
    ) -> Result<Unreadable> {
        let mut found = Unreadable::default();
        if settle != SettleAction::Requeue {
            return Ok(found);
        }
        for filter in settle.split_by_state(filter) {
            let mut after = None;
            loop {
                let page = self.opened.store.dead_letters.list_heads(&filter, after, PAGE).await;
                let page = page.source_context("look for unreadable dead letters")?;
                let Some(last) = page.last() else { break };
                after = Some(last.id);
                for head in page.iter().filter(|head| head.event_id.is_none()) {
                    found.count += 1;
                    found.first.get_or_insert(head.id);
                }
            }
        }
        Ok(found)
    }
}
