//! Posts this relay's summary in the control database, and reads those of the other relays.
//!
//! Invariant: it touches no member's database, and a relay that runs alone sends no statement.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Backoff, Code, GroupName, Leases, RelayId, RelayStore, Result, Retry};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::context::Context;
use super::summary::{Counts, MemberState, Report, SUBJECT, format_summary, parse_summary};
use crate::bulletin::{Bulletin, ROUND, format_kind};

/// How often a relay looks for changed figures, which it posts without waiting for the next round.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a summary counts. Only those of live relays are used, so an idle relay rarely writes.
const SUMMARY_TTL: Duration = Duration::from_secs(3_600);

/// This relay in the control database.
pub(super) struct Participant {
    pub(super) context: Arc<Context>,
    /// The group in which the slots are leased.
    pub(super) group: GroupName,
    pub(super) relay: RelayId,
    /// The error codes that this build knows.
    pub(super) codes: Vec<&'static Code>,
}

impl Participant {
    /// Exchanges summaries until `stop`, and then deletes this relay's.
    pub(super) async fn share(&self, store: &RelayStore, stop: &CancellationToken) {
        let kind = format_kind(SUBJECT, &self.group);
        let mut bulletin = Bulletin::new(store, kind, self.relay.as_str(), SUMMARY_TTL);
        let share = async {
            let began = Instant::now();
            let mut rounds = tokio::time::interval_at(began + ROUND, ROUND);
            rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            let mut retry = Retry::new("sharing the summary", Backoff::fixed(ROUND));
            let mut posted = self.list_figures();
            loop {
                tokio::select! {
                    _ = rounds.tick() => {}
                    () = self.wait_for_change(&posted) => {}
                }
                posted = self.list_figures();
                match self.exchange(&mut bulletin, &*store.leases).await {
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

    /// Returns the reports without the state and the lag, which change without any new event.
    fn list_figures(&self) -> Vec<(String, Report)> {
        let mut reports = self.context.board().list_reports();
        for (_, report) in &mut reports {
            report.state = MemberState::default();
            report.counts = report.counts.map(|counts| Counts { lag: Duration::ZERO, ..counts });
        }
        reports
    }

    async fn wait_for_change(&self, posted: &[(String, Report)]) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if self.list_figures() != posted {
                return;
            }
        }
    }

    async fn exchange(&self, bulletin: &mut Bulletin, leases: &dyn Leases) -> Result<()> {
        let peers = self.context.board().list_peers();
        if peers.is_empty() {
            return Ok(());
        }
        let facts = self.context.board().collect_facts();
        let reports = self.context.board().list_reports();
        let mut postings = bulletin.exchange(&format_summary(&facts, &reports)).await?;
        let summaries = Vec::from_iter(peers.into_iter().filter_map(|relay| {
            let summary = parse_summary(postings.remove(relay.as_str())?, &self.codes)?;
            Some((relay, summary))
        }));
        let is_complete = self.context.board().take_summaries(&summaries);
        if !is_complete {
            let slots = leases.leases(&self.group).await?;
            let mut board = self.context.board();
            board.take_leases(slots);
            board.take_summaries(&summaries);
        }
        Ok(())
    }
}
