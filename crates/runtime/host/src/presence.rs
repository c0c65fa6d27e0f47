//! Keeps a relay's own record: what it runs, and which changes it has carried out.
//!
//! Invariant: a relay writes it only at its start, at a reload, and after an operator's change. A
//! fleet's member starts at each wake, so it writes only after a change.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Clock, GroupName, RelayId, RelayStore, Result};
use postrider_relay::{RelayStatus, SystemClock};
use tokio::sync::Mutex;

use crate::bulletin::{Bulletin, ROUND};
use crate::history_format::RelaySetup;
use crate::setups::{KIND, Record};

/// A relay's record, for the tasks that change it.
pub(crate) type SharedPresence = Arc<Mutex<Presence>>;

pub(crate) struct Presence {
    pub(crate) record: Record,
    pub(crate) is_member: bool,
    /// The version of what is wanted under which its sinks were admitted.
    pub(crate) admitted: u64,
    bulletin: Bulletin,
}

impl Presence {
    pub(crate) fn new(store: &RelayStore, relay: &RelayId, group: &GroupName) -> Self {
        let bulletin = Bulletin::new(store, KIND.to_owned(), relay.as_str(), Duration::MAX);
        Self {
            record: Record::new(relay.to_string(), group),
            is_member: false,
            admitted: 0,
            bulletin,
        }
    }

    /// Notes that the relay runs `setup` from now on.
    pub(crate) fn renew(&mut self, setup: RelaySetup) {
        (self.record.setup, self.record.since_ms) = (setup, SystemClock.now().as_millis());
    }

    /// Writes the record. For a member it deletes it, because a member without a record is taken to
    /// run what is wanted.
    pub(crate) async fn post(&mut self) -> Result<()> {
        if self.is_member {
            self.withdraw().await;
            return Ok(());
        }
        self.bulletin.exchange(&self.record).await.map(drop)
    }

    pub(crate) async fn withdraw(&mut self) {
        self.bulletin.withdraw().await;
    }
}

/// Tells waiting commands about each change that the relay has carried out. Never returns.
pub(crate) async fn confirm_changes(presence: SharedPresence, status: RelayStatus) {
    let mut confirmed = presence.lock().await.record.obeyed;
    loop {
        let version = status.wait_until_obeyed(confirmed).await;
        let mut guard = presence.lock().await;
        let Presence { record, bulletin, .. } = &mut *guard;
        record.obeyed = version;
        // The relay itself reports a database that fails.
        if bulletin.exchange(&*record).await.is_ok() {
            confirmed = version;
        } else {
            drop(guard);
            tokio::time::sleep(ROUND).await;
        }
    }
}
