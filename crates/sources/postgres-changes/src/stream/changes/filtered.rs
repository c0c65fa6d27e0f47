//! Applies a table's `filter` to an insert, update or delete.
//!
//! A change is handled in three steps: the server judges its old and new row, [`decide`] picks what
//! the consumer gets, and that is sent.
//!
//! Invariant: no value of a row that fails the filter is sent, except the key in a delete. A row
//! that may meet the filter is sent or read again, or the stream waits.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::Result;
use postrider_postgres_replication::pgoutput::OldRow;
use tokio::time::{Instant, sleep};

use crate::filter::Verdict;
use crate::session::state::SnapshotStep;
use crate::stream::Stream;
use crate::stream::filter::{RowFilter, Rows, Sides, describe_undecided};
use crate::stream::log::ChangePart;
use crate::stream::rows::Crossing;
use crate::table::Table;

const RETRY_EVERY: Duration = Duration::from_millis(500);

/// What a consumer gets of a change to a filtered table.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Update,
    /// An update that shows only the key of its old row, which may fail the filter.
    UpdateFromKey,
    /// The row is new, or has come to meet the filter.
    Insert,
    /// The row is gone, or is no longer known to meet the filter.
    Delete,
    /// A delete that shows only the key, because the old row is missing or may fail the filter.
    DeleteOfKey,
    Nothing,
}

/// Decides by the verdicts for the old and the new row. `has_old_row` says whether the log has an
/// old row, which an update that keeps its key can lack.
fn decide([old, new]: Sides<Verdict>, has_old_row: bool, has_key: bool) -> Outcome {
    use Verdict::{Meets, Unknown};
    match (old, new) {
        (Some(Meets), Some(Meets)) => Outcome::Update,
        (Some(Unknown), Some(Meets)) => Outcome::UpdateFromKey,
        (_, Some(Meets)) => Outcome::Insert,
        (Some(Meets), _) if has_old_row => Outcome::Delete,
        (Some(Meets | Unknown), _) if has_key => Outcome::DeleteOfKey,
        _ => Outcome::Nothing,
    }
}

/// Returns an old row that is used only for its key. An update without an old row has kept its key,
/// so the new row serves.
fn to_key_row(rows: Rows<'_>) -> Option<OldRow> {
    let values = rows.old.map(|old| &old.values).or(rows.new)?.clone();
    Some(OldRow { values, is_full: false })
}

impl Stream<'_> {
    /// Sends the events of a change to a table that may have a filter.
    pub(super) async fn send_filtered(&mut self, id: u32, rows: Rows<'_>) -> Result<()> {
        let Some((table, verdicts)) = self.wait_for_verdicts(id, rows).await? else {
            return self.send_change(id, rows, Crossing::None).await;
        };
        let Rows { old, new, .. } = rows;
        match decide(verdicts, old.is_some(), table.has_key()) {
            Outcome::Update => {
                self.send_change(id, Rows { old, new, is_update: true }, Crossing::None).await?;
            }
            Outcome::UpdateFromKey => {
                let key_row = old.and_then(|_| to_key_row(rows));
                let update = Rows { old: key_row.as_ref(), new, is_update: true };
                self.send_change(id, update, Crossing::Unknown).await?;
            }
            Outcome::Insert => {
                self.send_change(id, Rows { old, new, is_update: false }, Crossing::Enters).await?;
            }
            Outcome::Delete => {
                let delete = Rows { old, new: None, is_update: false };
                self.send_change(id, delete, Crossing::None).await?;
            }
            Outcome::DeleteOfKey => {
                let key_row = to_key_row(rows);
                let delete = Rows { old: key_row.as_ref(), new: None, is_update: false };
                self.send_change(id, delete, Crossing::Unknown).await?;
            }
            // The change still takes its position, so that no later position depends on the filter.
            Outcome::Nothing => self.log.transaction_mut()?.count_change()?,
        }
        for verdict in [Verdict::Unknown, Verdict::Raises] {
            if verdicts.contains(&Some(verdict)) {
                self.filters.warn_once(&table, verdict, self.pages.consumer());
            }
        }
        let [_, new_verdict] = verdicts;
        let is_wanted = table.rule.has_operation("insert")
            || (rows.is_update && table.rule.has_operation("update"));
        if new_verdict == Some(Verdict::Unknown)
            && is_wanted
            && self.is_part_new(ChangePart::Insert)
        {
            self.read_undecided(&table, rows).await?;
        }
        Ok(())
    }

    /// Queues a row to be read from the table, because the log lacks a value that the filter needs.
    async fn read_undecided(&mut self, table: &Table, rows: Rows<'_>) -> Result<()> {
        // Record the schema first, because a later change of the key is noticed only by comparing
        // with it.
        if !self.relations.is_schema_sent(table.id) && self.is_part_new(ChangePart::Schema) {
            self.send_schema_in_transaction(table).await?;
        }
        // A snapshot that has not begun may have read its first rows already, before this change.
        self.remove_from_chunk(table, None)?;
        let state = self.tables.state_mut(table.id);
        if state.jobs.iter().any(|job| job.filter.is_none() && job.step == SnapshotStep::Begin) {
            return Ok(());
        }
        let key = table.list_key_texts(&rows.fill_new().unwrap_or_default());
        if table.has_key() && key.len() == table.schema.key.len() {
            self.reread(table.id, key.into_iter().map(|(_, text)| text).collect());
        } else {
            state.queue_snapshot(None);
            self.snapshots.wake();
            self.save(table.id);
        }
        Ok(())
    }

    /// Returns the filter's verdicts for the old and new row, or `None` if the relay need not
    /// filter this change. It waits while the filter does not fit the table.
    async fn wait_for_verdicts(
        &mut self,
        id: u32,
        rows: Rows<'_>,
    ) -> Result<Option<(Arc<Table>, Sides<Verdict>)>> {
        // The consumer has the whole transaction already, so nothing of it is sent.
        if self.log.transaction()?.commit < self.pages.position.lsn {
            return Ok(None);
        }
        loop {
            // The table is looked up each time, because a corrected rule builds it again.
            let table = match self.relations.find_table(id, self.log.transaction()?)? {
                Some(table) => table,
                None => Box::pin(self.build_from_relation(id)).await?,
            };
            let Some(table) = table.filter(|table| table.rule.filter.is_some()) else {
                return Ok(None);
            };
            match self.judge_rows(&table, rows).await? {
                Ok(verdicts) => return Ok(verdicts.map(|verdicts| (table, verdicts))),
                Err(reason) => Box::pin(self.wait_for_correction(&table, &reason)).await?,
            }
        }
    }

    /// Returns the verdicts, or `None` if the server has filtered the rows. The inner error says
    /// why the filter does not fit the table. The compiled filter is kept only if it does.
    async fn judge_rows(
        &mut self,
        table: &Table,
        rows: Rows<'_>,
    ) -> Result<Result<Option<Sides<Verdict>>, String>> {
        let kept = self.relations.take_filter(table.id).filter(|kept| kept.is_for(table));
        let mut filter = match kept {
            Some(filter) => filter,
            None => match Box::pin(self.compile_filter(table)).await? {
                Ok(filter) => filter,
                Err(reason) => return Ok(Err(reason)),
            },
        };
        let change = (rows, self.log.transaction()?.commit);
        let Self { shared, filters, relations, .. } = self;
        let connections = shared.store.connections();
        let verdicts = filters.decide(&mut filter, table, change, relations, connections).await?;
        if verdicts.is_ok() {
            relations.keep_filter(table.id, filter);
        }
        Ok(verdicts)
    }

    /// Tells the operator why the stream waits, pauses, and looks for a corrected rule.
    async fn wait_for_correction(&mut self, table: &Table, reason: &str) -> Result<()> {
        self.pages.flush().await?;
        self.pages.output.report(describe_undecided(table, reason));
        sleep(RETRY_EVERY).await;
        if Instant::now() >= self.poll_at {
            self.poll_catalog(false).await?;
        }
        Ok(())
    }

    /// Compiles the table's filter. The inner error says why the filter does not fit the table.
    async fn compile_filter(&mut self, table: &Table) -> Result<Result<Box<RowFilter>, String>> {
        let current = self.shared.describe(&[table.id]).await?.pop();
        let state = self.bind_filter(table.id, &table.rule, current.as_ref()).await?;
        let connections = self.shared.store.connections();
        let relation = self.relations.get(table.id)?;
        self.filters.compile(connections, (&table.rule, &state), relation, current.as_ref()).await
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Fails, Meets, Raises, Unknown};
    use super::*;

    #[test]
    fn a_row_is_shown_only_if_it_meets_the_filter_and_a_consumer_keeps_no_other() {
        let sides = [None, Some(Meets), Some(Fails), Some(Raises), Some(Unknown)];
        for (old, new) in sides.into_iter().flat_map(|old| sides.map(|new| (old, new))) {
            let outcome = decide([old, new], true, true);
            let shows_old = matches!(outcome, Outcome::Update | Outcome::Delete);
            let shows_new =
                matches!(outcome, Outcome::Update | Outcome::UpdateFromKey | Outcome::Insert);
            let deletes = matches!(outcome, Outcome::Delete | Outcome::DeleteOfKey);
            assert_eq!(shows_old, old == Some(Meets), "{old:?} {new:?}");
            assert_eq!(shows_new, new == Some(Meets), "{old:?} {new:?}");
            let may_have_row = matches!(old, Some(Meets | Unknown));
            assert_eq!(deletes, may_have_row && !shows_new, "{old:?} {new:?}");
        }
    }
}
