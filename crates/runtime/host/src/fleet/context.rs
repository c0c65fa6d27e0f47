//! What the tasks of a fleet share, and their messages to the supervisor.

use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, MutexGuard, PoisonError};

use postrider_adapter::{ActivityMark, FoundWork};
use postrider_core::Notice;
use postrider_relay::Slots;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::board::Board;
use super::schedule::{Id, Limits, Server};
use super::spec::Roster;

/// How a look ended.
pub(super) enum CheckOutcome {
    Found(FoundWork),
    /// Only opening the source can tell.
    Unknown,
    /// A file that the source's settings refer to has changed.
    Outdated,
}

pub(super) enum Message {
    Tick,
    RosterChanged(Roster),
    SlotsChanged(Slots),
    ChangeTokens(Vec<(Id, Option<ActivityMark>)>),
    CheckEnded(Id, Result<CheckOutcome, Notice>),
    RunEnded(Id, Result<(), Notice>),
    Wake(String),
    Reserve { server: Server, need: usize, granted: oneshot::Sender<()>, done: CancellationToken },
    ReservationEnded(Id),
}

/// How the last reload ended, as the history has it.
#[derive(Clone)]
pub(super) struct ReloadResult {
    /// The entry of the control database that asked for it, or 0.
    pub(super) request: u64,
    pub(super) verb: &'static str,
    pub(super) detail: String,
}

pub(super) struct Context {
    pub(super) limits: Limits,
    pub(super) board: Mutex<Board>,
    pub(super) reload: Notify,
    /// The entry of the control database that the next reload answers, or 0.
    pub(super) reload_request: AtomicU64,
    pub(super) last_reload: watch::Sender<Option<ReloadResult>>,
    /// The supervisor waits for nothing else, so messages do not pile up.
    pub(super) messages: mpsc::UnboundedSender<Message>,
}

impl Context {
    pub(super) fn board(&self) -> MutexGuard<'_, Board> {
        self.board.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn send(&self, message: Message) {
        // A fleet that has stopped needs no news.
        let _ = self.messages.send(message);
    }

    /// Waits for room within the limits, and holds it until the guard is dropped. Returns `None` if
    /// the fleet has stopped. Cancel-safe.
    pub(super) async fn reserve(&self, server: Server, need: usize) -> Option<DropGuard> {
        let (granted, answer) = oneshot::channel();
        let done = CancellationToken::new();
        let guard = done.clone().drop_guard();
        self.send(Message::Reserve { server, need, granted, done });
        answer.await.ok().map(|()| guard)
    }
}
