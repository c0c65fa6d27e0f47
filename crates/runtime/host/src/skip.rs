//! Sets and withdraws the skips of single events.
//!
//! Invariant: only an operator ends a skip that a relay may still have to carry out.

use std::time::Duration;

use anyhow::Result;
use postrider_core::{
    ConsumerName, Control, DeadLetterFilter, DeadLetterState, PartitionId, Position,
};
use tokio::time::{Instant, sleep};

use crate::control::{Operator, refuse};
use crate::error::SourceContext;
use crate::obedience::{Obedience, POLL_EVERY, WAIT_FOR_RELAY};
use crate::skip_state::Standing;
pub use crate::skip_state::{Skip, describe_waiting};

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
    /// does not exist, or that the sink has passed. A skip that waits stays in force.
    pub async fn skip(&self, skip: &Skip) -> Result<Obedience> {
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
        let controls = self.list_controls().await?;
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
    async fn watch(&self, skip: &Skip, time: Duration) -> Result<Obedience> {
        let until = Instant::now() + time;
        loop {
            let Standing { letter, is_passed, .. } = skip.read_standing(self.opened).await?;
            match letter.map(|letter| (letter.state, letter.id)) {
                Some((DeadLetterState::Skipped, _)) => return Ok(Obedience::Done),
                // A relay may also have parked the event just before it read the skip.
                Some((DeadLetterState::Parked | DeadLetterState::Requeued, id)) => {
                    let filter = DeadLetterFilter { ids: vec![id], ..DeadLetterFilter::default() };
                    let count = self.opened.store.dead_letters.skip(&filter).await;
                    if count.source_context("skip the dead letter")? > 0 {
                        return Ok(Obedience::Done);
                    }
                }
                None if is_passed => return skip.refuse_passed(),
                // For a waiting dead letter, the time lets the relay read the skip before the
                // operator frees the key.
                Some((DeadLetterState::Waiting, _)) | None => {}
            }
            if Instant::now() >= until {
                return Ok(Obedience::Waits(Vec::new()));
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

impl Skip {
    /// Describes what has become of this skip, for people.
    pub fn describe(&self, result: &Obedience) -> String {
        let skip = self.to_control();
        match result {
            Obedience::Done => format!("skipped: {skip}"),
            Obedience::Waits(_) => format!("the skip waits for a relay to reach the event: {skip}"),
        }
    }

    fn refuse_passed<T>(&self) -> Result<T> {
        refuse(format!(
            "nothing was skipped: the event was already delivered, dropped or left out ({})",
            self.to_control()
        ))
    }
}
