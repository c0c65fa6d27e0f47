//! Posts this relay's summary in the control database, and reads those of the other relays.
//!
//! Invariant: it touches no member's database, and a relay that runs alone sends no statement.

use std::sync::Arc;

use postrider_core::{Backoff, Code, GroupName, Leases, RelayId, Result, Retry};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::context::Context;
use super::summary::{SUBJECT, format_summary, parse_summary};
use crate::bulletin::{Bulletin, hash_text, start_rounds};

pub(super) struct Sharing {
    pub(super) context: Arc<Context>,
    /// The group in which the slots are leased.
    pub(super) group: GroupName,
    pub(super) relay: RelayId,
    /// The error codes that this build knows.
    pub(super) codes: Vec<&'static Code>,
}

impl Sharing {
    /// Exchanges summaries until `stop`, and then deletes this relay's.
    pub(super) async fn run(self, leases: Arc<dyn Leases>, stop: &CancellationToken) {
        let bulletin = Bulletin::new(Arc::clone(&leases), &self.group, SUBJECT, &self.relay);
        let Some(mut bulletin) = bulletin else { return };
        let share = async {
            let began = Instant::now();
            let mut rounds = start_rounds();
            let mut retry = Retry::new("sharing the summary", Backoff::fixed(rounds.period()));
            loop {
                rounds.tick().await;
                match self.exchange(&mut bulletin, &*leases).await {
                    Ok(()) => retry.record_success(),
                    Err(error) => {
                        // The next round is the retry, so the wait is not needed.
                        retry.record_failure(&error, began.elapsed());
                    }
                }
            }
        };
        let _: Option<()> = stop.run_until_cancelled(share).await;
        bulletin.withdraw().await;
    }

    async fn exchange(&self, bulletin: &mut Bulletin, leases: &dyn Leases) -> Result<()> {
        let peers = self.context.board().list_peers();
        if peers.is_empty() {
            return Ok(());
        }
        let facts = self.context.board().collect_facts();
        let reports = self.context.board().list_reports();
        let postings = bulletin.exchange(&format_summary(&facts, &reports)).await?;
        let summaries = Vec::from_iter(peers.into_iter().filter_map(|relay| {
            let summary = parse_summary(postings.get(&hash_text(relay.as_str()))?, &self.codes)?;
            Some((relay, summary))
        }));
        let is_complete = self.context.board().take_summaries(&summaries);
        if !is_complete {
            let slots = leases.leases(&self.group).await?;
            let mut board = self.context.board();
            board.peers.take_leases(slots);
            board.take_summaries(&summaries);
        }
        Ok(())
    }
}
