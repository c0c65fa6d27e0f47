//! Waits for the relays to carry out an operator's change, and says whether they have.
//!
//! Invariant: a change is called done only if every relay that delivers has said so. A relay reads
//! the controls before it takes a partition, so the others need not answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

use crate::control::Operator;
use crate::error::SourceContext;
use crate::setups::{KIND, Record, Setups};

/// How long a command waits for running relays, which usually obey within two seconds.
pub(crate) const WAIT_FOR_RELAY: Duration = Duration::from_secs(5);
pub(crate) const POLL_EVERY: Duration = Duration::from_millis(250);

/// What has become of a change that is stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Obedience {
    /// Every relay acts on it.
    #[default]
    Done,
    /// These relays have not confirmed it yet. Without any, it waits for a relay to start, or
    /// to reach the event of a skip.
    Waits(Vec<String>),
}

impl Obedience {
    /// Returns the word in JSON.
    pub fn as_str(&self) -> &'static str {
        if *self == Self::Done { "done" } else { "waits" }
    }

    /// Returns a sentence for people, unless the change is done.
    pub fn describe(&self) -> Option<String> {
        let Self::Waits(relays) = self else { return None };
        let cause = match &relays[..] {
            [] => "none is delivering".to_owned(),
            _ => format!("not confirmed by {}", relays.join(", ")),
        };
        Some(format!("the change is stored, and waits for a relay: {cause}"))
    }
}

impl Operator<'_> {
    /// Waits briefly until the relays act on all changes so far. If the change `needs_relay`, as a
    /// resume does, it is not done while no relay delivers.
    pub async fn wait_for_relays(&self, needs_relay: bool) -> Result<Obedience> {
        let stored = "the change is stored; ask the relays";
        self.ask_relays(needs_relay).await.source_context(stored)
    }

    async fn ask_relays(&self, needs_relay: bool) -> postrider_core::Result<Obedience> {
        let (store, until) = (&self.opened.store, Instant::now() + WAIT_FOR_RELAY);
        let setups = Setups::read(store, &self.config.group).await?;
        let groups = BTreeSet::from_iter(setups.list_all().map(|record| &record.group));
        loop {
            let mut holders = BTreeSet::new();
            for group in &groups {
                let held = store.leases.leases(group).await?.into_iter();
                holders.extend(
                    held.filter(|it| !it.remaining.is_zero()).map(|it| it.holder.to_string()),
                );
            }
            if holders.is_empty() && needs_relay {
                return Ok(Obedience::Waits(Vec::new()));
            }
            let rows = store.records.read_records(KIND).await?.into_iter();
            let records = rows.filter_map(|row| serde_json::from_str::<Record>(&row.text).ok());
            let obeyed = BTreeMap::from_iter(records.map(|record| (record.relay, record.obeyed)));
            holders.retain(|id| obeyed.get(id).is_none_or(|it| *it < setups.wanted.version));
            // A program's own relay never answers. A member writes its record with its answer.
            let can_answer = |id| obeyed.contains_key(id) || self.config.member().is_some();
            if holders.is_empty() {
                return Ok(Obedience::Done);
            } else if Instant::now() >= until || !holders.iter().any(can_answer) {
                return Ok(Obedience::Waits(holders.into_iter().collect()));
            }
            sleep(POLL_EVERY).await;
        }
    }
}
