//! Lets an idle reader sleep until a writer notifies it, in place of the probes.
//!
//! A reader declares itself asleep by taking an advisory lock. Each append tries to share that
//! lock, and sends `NOTIFY` only if it cannot. A writer that has shared the lock keeps it until its
//! transaction ends, so no reader can fall asleep meanwhile. Further readers listen while one holds
//! the lock, and that one notifies them when it lets go.
//!
//! Invariants: every append that commits during a sleep ends it. The server ends the session of a
//! frozen or cut-off reader within five seconds, so writers stop notifying, and its unread
//! notifications cannot fill the server's queue. A sleep only decides when to ask for a tick.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::Result;
use postrider_postgres_session::{Connections, Listener};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::PostgresStore;
use crate::names::Names;

/// A sleep holds one connection, which a smaller pool cannot spare.
const MIN_CONNECTIONS: usize = 4;
/// A sleep ends if no reader has asked for it for this long. It is below the timeout in [`LISTEN`].
const ABANDONED_AFTER: Duration = Duration::from_secs(2);
/// How long the probes continue after a sleep has failed, or was not possible.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Asks whether a sleep is safe. A transaction that has notified cannot be prepared, and a plain
/// `INSERT` does not notify. The TCP timeout reads 0 where the server cannot apply it, as on a Unix
/// socket. Reads only the catalogue.
const CAN_SLEEP: &str = "SELECT NOT pg_is_in_recovery()
    AND current_setting('max_prepared_transactions') = '0'
    AND current_setting('tcp_user_timeout') <> '0'
    AND NOT EXISTS (SELECT FROM pg_class AS c JOIN pg_attribute AS a ON a.attrelid = c.oid,
            aclexplode(c.relacl || a.attacl) AS g
        WHERE c.oid = to_regclass({outbox_table_text}) AND a.attname = 'key'
            AND g.privilege_type = 'INSERT' AND g.grantee <> c.relowner)";

/// The idle timeout does not end a session that is blocked while it sends, so it takes both.
const LISTEN: &str = "SET idle_session_timeout = '3s'; SET tcp_user_timeout = '2s';
    LISTEN \"postrider_{sleep_lock}\"";
const UNLISTEN: &str = "UNLISTEN \"postrider_{sleep_lock}\";
    RESET idle_session_timeout; RESET tcp_user_timeout";

/// Neither side ever waits for this lock.
const LOCK: &str = "SELECT pg_try_advisory_lock({sleep_lock})";
const IS_LOCKED_BY_ANOTHER: &str = "SELECT NOT pg_try_advisory_xact_lock_shared({sleep_lock})";
const UNLOCK: &str =
    "SELECT pg_advisory_unlock({sleep_lock}), pg_notify('postrider_{sleep_lock}', '')";

/// The task that sleeps for all readers of a store. It is a task because readers are often
/// cancelled, and the lock must still be released.
pub(crate) struct Sleeper {
    wanted: Arc<Notify>,
    /// Counts each start and each end of a sleep, so it is odd during one.
    phase: watch::Receiver<u64>,
    _task: JoinSet<()>,
}

impl Sleeper {
    pub(crate) fn start(store: &PostgresStore) -> Self {
        let wanted = Arc::new(Notify::new());
        let (sender, phase) = watch::channel(0);
        let connections = Arc::clone(&store.inner.connections);
        let mut task = JoinSet::new();
        // The writers of an adopted table do not notify.
        if !store.inner.is_adopted && connections.max_size() >= MIN_CONNECTIONS {
            let names = store.inner.names.clone();
            task.spawn(
                SleepTask { connections, names, wanted: Arc::clone(&wanted), phase: sender }.run(),
            );
        }
        Self { wanted, phase, _task: task }
    }

    /// Asks to begin or continue a sleep. Call it about once a second while a reader waits.
    pub(crate) fn request(&self) {
        self.wanted.notify_one();
    }

    pub(crate) fn phase(&self) -> u64 {
        *self.phase.borrow()
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.phase() % 2 == 1 && self.phase.has_changed().is_ok()
    }

    /// Waits until a sleep has begun or ended since the phase `known`. The caller must then ask for
    /// a tick, because a commit just before the start of a sleep does not notify.
    pub(crate) async fn wait_for_change(&self, known: u64) {
        if self.phase.clone().wait_for(|phase| *phase != known).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

struct SleepTask {
    connections: Arc<Connections>,
    names: Names,
    wanted: Arc<Notify>,
    phase: watch::Sender<u64>,
}

impl SleepTask {
    async fn run(self) {
        loop {
            self.wanted.notified().await;
            // The reader's own statements report a failure of the database.
            if !self.try_to_sleep().await.unwrap_or(false) {
                sleep(RETRY_AFTER).await;
            }
        }
    }

    /// Sleeps once, unless a writer is open. Returns false if this database allows no sleep.
    async fn try_to_sleep(&self) -> Result<bool> {
        let Some(listener) = Listener::take(&self.connections).await? else { return Ok(false) };
        if !self.ask(&listener, CAN_SLEEP).await? {
            return listener.finish("SELECT").await.map(|()| false);
        }
        // `LISTEN` takes effect at its commit, which must come before the look at the lock.
        self.ask(&listener, LISTEN).await?;
        let has_lock = self.ask(&listener, LOCK).await?;
        if has_lock || self.ask(&listener, IS_LOCKED_BY_ANOTHER).await? {
            self.phase.send_modify(|phase| *phase += 1);
            let ended = self.stay_asleep(&listener, has_lock).await;
            self.phase.send_modify(|phase| *phase += 1);
            ended?;
        }
        let unlock = if has_lock { UNLOCK } else { "" };
        listener.finish(&self.names.fill(&format!("{UNLISTEN}; {unlock}"))).await?;
        Ok(true)
    }

    async fn stay_asleep(&self, listener: &Listener<'_>, has_lock: bool) -> Result<()> {
        // Each statement also restarts the server's idle timeout.
        let is_still_safe = if has_lock { "SELECT true" } else { IS_LOCKED_BY_ANOTHER };
        loop {
            let is_wanted = tokio::select! {
                biased;
                () = listener.wait() => false,
                asked = timeout(ABANDONED_AFTER, self.wanted.notified()) => asked.is_ok(),
            };
            if !is_wanted || !self.ask(listener, is_still_safe).await? {
                return Ok(());
            }
        }
    }

    async fn ask(&self, listener: &Listener<'_>, sql: &str) -> Result<bool> {
        listener.ask(&self.names.fill(sql)).await
    }
}

#[cfg(test)]
mod tests;
