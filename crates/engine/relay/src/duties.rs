//! Does each [`Duty`]: again and again in a steady relay, and until it is done in a single run.
//!
//! Invariant: a single run finishes a duty, reports it as undone, or leaves it to the next run for
//! no longer than a steady relay may wait.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{
    Clock, Duty, DutyTurn, Error, ErrorKind, PruningDelay, RelayStore, Result, RetentionPolicy,
    Source, move_due_events,
};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::leases::coordinator::Work;
use crate::leases::keeper::RenewalContext;
use crate::relay::Relay;
use crate::status::STALL_AFTER;
use crate::store::retention;

/// The most delayed events that one transaction moves into the outbox. Writers of the same keys
/// wait for that transaction, so the number is small.
const DUE_BATCH: u32 = 200;
/// The pause before another turn at a duty that waits or has failed.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Repeats the duties until `stop` is cancelled. A relay that stands aside does none, because
/// renewing the retention lease would keep it in its group, with a share that nobody takes.
pub(crate) async fn repeat(
    context: &RenewalContext,
    work: &Arc<dyn Work>,
    stop: &CancellationToken,
) {
    let mut aside = context.status.aside().subscribe();
    while stop.run_until_cancelled(aside.wait_for(|is_aside| !is_aside)).await.is_some() {
        let pause = stop.child_token();
        let mut tasks = spawn_all(context, work, &pause);
        stop.run_until_cancelled(aside.wait_for(|is_aside| *is_aside)).await;
        pause.cancel();
        while tasks.join_next().await.is_some() {}
    }
}

/// Starts the tasks that repeat the duties until `stop` is cancelled.
fn spawn_all(
    context: &RenewalContext,
    work: &Arc<dyn Work>,
    stop: &CancellationToken,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for duty in Duty::ALL {
        let stop = stop.clone();
        match duty {
            Duty::MoveDueEvents => {
                let Some(later) = work.later_events() else { continue };
                let clock = Arc::clone(&context.clock);
                let moving = async move {
                    stop.run_until_cancelled(move_due_events(&*later, &*clock)).await;
                };
                tasks.spawn(moving.in_current_span());
            }
            Duty::Prune => {
                let Some(retain) = context.options.retention else { continue };
                let pruning = retention::run(context.clone(), retain, Arc::clone(work), stop);
                tasks.spawn(pruning.in_current_span());
            }
            // These need the partition's lease, so the source repeats them while it has a reader.
            Duty::StoreBaseline | Duty::CaptureNewTables | Duty::FreeLog => {}
        }
    }
    tasks
}

/// Returns whether the duty adds to what a single run must deliver. The others follow the delivery.
fn precedes_delivery(duty: Duty) -> bool {
    match duty {
        Duty::StoreBaseline | Duty::MoveDueEvents | Duty::CaptureNewTables => true,
        Duty::FreeLog | Duty::Prune => false,
    }
}

/// Leaves the pruning to the next run, unless it has waited for too long.
fn postpone_pruning(PruningDelay { reason, is_overdue }: PruningDelay) -> Result<DutyTurn> {
    if is_overdue {
        return Err(Error::permanent(reason));
    }
    tracing::warn!(event = "pruning_postponed", reason, "old events stay until a later run");
    Ok(DutyTurn::Done)
}

/// The duties of a single run.
pub(crate) struct Agenda {
    source: Arc<dyn Source>,
    store: RelayStore,
    clock: Arc<dyn Clock>,
    retention: Option<RetentionPolicy>,
    /// The duties that are not done, each with the error of its last turn.
    left: BTreeMap<Duty, Option<Error>>,
    pruned_events: u64,
}

impl Agenda {
    /// Takes retention over from the relay, which would stop pruning when the run ends.
    pub(crate) fn take_from(relay: &mut Relay) -> Self {
        Self {
            source: Arc::clone(&relay.source),
            store: relay.store.clone(),
            clock: Arc::clone(&relay.clock),
            retention: relay.options.retention.take().map(|retain| retain.policy),
            left: Duty::ALL.map(|duty| (duty, None)).into(),
            pruned_events: 0,
        }
    }

    async fn work_on(&mut self, duty: Duty) -> Result<DutyTurn> {
        match duty {
            Duty::MoveDueEvents => {
                let Some(later) = self.source.later_events() else { return Ok(DutyTurn::Done) };
                let moved = later.move_due(DUE_BATCH).await?;
                Ok(match (moved.next_due_in, moved.events) {
                    (Some(Duration::ZERO), 0) => DutyTurn::Waiting,
                    (Some(Duration::ZERO), _) => DutyTurn::Advanced,
                    _ => DutyTurn::Done,
                })
            }
            Duty::Prune => {
                let Some(policy) = &self.retention else { return Ok(DutyTurn::Done) };
                let pruned = self.store.retention.prune(None, policy).await;
                let pruned = pruned.inspect_err(|error| {
                    if error.kind() != ErrorKind::Unsupported {
                        retention::log_failure(error);
                    }
                })?;
                self.pruned_events += pruned.events;
                // A store may leave the rest to a steady relay's next round, without `more`.
                let has_more = pruned.more || pruned.events > 0 && !policy.dry_run;
                if has_more {
                    return Ok(DutyTurn::Advanced);
                }
                self.store.retention.explain_delay().map_or(Ok(DutyTurn::Done), postpone_pruning)
            }
            Duty::StoreBaseline | Duty::CaptureNewTables | Duty::FreeLog => {
                self.source.work_on(duty).await
            }
        }
    }

    /// Takes one turn. `Done` also means that the duty has failed, and another turn would not help.
    async fn take_turn(&mut self, duty: Duty) -> DutyTurn {
        if !self.left.get(&duty).is_some_and(|error| error.as_ref().is_none_or(Error::is_retryable))
        {
            return DutyTurn::Done;
        }
        let (turn, error) = match self.work_on(duty).await {
            Ok(turn) => (turn, None),
            Err(error) if error.kind() == ErrorKind::Unsupported => (DutyTurn::Done, None),
            Err(error) if error.is_retryable() => (DutyTurn::Waiting, Some(error)),
            Err(error) => (DutyTurn::Done, Some(error)),
        };
        if turn == DutyTurn::Done && error.is_none() {
            self.left.remove(&duty);
        } else {
            self.left.insert(duty, error);
        }
        turn
    }

    /// Takes one turn at each duty that precedes the delivery.
    pub(crate) async fn prepare(&mut self) -> DutyTurn {
        let mut all = DutyTurn::Done;
        for duty in Duty::ALL.into_iter().filter(|duty| precedes_delivery(*duty)) {
            let turn = self.take_turn(duty).await;
            if turn == DutyTurn::Advanced || all == DutyTurn::Done {
                all = turn;
            }
        }
        all
    }

    /// Does the duties that follow the delivery. Unless `is_delivered`, nothing is pruned, because
    /// a new sink may still lack the checkpoint that protects its events.
    pub(crate) async fn finish(&mut self, is_delivered: bool) {
        if !is_delivered {
            self.left.remove(&Duty::Prune);
        }
        let began = self.clock.elapsed();
        for duty in Duty::ALL.into_iter().filter(|duty| !precedes_delivery(*duty)) {
            self.finish_one(duty).await;
        }
        if !is_delivered {
            // The pending events explain why the log is kept.
            self.left.remove(&Duty::FreeLog);
        }
        retention::log_pruned(self.pruned_events, self.clock.elapsed().saturating_sub(began));
    }

    async fn finish_one(&mut self, duty: Duty) {
        let mut moved_at = self.clock.elapsed();
        loop {
            let began = self.clock.elapsed();
            let pause = match self.take_turn(duty).await {
                // A pause as long as the turn leaves half of the time to the writers.
                DutyTurn::Advanced => {
                    moved_at = self.clock.elapsed();
                    moved_at.saturating_sub(began)
                }
                DutyTurn::Waiting if self.clock.elapsed() < moved_at + STALL_AFTER => {
                    RETRY_AFTER.max(began.saturating_sub(moved_at))
                }
                DutyTurn::Waiting | DutyTurn::Done => return,
            };
            self.clock.sleep(pause).await;
        }
    }

    pub(crate) fn is_done(&self, duty: Duty) -> bool {
        !self.left.contains_key(&duty)
    }

    /// Returns one sentence for each duty that is not done.
    pub(crate) fn list_undone(&self) -> Vec<String> {
        let describe = |(duty, error): (&Duty, &Option<Error>)| {
            let cause = error.as_ref().map_or("the time ran out".to_owned(), Error::chain);
            format!("could not {}: {cause}", duty.describe())
        };
        self.left.iter().map(describe).collect()
    }
}
