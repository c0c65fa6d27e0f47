//! Polls the catalog for what the log does not announce: new `[[source.table]]` rules, new tables,
//! and DDL that alters values without writing rows to the log.
//!
//! # Invariant
//!
//! A table's new description is stored together with all that its change causes, such as a
//! snapshot. So after a restart, the same change is found again or has been handled.
//!
//! # Phases
//!
//! [`Stream::poll_catalog`] lists the phases, each with the reason for its place. A phase that
//! handles tables takes three steps for each: it reads what it needs, asks a function in
//! `decision.rs`, which has no effects, and applies the answer to the table's state.
//!
//! # Changes without a row
//!
//! The log has no row changes for a migration that rewrites a table or redefines a type. So the
//! stream polls the catalog, and compares each table's columns, types and data files with the
//! description stored at the checkpoint. If the stream finds such a migration, it takes a snapshot,
//! or `postrider status` advises one. New files can mean that a migration has rewritten the values,
//! or only that `VACUUM FULL` has run. `VACUUM FULL` keeps each row's `xmin`, the id of the
//! transaction that wrote the row. So if a row in the table's first 64 disk blocks has an `xmin`
//! from before the files changed, the stream concludes that no value has changed.

mod decision;
mod filters;
mod silent;
mod tables;

use std::sync::atomic::Ordering;
use std::time::Duration;

use postrider_core::Result;
use postrider_postgres_replication::Lsn;
use tokio::time::Instant;

use super::Stream;
use crate::catalog::metadata::{self, Overview};
use crate::catalog::{self, PublishedTable};
use crate::publication;
use crate::rules::guard::RuleView;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause is this many times as long as the last poll took, which matters with many tables.
const POLL_TIME_SHARE: u32 = 20;
/// The longest pause between two polls.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// What a poll has read of the catalog. The fields are in the order in which they are read.
struct CatalogReading {
    /// The LSN that a single run (`run --once`) waits for. It is read first, so that the rest shows
    /// the catalog as of that LSN or later.
    mark: Lsn,
    /// Every transaction below this id had ended before the tables were read.
    horizon: u64,
    members: Vec<PublishedTable>,
    overview: Overview,
    /// The LSN at which the log ended. It is read last, so that every migration which the rest
    /// shows lies below it.
    end: Lsn,
}

impl Stream<'_> {
    /// Applies new `[[source.table]]` rules, changed publications and tables, and operators'
    /// snapshot requests. `has_gap` means that the consumer may have missed changes of any table.
    pub(super) async fn poll_catalog(&mut self, has_gap: bool) -> Result<()> {
        let began = Instant::now();

        // 1. Read the catalog once, so that all phases work on the same list of tables.
        let reading = self.read_catalog().await?;

        // 2. Adopt the rules before any table is matched against them.
        //    Approvals are stored before the rules that need them, so they are read afterwards.
        let (view, has_new_rules) = self.adopt_rules().await?;
        self.follow_histories(&reading.members).await?;

        // 3. Find the captured tables, and give each a state, which the later phases need.
        let captured = self.follow_published_tables(&reading, &view, has_gap).await?;

        // 4. Find the migrations that have altered values, and store each table's present columns.
        Box::pin(self.follow_silent_changes(&captured, &reading)).await?;

        // 5. Find the tables that send other columns now. That needs the columns from phase 4.
        self.follow_column_lists(&captured);
        self.follow_approvals(&captured, reading.end);

        // 6. Stop capturing all other tables, so that phase 7 starts no snapshot of them.
        self.release_other_tables(&captured, reading.end).await?;

        // 7. Start the snapshots that new rules need, and those that operators have requested.
        if has_new_rules {
            self.read_newly_keyed().await?;
        }
        self.tables.forget_former_tables(&self.builder.rules, &mut self.pages);
        self.tables.take_requests(&mut self.snapshots, &mut self.pages).await?;

        // 8. Only now may a single run end, because all that the catalog causes has been queued.
        self.finish_poll(reading.mark, began);
        Ok(())
    }

    async fn read_catalog(&mut self) -> Result<CatalogReading> {
        let mark = self.shared.mark.lsn();
        publication::check(&self.shared).await?;
        let publications = self.shared.config.list_publications();
        let connections = self.shared.store.connections();
        let horizon = metadata::read_horizon(connections).await?;
        let members = catalog::list_members(connections, &publications).await?;
        let overview = metadata::read_overview(connections, &publications).await?;
        let end = self.log.check_visibility(connections).await?;
        Ok(CatalogReading { mark, horizon, members, overview, end })
    }

    /// Adopts the relay's current rules. If they are new, it drops everything that was built under
    /// the former ones. Returns the rules, and whether they are new.
    async fn adopt_rules(&mut self) -> Result<(RuleView, bool)> {
        let (view, has_new_rules) = self.builder.update_rules(&self.tables.states).await?;
        if has_new_rules {
            self.snapshots.discard_any_chunk();
            self.relations.invalidate_all();
        }
        Ok((view, has_new_rules))
    }

    /// Drops everything that was built for a table whose parents, former names or approvals have
    /// changed.
    async fn follow_histories(&mut self, members: &[PublishedTable]) -> Result<()> {
        for id in self.builder.update_histories(members).await? {
            self.snapshots.discard_chunk(id);
            self.relations.invalidate_table(id);
            self.relations.set_schema_sent(id, false);
        }
        Ok(())
    }

    /// Reports that the catalog is handled up to `mark`, unless a table's comparison was postponed,
    /// and schedules the next poll.
    fn finish_poll(&mut self, mark: Lsn, began: Instant) {
        if self.watch.is_complete() {
            self.pages.output.progress.polled_mark.store(mark.0, Ordering::Release);
        }
        let interval = (began.elapsed() * POLL_TIME_SHARE).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL);
        self.poll_at = Instant::now() + interval;
    }
}
