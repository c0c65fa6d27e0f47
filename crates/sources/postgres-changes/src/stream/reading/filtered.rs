//! Copies a chunk's rows from the server, and drops those that fail the table's filter.
//!
//! Invariant: every row that is returned has met the filter, either in the query or after it.

use postrider_core::{Error, Result};
use postrider_postgres_session::Connection;

use super::ChunkReader;
use crate::catalog::TableInfo;
use crate::filter::{self, Predicate, Verdict};
use crate::snapshot::chunk::{self, CopyResult, RowQuery};
use crate::snapshot::heap::HeapCursor;
use crate::stream::filter::describe_undecided;
use crate::table::Table;

/// Where the rows of a chunk come from.
pub(super) enum RowSource<'a> {
    /// The rows that meet these conditions, one condition after another, in key order.
    Index(&'a [String]),
    Heap(&'a mut HeapCursor),
}

impl ChunkReader<'_> {
    /// Reads up to `limit` rows. Returns those that meet the filter and an operator's condition.
    pub(super) async fn copy_filtered(
        &mut self,
        connection: &Connection,
        (info, table): (&TableInfo, &Table),
        (source, condition): (RowSource<'_>, Option<&str>),
        limit: usize,
    ) -> Result<CopyResult> {
        let predicate = self.compile_for_chunk(table, info).await?;
        // The query applies the filter itself if it can. But an error for one row fails the whole
        // query. So after a failure the filter is evaluated separately, which isolates that row.
        let has_failed = self.snapshots.schedule_mut(table.id).has_failed();
        let (in_query, separate) = match &predicate {
            Some(Predicate { portable: Some(sql), .. }) if !has_failed => (Some(&**sql), None),
            other => (None, other.as_ref()),
        };
        let conditions = condition.into_iter().chain(in_query).collect();
        let needed = separate.map(|predicate| &predicate.indexes[..]);
        let query = RowQuery { info, table, conditions, needed };
        let mut copied = match source {
            RowSource::Index(parts) => chunk::copy(connection, &query, parts, limit).await?,
            RowSource::Heap(cursor) => cursor.copy(connection, &query, limit).await?,
        };
        let Some(predicate) = separate else { return Ok(copied) };
        let verdicts =
            predicate.evaluate(self.shared.store.connections(), &copied.texts.rows).await?;
        let verdicts = verdicts.map_err(|reason| describe_undecided(table, &reason))?;
        if verdicts.contains(&Verdict::Unknown) {
            return Err(Error::transient("a type was altered while the table was read"));
        }
        if verdicts.contains(&Verdict::Raises) {
            self.filters.warn_once(table, Verdict::Raises, self.consumer);
        }
        copied.rows.retain(&Vec::from_iter(verdicts.iter().map(|one| *one == Verdict::Meets)));
        Ok(copied)
    }

    /// Returns `None` if the table has no filter, or if the publication's row filter stands in for
    /// one that no longer compiles. The chunk's query always applies that row filter.
    async fn compile_for_chunk(
        &self,
        table: &Table,
        info: &TableInfo,
    ) -> Result<Option<Predicate>> {
        let Some(condition) = &table.rule.filter else { return Ok(None) };
        let stored = self.states.get(&table.id).and_then(|state| state.filter.clone());
        let mut state = stored.unwrap_or_default();
        state.bind(Some(condition), &info.columns, &[].into());
        let connections = self.shared.store.connections();
        let compiled = filter::compile_present(connections, (&table.rule, &state), info).await?;
        match compiled {
            Err(_) if state.is_adopted && info.filter.is_some() => Ok(None),
            other => other.map(Some).map_err(|reason| describe_undecided(table, &reason)),
        }
    }
}
