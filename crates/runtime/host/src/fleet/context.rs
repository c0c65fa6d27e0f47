//! What the tasks of a fleet share, and their messages to the supervisor.

use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, MutexGuard};

use postrider_adapter::{ActivityMark, FoundWork};
use postrider_core::{Notice, lock};
use postrider_relay::Slots;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::board::Board;
use super::schedule::{Id, Limits, Server};
use super::spec::Roster;
use crate::history_format::RelaySetup;

/// The result of checking a member for work.
pub(super) enum CheckOutcome {
    Found(FoundWork),
    /// The source must be opened to find out whether there is work.
    Unknown,
    /// A file that the source's settings refer to has changed.
    Outdated,
}

/// An input of the supervisor.
pub(super) enum Message {
    /// It is time to observe the running relays and to check the timers.
    Tick,
    RosterChanged(Roster),
    /// The slots (sets of members) that this relay leases in the control database have changed.
    SlotsChanged(Slots),
    /// The latest change tokens of one server's members. A token changes after a write to the
    /// member's database.
    ChangeTokens(Vec<(Id, Option<ActivityMark>)>),
    CheckEnded(Id, Result<CheckOutcome, Notice>),
    RunEnded(Id, Result<(), Notice>),
    /// The member with this name should be checked for work now.
    Wake(String),
    /// Asks for `need` connections. `granted` fires when they are free, and `done` returns them.
    Reserve {
        server: Server,
        need: usize,
        granted: oneshot::Sender<()>,
        done: CancellationToken,
    },
    ReservationEnded(Id),
}

/// The result of the start or of the last reload, as it is written to the history.
#[derive(Clone)]
pub(super) struct LoadResult {
    /// The number of the request in the control database's history, or 0 if there was no request.
    pub(super) request: u64,
    pub(super) verb: &'static str,
    pub(super) detail: String,
    /// What the relay runs from now on. `None` after a failure, which changes nothing.
    pub(super) setup: Option<RelaySetup>,
}

pub(super) struct Context {
    pub(super) limits: Limits,
    pub(super) board: Mutex<Board>,
    /// Wakes the task that reloads the configuration file.
    pub(super) reload: Notify,
    /// The number of the request that the next reload answers, or 0 if there is no request.
    pub(super) reload_request: AtomicU64,
    pub(super) last_reload: watch::Sender<Option<LoadResult>>,
    /// The channel to the fleet's event loop. It needs no bound, because that loop never waits for
    /// anything but its next message.
    pub(super) messages: mpsc::UnboundedSender<Message>,
}

impl Context {
    pub(super) fn board(&self) -> MutexGuard<'_, Board> {
        lock(&self.board)
    }

    pub(super) fn send(&self, message: Message) {
        // Sending fails only after the fleet has stopped, when no message matters.
        let _ = self.messages.send(message);
    }

    /// Waits until `need` connections to `server` are free, and reserves them until the guard is
    /// dropped. Returns `None` if the fleet has stopped. Cancel-safe.
    pub(super) async fn reserve(&self, server: Server, need: usize) -> Option<DropGuard> {
        let (granted, answer) = oneshot::channel();
        let done = CancellationToken::new();
        let guard = done.clone().drop_guard();
        self.send(Message::Reserve { server, need, granted, done });
        answer.await.ok().map(|()| guard)
    }
}
