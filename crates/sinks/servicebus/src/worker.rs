//! The task that owns the connection.
//!
//! What lives here: connecting when somebody wants to send, handing transfers over in the order in
//! which they were given, renewing the token, connecting anew. What does not: waiting until a
//! transfer is settled, which each caller does by itself.
//! Invariant: a transfer is written to the link whole or the link is given up: its frames would
//! otherwise run into those of the next. A link with a transfer for which nobody waits any more is
//! given up and its socket cut, before there is another: what was abandoned, or timed out, can't
//! leave this host later, behind newer events of its key.
//!
//! ```text
//!             a command                      attached
//! [idle] ───────────────────▶ [connecting] ───────────▶ [linked] ── close ──▶ [closed]
//!    ▲                             │  ▲ └─ refused: all who wait get it, then a pause
//!    │                             ▼  │                     │
//!    └──────────── link or token lost; the next command connects
//! ```

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use fe2o3_amqp::Sender;
use fe2o3_amqp::link::SendError;
use fe2o3_amqp::link::delivery::DeliveryFut;
use fe2o3_amqp::types::messaging::Outcome;
use postrider_transport::Cutter;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::batch::{Limits, Transfer};
use crate::connect::{Dialer, Link, TokenLink};
use crate::error::{self, Failure, TransferOutcome};

/// The first pause after a connection that failed; it doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// The longest one. The relay has back-offs of its own above this.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
/// A link that is lost sooner, without having accepted anything, counts as a failed connection.
const MIN_LINK_LIFETIME: Duration = Duration::from_secs(1);
/// How long a check waits for a refusal after the attach: some come only then.
const REFUSAL_WAIT: Duration = Duration::from_millis(250);
/// How long closing may take.
const CLOSE_WAIT: Duration = Duration::from_secs(5);

/// A transfer that the link has taken. Dropping it before it is settled abandons the link.
pub(crate) struct PendingTransfer {
    guard: DisconnectGuard,
    settlement: DeliveryFut<Result<Outcome, SendError>>,
    /// Why its link ended, once it has.
    end: watch::Receiver<Option<Failure>>,
    /// Set once the link has taken a transfer.
    has_accepted: Arc<AtomicBool>,
}

/// Cuts the connection when it is dropped with the wait unfinished.
struct DisconnectGuard {
    cutter: Cutter,
    finished: bool,
}

impl Drop for DisconnectGuard {
    fn drop(&mut self) {
        if !self.finished {
            self.cutter.cut();
        }
    }
}

impl PendingTransfer {
    /// Waits for the outcome. It also watches the link's end, because a connection that breaks
    /// during many transfers does not resolve every settlement.
    pub(crate) async fn wait_for_outcome(self) -> TransferOutcome {
        let Self { mut guard, settlement, mut end, has_accepted } = self;
        let settled = tokio::select! {
            biased;
            settled = settlement => settled,
            ended = end.wait_for(Option::is_some) => {
                guard.finished = true;
                let end_reason = ended.ok().and_then(|end| end.clone());
                return TransferOutcome::Unknown(end_reason.unwrap_or_else(error::abandoned_failure));
            }
        };
        guard.finished = true;
        match settled {
            Ok(outcome) => {
                let result = error::from_outcome(&outcome);
                has_accepted.fetch_or(result == TransferOutcome::Accepted, Ordering::Relaxed);
                result
            }
            Err(failed) => match (error::is_bare_end(&failed), end.borrow().as_ref()) {
                (true, Some(end_reason)) => TransferOutcome::Unknown(end_reason.clone()),
                _ => error::from_send_error(&failed).into_unknown(),
            },
        }
    }
}

/// What the worker is asked for.
pub(crate) enum Command {
    /// An open link; its limits are the answer.
    Connect(oneshot::Sender<Result<Limits, Failure>>),
    /// The same, and whether it stays open.
    Check(oneshot::Sender<Result<(), Failure>>),
    /// Handing over a transfer.
    Send(Box<Transfer>, oneshot::Sender<Result<PendingTransfer, TransferOutcome>>),
    /// The end.
    Close(oneshot::Sender<()>),
}

/// How a link ended.
enum LinkEnd {
    /// Everybody who could ask is gone.
    Abandoned,
    /// It was asked for.
    Close(oneshot::Sender<()>),
    /// Anything else.
    Lost,
}

/// The last limits that are known.
pub(crate) type SharedLimits = Arc<Mutex<Option<Limits>>>;

/// The state of the task.
pub(crate) struct Worker {
    pub(crate) dialer: Arc<Dialer>,
    pub(crate) commands: mpsc::Receiver<Command>,
    pub(crate) limits: SharedLimits,
}

impl Worker {
    /// Runs until it is closed, or nobody can ask any more.
    pub(crate) async fn run(mut self) {
        let mut pause = Backoff::default();
        let mut has_accepted: Arc<AtomicBool> = Arc::default();
        // A command is looked at once there is a link for it.
        while let Some(first) = self.commands.recv().await {
            if let Command::Close(answer) = first {
                let _ = answer.send(());
                return;
            }
            if has_accepted.swap(false, Ordering::Relaxed) {
                pause = Backoff::default();
            }
            pause.wait().await;
            match self.dialer.connect().await {
                Ok(link) => {
                    *self.limits.lock().unwrap_or_else(PoisonError::into_inner) = Some(link.limits);
                    let begin = Instant::now();
                    has_accepted = Arc::default();
                    match self.serve(link, first, &has_accepted).await {
                        LinkEnd::Abandoned => return,
                        LinkEnd::Close(answer) => {
                            let _ = answer.send(());
                            return;
                        }
                        LinkEnd::Lost if begin.elapsed() < MIN_LINK_LIFETIME => pause.increase(),
                        LinkEnd::Lost => pause = Backoff::default(),
                    }
                }
                Err(failure) => {
                    pause.increase();
                    if self.fail_waiting(first, &failure) {
                        return;
                    }
                }
            }
        }
    }

    /// Fails all waiting commands. Returns whether one of them was a request to close.
    fn fail_waiting(&mut self, first: Command, failure: &Failure) -> bool {
        let mut next = Some(first);
        while let Some(command) = next {
            // Whoever no longer listens has given up by himself.
            match command {
                Command::Connect(answer) => drop(answer.send(Err(failure.clone()))),
                Command::Check(answer) => drop(answer.send(Err(failure.clone()))),
                Command::Send(_, answer) => {
                    drop(answer.send(Err(TransferOutcome::Failed(failure.clone()))));
                }
                Command::Close(answer) => {
                    let _ = answer.send(());
                    return true;
                }
            }
            next = self.commands.try_recv().ok();
        }
        false
    }

    async fn serve(
        &mut self,
        mut link: Link,
        first: Command,
        has_accepted: &Arc<AtomicBool>,
    ) -> LinkEnd {
        let dialer = Arc::clone(&self.dialer);
        let (end_reason, _) = watch::channel(None);
        let cutter = Cutter::clone(&link.cut);
        let sender = &mut link.sender;
        let mut pump = Pump { sender, limits: link.limits, cutter, end_reason, has_accepted };
        let end = tokio::select! {
            end = pump.run(&mut self.commands, first) => end,
            // The link won't be believed any longer.
            () = renew(&dialer, &mut link.tokens) => LinkEnd::Lost,
        };
        if let LinkEnd::Close(_) = end {
            let closing = async {
                // What is still to be said when it fails was said to every sender already.
                let _ = link.sender.close().await;
                let _ = link.connection.close().await;
            };
            let _ = timeout(CLOSE_WAIT, closing).await;
        }
        end
    }
}

/// Passes the worker's commands to an open link.
struct Pump<'a> {
    sender: &'a mut Sender,
    limits: Limits,
    cutter: Cutter,
    /// Why the link ended, for those who wait for a settlement.
    end_reason: watch::Sender<Option<Failure>>,
    has_accepted: &'a Arc<AtomicBool>,
}

impl Pump<'_> {
    /// Works until the link ends.
    async fn run(&mut self, commands: &mut mpsc::Receiver<Command>, first: Command) -> LinkEnd {
        let mut next = Some(first);
        loop {
            let command = match next.take() {
                Some(command) => command,
                None => tokio::select! {
                    biased;
                    // Links end when they are idle, too: the next transfer shall not run into it.
                    failure = wait_for_link_end(self.sender, &self.cutter) => {
                        self.end_reason.send_replace(Some(failure));
                        return LinkEnd::Lost;
                    }
                    command = commands.recv() => match command {
                        Some(command) => command,
                        None => return LinkEnd::Abandoned,
                    },
                },
            };
            let done = match command {
                Command::Connect(answer) => {
                    let _ = answer.send(Ok(self.limits));
                    Ok(())
                }
                Command::Check(answer) => self.check(answer).await,
                // Nobody waits for it any more: it will be given again.
                Command::Send(_, answer) if answer.is_closed() => Ok(()),
                Command::Send(transfer, answer) => self.send_transfer(*transfer, answer).await,
                Command::Close(answer) => return LinkEnd::Close(answer),
            };
            if let Err(failure) = done {
                self.end_reason.send_replace(Some(failure));
                return LinkEnd::Lost;
            }
        }
    }

    /// Checks the link. An error here, as in the methods below, ends the link.
    async fn check(&mut self, answer: oneshot::Sender<Result<(), Failure>>) -> Result<(), Failure> {
        let failure = tokio::select! {
            failure = wait_for_link_end(self.sender, &self.cutter) => failure,
            () = sleep(REFUSAL_WAIT) => {
                let _ = answer.send(Ok(()));
                return Ok(());
            }
        };
        let _ = answer.send(Err(failure.clone()));
        Err(failure)
    }

    /// Hands a transfer to the link. The library may wait for credit forever, even after credit
    /// arrives. So when the caller times out, this ends the wait and the link: a half-sent transfer
    /// can't be taken back, and an unsent one must not go out later.
    async fn send_transfer(
        &mut self,
        transfer: Transfer,
        mut answer: oneshot::Sender<Result<PendingTransfer, TransferOutcome>>,
    ) -> Result<(), Failure> {
        let sender = &mut *self.sender;
        let sending = async {
            match transfer {
                Transfer::One(message) => sender.send_batchable(message).await,
                Transfer::Many(message) => {
                    sender.send_batchable(Transfer::to_batch_sendable(message)).await
                }
            }
        };
        let sent = tokio::select! {
            biased;
            () = answer.closed() => return Err(error::abandoned_failure()),
            () = self.cutter.wait_until_cut() => {
                let _ = answer.send(Err(TransferOutcome::Failed(error::not_sent_failure())));
                return Err(error::abandoned_failure());
            }
            sent = sending => sent,
        };
        match sent {
            Ok(settlement) => {
                let guard = DisconnectGuard { cutter: self.cutter.clone(), finished: false };
                let end = self.end_reason.subscribe();
                let has_accepted = Arc::clone(self.has_accepted);
                // If nobody takes it, dropping it here is the end of the link.
                drop(answer.send(Ok(PendingTransfer { guard, settlement, end, has_accepted })));
                Ok(())
            }
            Err(error) => {
                let result = error::from_send_error(&error);
                let end_reason = match &result {
                    _ if error.recovery().link_is_usable() => Ok(()),
                    TransferOutcome::Failed(failure) | TransferOutcome::Unknown(failure) => {
                        Err(failure.clone())
                    }
                    TransferOutcome::Accepted | TransferOutcome::Refused(_) => {
                        Err(error::abandoned_failure())
                    }
                };
                let _ = answer.send(Err(result));
                end_reason
            }
        }
    }
}

/// Waits until the service ends the link or a caller abandons it.
async fn wait_for_link_end(sender: &mut Sender, cutter: &Cutter) -> Failure {
    tokio::select! {
        biased;
        () = cutter.wait_until_cut() => error::abandoned_failure(),
        error = sender.on_detach() => error::from_detach(&error),
    }
}

/// Renews the token. Returns when the last accepted token has expired, or when a late answer could
/// be mistaken for the next one.
async fn renew(dialer: &Dialer, link: &mut TokenLink) {
    let mut failed = false;
    loop {
        let Some(expires_at) = link.expires_at else { return std::future::pending().await };
        let left = expires_at.since(dialer.clock.now());
        if left.is_zero() {
            return;
        }
        // The last third of the life is kept for attempts that fail.
        let wait = if failed { (left / 8).max(FIRST_PAUSE) } else { left.mul_f64(2.0 / 3.0) };
        sleep(wait).await;
        failed = match dialer.put_token(link).await {
            Ok(()) => false,
            Err(refusal) if refusal.may_ask_again => true,
            Err(_) => return,
        };
    }
}

/// The pause before the next connection.
#[derive(Default)]
struct Backoff {
    length: Duration,
    until: Option<Instant>,
}

impl Backoff {
    fn increase(&mut self) {
        self.length = (self.length * 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
        self.until = Some(Instant::now() + self.length);
    }

    async fn wait(&self) {
        if let Some(until) = self.until {
            sleep_until(until).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_their_bound() {
        let mut pause = Backoff::default();
        let mut lengths = Vec::new();
        for _ in 0..8 {
            pause.increase();
            lengths.push(pause.length.as_millis());
        }
        assert_eq!(lengths, [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000]);
    }
}
