//! Applies an entry's `filter` to the changes in the log and to the chunks of snapshots.
//!
//! What lives here: what follows from a verdict, and evaluating many rows at once. What does not:
//! the SQL (`filter.rs` of the crate).
//! Invariant: no value of a row that fails the filter is sent, except the key in a delete. A row
//! that may meet it is sent or read again, or the stream waits. Batching changes no position.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_postgres_replication::pgoutput::{Message, OldRow, Relation, decode};
use postrider_postgres_replication::{Frame, Tuple, Value};
use postrider_postgres_session::Connection;
use tokio::time::{Instant, sleep};

use super::changes::Crossing;
use super::memory::{Judge, RowFilter};
use super::old_rows::is_known;
use super::schedule::RowSource;
use super::{ChangePart, Stream, describe_stray_message};
use crate::catalog::{ColumnInfo, PublishedTable, TableInfo};
use crate::codes;
use crate::config::{SnapshotMode, TableConfig};
use crate::filter::{self, FilterState, Predicate, Texts, Verdict};
use crate::session::state::{SnapshotStep, TableState};
use crate::snapshot::chunk::{self, CopyResult, RowQuery};
use crate::table::Table;

/// A batch takes no further row at this size, in bytes. The known verdicts of a table are forgotten
/// at the same size.
const BATCH_BYTES: usize = 1 << 20;
/// What a row of a batch costs beside its texts, in bytes.
const ROW_BYTES: usize = 96;
const RETRY_EVERY: Duration = Duration::from_millis(500);

/// The rows of one insert, update or delete.
#[derive(Clone, Copy)]
struct Rows<'a> {
    old: Option<&'a OldRow>,
    new: Option<&'a Tuple>,
    is_update: bool,
}

/// For the old and the new row: nothing if there is none, and no texts if a value is missing.
type Sides<T> = [Option<T>; 2];

impl<'a> Rows<'a> {
    /// Returns the new row, with the unchanged large values that the old one has.
    fn fill_new(self) -> Option<Vec<Value<'a>>> {
        let mut old = self.old.into_iter().flat_map(|old| old.values.values());
        let fill = |value: Value<'a>| match (value, old.next()) {
            (Value::Unchanged, Some(old)) if old != Value::Null => old,
            _ => value,
        };
        Some(self.new?.values().map(fill).collect())
    }

    /// `is_in_identity` says whether an update that changes the needed values has an old row.
    fn select(self, predicate: &Predicate, is_in_identity: bool) -> Sides<Option<Texts>> {
        let new = self.fill_new().map(|row| predicate.select(&row));
        let old = match self.old {
            None if self.is_update => Some(new.clone().flatten().filter(|_| is_in_identity)),
            None => None,
            Some(old) => {
                let values: Vec<_> = old.values.values().collect();
                let mut needed = predicate.indexes.iter().filter_map(|index| values.get(*index));
                Some(
                    predicate.select(&values).filter(|_| needed.all(|value| is_known(old, *value))),
                )
            }
        };
        [old, new]
    }
}

fn measure(texts: &Texts) -> usize {
    ROW_BYTES + texts.iter().flatten().map(String::len).sum::<usize>()
}

/// Returns the changes of a table among frames, until the log describes it anew.
fn list_changes(frames: &VecDeque<Frame>, id: u32) -> impl Iterator<Item = Message> {
    let messages = frames.iter().filter_map(move |frame| match frame {
        // A change and a description begin with a tag and the table's id.
        Frame::Data { payload, .. } if payload.get(1..5) == Some(&id.to_be_bytes()[..]) => {
            decode(payload.clone(), false).ok()
        }
        _ => None,
    });
    messages.take_while(|message| !matches!(message, Message::Relation { .. }))
}

fn to_rows(message: &Message) -> Option<Rows<'_>> {
    Some(match message {
        Message::Insert { new, .. } => Rows { old: None, new: Some(new), is_update: false },
        Message::Update { old, new, .. } => {
            Rows { old: old.as_ref(), new: Some(new), is_update: true }
        }
        Message::Delete { old, .. } => Rows { old: Some(old), new: None, is_update: false },
        _ => return None,
    })
}

fn describe_undecided(table: &Table, reason: &str) -> Error {
    Error::transient(format!(
        "table {:?} waits, because its filter {:?} can't be applied: {reason}; correct `filter` \
         in the [[source.table]] named {:?}, then run postrider init and postrider reload",
        table.schema.name,
        table.rule.filter.as_deref().unwrap_or_default(),
        table.rule.name
    ))
    .with_code(codes::TABLES_ENTRY)
}

impl Stream<'_> {
    /// Sends the events of an insert, update or delete, as far as the table's filter allows.
    pub(super) async fn filter_change(&mut self, id: u32, message: &Message) -> Result<()> {
        let rows = to_rows(message).ok_or_else(describe_stray_message)?;
        let built = self.described.get(&id).and_then(|described| described.table.as_ref());
        if built.is_some_and(|table| table.as_ref().is_none_or(|table| table.rule.filter.is_none()))
        {
            self.change(id, rows.old, rows.new, rows.is_update, Crossing::None).await
        } else {
            Box::pin(self.change_filtered(id, rows)).await
        }
    }

    async fn change_filtered(&mut self, id: u32, rows: Rows<'_>) -> Result<()> {
        use Verdict::{Meets, Raises, Unknown};
        let Rows { old, new, is_update } = rows;
        let Some((table, verdicts)) = self.wait_for_verdicts(id, rows).await? else {
            return self.change(id, old, new, is_update, Crossing::None).await;
        };
        // An update without an old row has kept its key.
        let bare = || {
            let values = old.map(|old| &old.values).or(new)?.clone();
            Some(OldRow { values, is_full: false })
        };
        match verdicts {
            [Some(Meets), Some(Meets)] => self.change(id, old, new, true, Crossing::None).await?,
            [Some(Unknown), Some(Meets)] => {
                self.change(id, old.and(bare()).as_ref(), new, true, Crossing::Unknown).await?;
            }
            [_, Some(Meets)] => self.change(id, old, new, false, Crossing::Enters).await?,
            [Some(Meets), _] if old.is_some() => {
                self.change(id, old, None, false, Crossing::None).await?;
            }
            [Some(Meets | Unknown), _] if table.has_key() => {
                self.change(id, bare().as_ref(), None, false, Crossing::Unknown).await?;
            }
            _ => drop(self.count_change()?),
        }
        for verdict in [Unknown, Raises] {
            if verdicts.contains(&Some(verdict)) {
                self.warn_of(&table, verdict);
            }
        }
        let is_wanted =
            table.rule.has_operation("insert") || is_update && table.rule.has_operation("update");
        if verdicts[1] == Some(Unknown) && is_wanted && self.is_part_new(ChangePart::Insert) {
            self.read_undecided(&table, rows).await?;
        }
        Ok(())
    }

    /// Has a row read from the table, where the filter can be decided.
    async fn read_undecided(&mut self, table: &Table, rows: Rows<'_>) -> Result<()> {
        // A later change of the key is noticed only by comparing it with this schema.
        let place =
            self.transaction.as_ref().map(|open| open.stamp(self.system, ChangePart::Schema).place);
        if !self.is_schema_sent(table.id) && place.is_some_and(|place| self.pages.is_new(place)) {
            self.send_schema_in_transaction(table).await?;
        }
        // A snapshot that has not begun may have read its first rows already.
        self.remove_from_chunk(table, None)?;
        let state = self.states.entry(table.id).or_default();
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

    fn warn_of(&mut self, table: &Table, verdict: Verdict) {
        let is_error = verdict == Verdict::Raises;
        if !self.filters.warned.insert((table.id, is_error)) {
            return;
        }
        let sink = self.pages.output.consumer.as_str();
        let detail = table.rule.filter.as_deref();
        let table = table.schema.name.as_str();
        if is_error {
            tracing::warn!(
                event = "changes_filter_failed",
                sink,
                table,
                detail,
                "the filter raises an error for some rows, which are not sent; the server's log \
                 has the error; correct the filter or the rows"
            );
        } else {
            tracing::warn!(
                event = "changes_filter_undecided",
                sink,
                table,
                detail,
                "the log lacks a value that the filter needs, so such rows get a delete with only \
                 their key, or are read again; run postrider doctor to check the replica identity"
            );
        }
    }

    /// Returns `None` if no filter applies. It waits while the filter does not fit the table.
    async fn wait_for_verdicts(
        &mut self,
        id: u32,
        rows: Rows<'_>,
    ) -> Result<Option<(Arc<Table>, Sides<Verdict>)>> {
        let open = self.transaction.as_ref().ok_or_else(describe_stray_message)?;
        if open.commit < self.pages.place.lsn {
            return Ok(None);
        }
        loop {
            let table = match self.find_built(id)? {
                Some(table) => table,
                None => Box::pin(self.build_described(id)).await?,
            };
            let Some(table) = table.filter(|table| table.rule.filter.is_some()) else {
                return Ok(None);
            };
            let described = self.described.get_mut(&id).ok_or_else(describe_stray_message)?;
            let kept = described.filter.take().filter(|kept| kept.condition == table.rule.filter);
            let compiled = match kept {
                Some(filter) => Ok(filter),
                None => Box::pin(self.compile_filter(&table)).await?,
            };
            let reason = match compiled {
                Err(reason) => reason,
                Ok(mut filter) => match self.decide(&mut filter, &table, rows).await? {
                    Err(reason) => reason,
                    Ok(verdicts) => {
                        self.described.entry(id).and_modify(|one| one.filter = Some(filter));
                        return Ok(verdicts.map(|verdicts| (table, verdicts)));
                    }
                },
            };
            Box::pin(self.wait_for_correction(&table, &reason)).await?;
        }
    }

    async fn wait_for_correction(&mut self, table: &Table, reason: &str) -> Result<()> {
        self.pages.flush().await?;
        self.pages.output.report(describe_undecided(table, reason));
        sleep(RETRY_EVERY).await;
        if Instant::now() >= self.poll_at {
            self.poll_catalog(false).await?;
        }
        Ok(())
    }

    /// Returns no verdicts if the server has filtered. The inner error is a reason to wait.
    async fn decide(
        &self,
        filter: &mut RowFilter,
        table: &Table,
        rows: Rows<'_>,
    ) -> Result<Result<Option<Sides<Verdict>>, String>> {
        let predicate = match &filter.judge {
            Judge::Relay(predicate) => predicate,
            Judge::Server => return Ok(Ok(None)),
            Judge::Nobody => {
                let sides = [rows.old.is_some() || rows.is_update, rows.new.is_some()];
                return Ok(Ok(Some(sides.map(|exists| exists.then_some(Verdict::Unknown)))));
            }
        };
        let relation = &self.described.get(&table.id).ok_or_else(describe_stray_message)?.relation;
        let is_in_identity =
            predicate.indexes.iter().all(|index| self.partitions.is_in_identity(relation, *index));
        let sides = rows.select(predicate, is_in_identity);
        if sides.iter().flatten().flatten().any(|texts| !filter.verdicts.contains_key(texts)) {
            if filter.bytes >= BATCH_BYTES {
                filter.verdicts.clear();
                filter.bytes = 0;
            }
            let later = list_changes(&self.filters.ahead, table.id)
                .filter_map(|message| Some(to_rows(&message)?.select(predicate, is_in_identity)));
            let mut batch = HashSet::new();
            let mut bytes = 0;
            for sides in std::iter::once(sides.clone()).chain(later) {
                for texts in sides.into_iter().flatten().flatten() {
                    let size = measure(&texts);
                    if !filter.verdicts.contains_key(&texts) && batch.insert(texts) {
                        bytes += size;
                    }
                }
                if bytes >= BATCH_BYTES {
                    break;
                }
            }
            let batch = Vec::from_iter(batch);
            match predicate.evaluate(self.shared.store.connections(), &batch).await? {
                Ok(verdicts) => filter.verdicts.extend(batch.into_iter().zip(verdicts)),
                Err(reason) => return Ok(Err(reason)),
            }
            filter.bytes += bytes;
        }
        let find = |texts: Option<Texts>| filter.verdicts.get(&texts?).copied();
        Ok(Ok(Some(sides.map(|side| side.map(|texts| find(texts).unwrap_or(Verdict::Unknown))))))
    }

    /// The inner error is a reason to wait.
    async fn compile_filter(&mut self, table: &Table) -> Result<Result<Box<RowFilter>, String>> {
        let now = self.shared.describe(&[table.id]).await?.pop();
        let state = self.bind_filter(table.id, &table.rule, now.as_ref()).await?;
        let connections = self.shared.store.connections();
        let entry = (&table.rule, &state);
        let relation = &self.described.get(&table.id).ok_or_else(describe_stray_message)?.relation;
        let judge = match (filter::compile(connections, entry, relation, now.as_ref()).await?, &now)
        {
            (Ok(predicate), _) => Ok(Judge::Relay(predicate)),
            // No correction could fit a table that is gone.
            (Err(_), None) => Ok(Judge::Nobody),
            (Err(reason), Some(facts)) => {
                self.find_other_judge(entry, relation, facts, reason).await?
            }
        };
        self.filters.is_in_use = true;
        Ok(judge.map(|judge| {
            Box::new(RowFilter {
                condition: table.rule.filter.clone(),
                judge,
                verdicts: HashMap::new(),
                bytes: 0,
            })
        }))
    }

    /// Finds out why the condition does not fit a description. The inner error is a reason to wait.
    async fn find_other_judge(
        &self,
        (rule, state): (&TableConfig, &FilterState),
        relation: &Relation,
        facts: &TableInfo,
        reason: String,
    ) -> Result<Result<Judge, String>> {
        let connections = self.shared.store.connections();
        let predicate = match filter::compile_present(connections, (rule, state), facts).await? {
            Ok(predicate) => predicate,
            Err(_) if state.is_adopted && filter::has_row_filter(connections, facts).await? => {
                return Ok(Ok(Judge::Server));
            }
            Err(reason) => return Ok(Err(reason)),
        };
        let is_logged = |column: &ColumnInfo| {
            relation
                .columns
                .iter()
                .any(|one| one.name == column.name && one.type_id == column.type_id)
        };
        let used = predicate.indexes.iter().filter_map(|index| facts.columns.get(*index));
        let missing: Vec<_> = used.filter(|column| !is_logged(column)).collect();
        let is_unlisted = |column: &&ColumnInfo| {
            !relation.columns.iter().any(|one| one.name == column.name)
                && !rule.has_column(&column.name)
        };
        Ok(match missing.iter().find(|one| !one.is_published && one.generated.is_empty()) {
            _ if missing.is_empty() => Err(reason),
            None if state.was_on_server && missing.iter().all(is_unlisted) => Ok(Judge::Server),
            None => Ok(Judge::Nobody),
            Some(_) if filter::has_row_filter(connections, facts).await? => Ok(Judge::Server),
            Some(column) => Err(format!("the publication does not send column {:?}", column.name)),
        })
    }

    /// Takes up a changed filter, and changes of the columns that it names.
    pub(super) async fn follow_filter(&mut self, member: &PublishedTable) -> Result<()> {
        let id = member.id;
        let find = |history| self.find_rule(id, [&member.name, &member.root], history);
        let Some(rule) = self.histories.get(&id).and_then(find) else { return Ok(()) };
        let is_known = |state: &TableState| {
            state.filter.as_ref().is_some_and(|filter| filter.condition == rule.filter)
                && (rule.filter.is_none()
                    || state.definition == member.definition && state.membership.is_some())
        };
        if self.states.get(&id).is_some_and(is_known) {
            return Ok(());
        }
        let rule = rule.into_owned();
        let mut now = None;
        if rule.filter.is_some() {
            now = self.shared.describe(&[id]).await?.pop();
        }
        self.bind_filter(id, &rule, now.as_ref()).await.map(drop)
    }

    /// Stores which columns the filter names, and starts a snapshot if other rows may meet it now.
    async fn bind_filter(
        &mut self,
        id: u32,
        rule: &TableConfig,
        now: Option<&TableInfo>,
    ) -> Result<FilterState> {
        let connections = self.shared.store.connections();
        let is_on_server = match now {
            Some(facts) => filter::has_row_filter(connections, facts).await?,
            None => false,
        };
        let present = now.map_or(&[][..], |facts| &facts.columns);
        let state = self.states.entry(id).or_default();
        let is_followed = state.membership.is_some();
        let mut filter = state.filter.clone().unwrap_or_default();
        // A release that stored no filter had it in the publication, whose change is noticed.
        let is_changed = filter.bind(rule.filter.as_deref(), present) && state.filter.is_some();
        filter.is_adopted |= is_on_server && state.filter.is_none();
        filter.was_on_server |= is_on_server || is_followed && state.filter.is_none();
        if state.filter.as_ref() == Some(&filter) {
            return Ok(filter);
        }
        state.filter = Some(filter.clone());
        let sink = self.pages.output.consumer.as_str();
        let table = state.first_name.as_str();
        for (old, new) in filter.list_renamed(present) {
            tracing::warn!(
                event = "changes_filter_renamed",
                sink,
                table,
                detail = format!("{old} is now {new}"),
                "the filter follows a renamed column; write the column's new name in `filter`"
            );
        }
        if is_changed && is_followed {
            tracing::info!(
                event = "changes_filter_changed",
                sink,
                table,
                "the table's filter has changed; with snapshot = \"never\", run postrider \
                 snapshot to send the rows that meet it now"
            );
            self.filters.warned.retain(|(table, _)| *table != id);
            if self.shared.config.snapshot != SnapshotMode::Never {
                self.restart_snapshot(id, false);
            }
        }
        self.save(id);
        Ok(filter)
    }

    /// Reads up to `limit` rows. Returns those that meet the filter and an operator's condition.
    pub(super) async fn copy_filtered(
        &mut self,
        connection: &Connection,
        (facts, table): (&TableInfo, &Table),
        (source, condition): (RowSource<'_>, Option<&str>),
        limit: usize,
    ) -> Result<CopyResult> {
        let predicate = self.compile_for_chunk(table, facts).await?;
        // One row's error fails the whole query, so the next attempt judges the rows one by one.
        let has_failed = self.snapshots.schedule_mut(table.id).failures > 0;
        let portable = predicate.as_ref().and_then(|one| one.portable.as_deref());
        let portable = portable.filter(|_| !has_failed);
        let predicate = predicate.as_ref().filter(|_| portable.is_none());
        let conditions = condition.into_iter().chain(portable).collect();
        let needed = predicate.map(|predicate| &predicate.indexes[..]);
        let query = RowQuery { facts, table, conditions, needed };
        let mut copied = match source {
            RowSource::Index(parts) => chunk::copy(connection, &query, parts, limit).await?,
            RowSource::Heap(cursor) => cursor.copy(connection, &query, limit).await?,
        };
        let Some(predicate) = predicate else { return Ok(copied) };
        let verdicts =
            predicate.evaluate(self.shared.store.connections(), &copied.texts.rows).await?;
        let verdicts = verdicts.map_err(|reason| describe_undecided(table, &reason))?;
        if verdicts.contains(&Verdict::Unknown) {
            return Err(Error::transient("a type was altered while the table was read"));
        }
        if verdicts.contains(&Verdict::Raises) {
            self.warn_of(table, Verdict::Raises);
        }
        copied.rows.retain(&Vec::from_iter(verdicts.iter().map(|one| *one == Verdict::Meets)));
        Ok(copied)
    }

    async fn compile_for_chunk(
        &self,
        table: &Table,
        facts: &TableInfo,
    ) -> Result<Option<Predicate>> {
        let Some(condition) = &table.rule.filter else { return Ok(None) };
        let stored = self.states.get(&table.id).and_then(|state| state.filter.clone());
        let mut state = stored.unwrap_or_default();
        state.bind(Some(condition), &facts.columns);
        let connections = self.shared.store.connections();
        let compiled = filter::compile_present(connections, (&table.rule, &state), facts).await?;
        match compiled {
            Err(_) if state.is_adopted && facts.filter.is_some() => Ok(None),
            other => other.map(Some).map_err(|reason| describe_undecided(table, &reason)),
        }
    }
}
