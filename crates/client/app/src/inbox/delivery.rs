//! Brings one event through its attempts: transactions, retries, the hook and pruning.
//!
//! Invariant: only the hook repeats a handler. Other retries repeat only the inbox's statements.

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_timer::Delay;
use postrider_core::application_codes::{INBOX_LOCKED, INBOX_TRANSACTION, MESSAGE_INVALID};
use postrider_core::store::marks::{Attempt, Claim, UNFINISHED_PAUSE, unfinished_error};
use tracing::warn;
use uuid::Uuid;

use super::cursor::CursorStep;
use super::turn::{IS_IN_HANDLER, Turn};
use super::worker::{Done, Worker};
use super::{Decision, Failure, Options, Outcome};
use crate::error::{classify, find_kind, refuse};
use crate::session::{Session, check_consumer};
use crate::{BoxError, Error, Received, Result};

/// Each try discards one dead connection, and a usual pool has fewer than this.
const MAX_TRIES: u32 = 20;
const RETRY_TIME: Duration = Duration::from_secs(5);
/// The wait for a database that is down.
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);
/// One call in so many prunes. Chance needs no state, so short processes prune too.
const CALLS_PER_PRUNING: u32 = 100;

/// The failures of one transaction so far.
#[derive(Default)]
pub(super) struct Tries {
    count: u32,
    since: Option<Instant>,
}

pub(super) struct Delivery<'a> {
    worker: Box<dyn Worker + 'a>,
    /// It comes after the worker, so that a dropped call gives its connection back first.
    turn: Option<Turn>,
    /// What the handler has panicked with, until the hook has decided.
    panic: Option<Box<dyn Any + Send>>,
    pub(super) options: &'a Options,
    /// Only a reader of a feed has one.
    pub(super) step: Option<CursorStep>,
    pub(super) outlasts_outages: bool,
}

impl<'a> Delivery<'a> {
    pub(super) fn new(worker: Box<dyn Worker + 'a>, options: &'a Options) -> Result<Self> {
        check_consumer(&options.consumer)?;
        Ok(Self { worker, turn: None, panic: None, options, step: None, outlasts_outages: false })
    }

    pub(super) async fn deliver(&mut self, event: &Received) -> Result<Outcome> {
        let cursor = self.step.as_ref().map(|step| format!(", cursor {}", step.after));
        let place = format!("topic {}{}", event.topic, cursor.unwrap_or_default());
        let name_event = |cause: BoxError, note: &str| {
            let kind = find_kind(&cause);
            let Received { id, key, .. } = event;
            Error::new(kind, format!("event {id} (key {key}, {place}) failed{note}"))
                .with_source(cause)
        };
        let mut number = 0_u32;
        loop {
            number = number.saturating_add(1);
            let mut attempt = Attempt::new(&self.options.consumer, event.id);
            if !self.claim(&mut attempt).await.map_err(|cause| name_event(cause.into(), ""))? {
                return Ok(Outcome::Repeated);
            }
            let Err(cause) = self.handle(&attempt, event).await else {
                self.prune_sometimes().await;
                return Ok(Outcome::Handled);
            };
            let error = name_event(cause, self.clean_up(&attempt).await);
            let panic = self.panic.take();
            let Some(hook) = &self.options.on_failure else { return Err(stop(error, panic)) };
            let failure = Failure {
                event: event.clone(),
                place: place.clone(),
                error: error.clone(),
                attempt: number,
            };
            match hook(failure).await {
                Decision::Stop => return Err(stop(error, panic)),
                Decision::Retry => Delay::new(Duration::from_millis(50 << number.min(9))).await,
                Decision::Skip => {
                    warn!(event = "inbox_event_skipped", error = error.chain(), "skipped an event");
                    return self.pass().await.map(|()| Outcome::Skipped);
                }
            }
        }
    }

    /// Returns true with an open transaction if the handler must run.
    async fn claim(&mut self, attempt: &mut Attempt) -> Result<bool> {
        let mut tries = Tries::default();
        loop {
            match self.try_claim(attempt).await {
                Ok(is_won) => return Ok(is_won),
                Err(error) => self.recover(&mut tries, error).await?,
            }
        }
    }

    async fn try_claim(&mut self, attempt: &mut Attempt) -> Result<bool> {
        self.begin().await?;
        if self.lock_cursor().await? {
            let claim = attempt.claim(&mut self.session()?).await?;
            match claim {
                Claim::Won => return Ok(true),
                Claim::Repeated => self.save_cursor().await?,
                Claim::Unfinished => return Err(unfinished_error()),
            }
        }
        self.commit().await.map(|()| false)
    }

    async fn handle(&mut self, attempt: &Attempt, event: &Received) -> Result<(), BoxError> {
        if self.options.on_failure.is_some() && event.event_type == "postrider.malformed" {
            let problem = "the sender cannot read this row of its outbox";
            return Err(refuse(MESSAGE_INVALID, problem).into());
        }
        let outcome = self.run_handler(event).await;
        // If the transaction has ended, a driver for SQLite could neither commit nor roll back.
        let reopened = self.session()?.reopen_sqlite().await;
        outcome?;
        reopened?;
        attempt.finish(&mut self.session()?).await?;
        match self.save_cursor().await {
            Ok(()) => Ok(self.commit().await?),
            // The handler has committed, and MySQL saves a cursor only in a transaction.
            Err(error) if error.code() == Some(INBOX_TRANSACTION) => {
                self.commit().await?;
                Ok(self.pass().await?)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Turns a panic into an error. That has no message of the panic, which may quote the payload.
    async fn run_handler(&mut self, event: &Received) -> Done {
        let Self { worker, panic, .. } = self;
        let mut running = pin!(async move { worker.handle(event).await });
        poll_fn(|context| {
            let was_in_handler = IS_IN_HANDLER.replace(true);
            let polled = catch_unwind(AssertUnwindSafe(|| running.as_mut().poll(context)));
            IS_IN_HANDLER.set(was_in_handler);
            polled.unwrap_or_else(|payload| {
                *panic = Some(payload);
                Poll::Ready(Err("the handler panicked".into()))
            })
        })
        .await
    }

    /// Rolls a failed attempt back, and returns what its error must add.
    async fn clean_up(&mut self, attempt: &Attempt) -> &'static str {
        self.roll_back().await;
        // The mark of a past attempt does no harm, so this may fail.
        let has_committed = self.forget(attempt).await.unwrap_or(false);
        self.roll_back().await;
        if has_committed { "; its handler has committed work, which a retry repeats" } else { "" }
    }

    async fn forget(&mut self, attempt: &Attempt) -> Result<bool> {
        self.begin().await?;
        let has_committed = attempt.forget(&mut self.session()?).await?;
        self.commit().await.map(|()| has_committed)
    }

    /// Moves a reader's cursor without handling an event.
    pub(super) async fn pass(&mut self) -> Result<()> {
        let mut tries = Tries::default();
        while self.step.is_some()
            && let Err(error) = self.try_pass().await
        {
            self.recover(&mut tries, error).await?;
        }
        Ok(())
    }

    async fn try_pass(&mut self) -> Result<()> {
        self.begin().await?;
        if self.lock_cursor().await? {
            self.save_cursor().await?;
        }
        self.commit().await
    }

    /// Rolls back, and then either waits for the next try or returns the error.
    pub(super) async fn recover(&mut self, tries: &mut Tries, error: Error) -> Result<()> {
        self.roll_back().await;
        tries.count = tries.count.saturating_add(1);
        let elapsed = tries.since.get_or_insert_with(Instant::now).elapsed();
        let is_outage = tries.count >= MAX_TRIES || elapsed > RETRY_TIME;
        if !error.is_retryable() || (is_outage && !self.outlasts_outages) {
            return Err(error);
        }
        if is_outage {
            warn!(event = "inbox_unavailable", error = error.chain(), "cannot use the inbox");
        }
        let pause = if error.code() == Some(INBOX_LOCKED) {
            UNFINISHED_PAUSE
        } else if is_outage {
            OUTAGE_PAUSE
        } else {
            Duration::from_millis(draw_below(10 * tries.count).into())
        };
        Delay::new(pause).await;
        Ok(())
    }

    async fn prune_sometimes(&mut self) {
        // The event is handled, so its call must not fail.
        if draw_below(CALLS_PER_PRUNING) == 0
            && let Err(error) = self.prune().await
        {
            self.roll_back().await;
            warn!(event = "inbox_prune_failed", error = error.chain(), "cannot prune the inbox");
        }
    }

    async fn prune(&mut self) -> Result<()> {
        let Options { consumer, keep, .. } = self.options;
        self.begin().await?;
        self.session()?.prune_inbox(consumer, *keep).await?;
        self.commit().await
    }

    async fn lock_cursor(&mut self) -> Result<bool> {
        let Some(step) = &mut self.step else { return Ok(true) };
        step.lock(&mut self.worker.session(&self.options.names)?).await
    }

    async fn save_cursor(&mut self) -> Result<()> {
        let Some(step) = &self.step else { return Ok(()) };
        step.save(&mut self.worker.session(&self.options.names)?).await
    }

    pub(super) async fn begin(&mut self) -> Result<()> {
        if self.turn.is_none()
            && let Some(size) = self.options.pool_size.or(self.worker.find_pool_size())
        {
            let own_address = Arc::as_ptr(&self.options.identity).addr();
            let pool = self.worker.find_pool_address().unwrap_or(own_address);
            self.turn = Turn::take(pool, size).await;
        }
        self.worker.begin().await.map_err(|cause| classify("begin a transaction", cause))
    }

    pub(super) async fn commit(&mut self) -> Result<()> {
        self.worker.commit().await.map_err(|cause| classify("commit", cause))?;
        self.turn = None;
        Ok(())
    }

    async fn roll_back(&mut self) {
        self.worker.roll_back().await;
        self.turn = None;
    }

    pub(super) fn session(&mut self) -> Result<Session<'_>> {
        self.worker.session(&self.options.names)
    }
}

/// Returns the error that ends a call, unless the handler has panicked. That panic goes on.
fn stop(error: Error, panic: Option<Box<dyn Any + Send>>) -> Error {
    let Some(payload) = panic else { return error };
    warn!(event = "inbox_handler_panicked", error = error.chain(), "a handler panicked");
    resume_unwind(payload)
}

/// Returns a random number. A UUID's first field has 32 random bits, which spares a dependency.
fn draw_below(limit: u32) -> u32 {
    Uuid::new_v4().as_fields().0 % limit
}
