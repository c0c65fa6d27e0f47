//! Compiles a `[[source.table]]` rule's `filter` for the log's rows, and evaluates it for many rows
//! at once.
//!
//! Invariant: rows that have arrived but are not sent yet are evaluated early. That changes no
//! event's position.

use std::collections::{HashMap, HashSet, VecDeque};

use postrider_core::{ConsumerName, Error, Result};
use postrider_postgres_replication::pgoutput::{Message, OldRow, Relation, decode};
use postrider_postgres_replication::{Frame, Lsn, Tuple, Value};
use postrider_postgres_session::Connections;

use super::old_rows::is_known;
use super::relations::Relations;
use crate::catalog::{ColumnInfo, TableInfo};
use crate::codes;
use crate::config::TableConfig;
use crate::filter::{self, FilterState, Predicate, Texts, Verdict};
use crate::table::Table;

/// The most frames that are read ahead, so that one query can evaluate the filter for many rows.
/// They have arrived already, so they cost no more memory.
const AHEAD_FRAMES: usize = 4_096;
/// The size in bytes at which one query that evaluates a filter takes no further row. A table's
/// cache of verdicts is emptied at the same size.
const BATCH_BYTES: usize = 1 << 20;
/// The memory that a row of a batch takes in addition to its texts, in bytes.
const ROW_BYTES: usize = 96;

/// The rows of one insert, update or delete.
#[derive(Clone, Copy)]
pub(super) struct Rows<'a> {
    pub(super) old: Option<&'a OldRow>,
    pub(super) new: Option<&'a Tuple>,
    pub(super) is_update: bool,
}

/// One value for the old row and one for the new row; `None` if the change has no such row.
pub(super) type Sides<T> = [Option<T>; 2];

impl<'a> Rows<'a> {
    /// Returns the new row, with its unchanged large values filled in from the old row.
    pub(super) fn fill_new(self) -> Option<Vec<Value<'a>>> {
        let mut old = self.old.into_iter().flat_map(|old| old.values.values());
        let fill = |value: Value<'a>| match (value, old.next()) {
            (Value::Unchanged, Some(old)) if old != Value::Null => old,
            _ => value,
        };
        Some(self.new?.values().map(fill).collect())
    }

    /// Returns the values that the predicate needs of each row. `is_in_identity` says whether the
    /// log has an old row for each update that changes those values.
    fn select(self, predicate: &Predicate, is_in_identity: bool) -> Sides<Needed> {
        let select =
            |row: &[Value<'_>]| predicate.select(row).map_or(Needed::Missing, Needed::Known);
        let new = self.fill_new().map(|row| select(&row));
        let old = match self.old {
            None if !self.is_update => None,
            // The update has no old row, so it has not changed these values.
            None if is_in_identity => new.clone().or(Some(Needed::Missing)),
            None => Some(Needed::Missing),
            Some(old) => {
                let values: Vec<_> = old.values.values().collect();
                let mut needed = predicate.indexes.iter().filter_map(|index| values.get(*index));
                let is_complete = needed.all(|value| is_known(old, *value));
                Some(if is_complete { select(&values) } else { Needed::Missing })
            }
        };
        [old, new]
    }
}

/// The values that a predicate needs of one row.
#[derive(Clone)]
enum Needed {
    Known(Texts),
    /// The log lacks one of them.
    Missing,
}

fn list_texts(sides: &Sides<Needed>) -> impl Iterator<Item = &Texts> {
    sides.iter().filter_map(|side| match side {
        Some(Needed::Known(texts)) => Some(texts),
        Some(Needed::Missing) | None => None,
    })
}

/// Returns the distinct rows of the first `changes` that have no verdict yet, and their size in
/// bytes. It always takes the rows of the first change.
fn gather_batch(
    changes: impl Iterator<Item = Sides<Needed>>,
    verdicts: &HashMap<Texts, Verdict>,
) -> (Vec<Texts>, usize) {
    let mut batch = HashSet::new();
    let mut bytes = 0;
    for sides in changes {
        for side in sides {
            let Some(Needed::Known(texts)) = side else { continue };
            let size = measure(&texts);
            if !verdicts.contains_key(&texts) && batch.insert(texts) {
                bytes += size;
            }
        }
        if bytes >= BATCH_BYTES {
            break;
        }
    }
    (Vec::from_iter(batch), bytes)
}

fn measure(texts: &Texts) -> usize {
    ROW_BYTES + texts.iter().flatten().map(String::len).sum::<usize>()
}

/// Returns a table's changes among `frames`, up to the next `Relation` message for that table.
fn list_changes(frames: &VecDeque<Frame>, id: u32) -> impl Iterator<Item = Message> {
    let messages = frames.iter().filter_map(move |frame| match frame {
        // Both a change and a description begin with a one-byte tag and the table's id.
        Frame::Data { payload, .. } if payload.get(1..5) == Some(&id.to_be_bytes()[..]) => {
            decode(payload.clone(), false).ok()
        }
        _ => None,
    });
    messages.take_while(|message| !matches!(message, Message::Relation { .. }))
}

pub(super) fn to_rows(message: &Message) -> Option<Rows<'_>> {
    Some(match message {
        Message::Insert { new, .. } => Rows { old: None, new: Some(new), is_update: false },
        Message::Update { old, new, .. } => {
            Rows { old: old.as_ref(), new: Some(new), is_update: true }
        }
        Message::Delete { old, .. } => Rows { old: Some(old), new: None, is_update: false },
        _ => return None,
    })
}

pub(super) fn describe_undecided(table: &Table, reason: &str) -> Error {
    Error::transient(format!(
        "table {:?} waits, because its filter {:?} can't be applied: {reason}",
        table.schema.name,
        table.rule.filter.as_deref().unwrap_or_default()
    ))
    .with_remedy(format!(
        "correct `filter` in the [[source.table]] named {:?}, then run postrider init and \
         postrider reload",
        table.rule.name
    ))
    .with_code(codes::TABLES_ENTRY)
}

/// What evaluates the filter for a table's rows, as one `Relation` message describes them.
enum Evaluator {
    Relay(Predicate),
    /// The publication has filtered the rows already, by a column that the relay can't find.
    Server,
    /// Nothing can evaluate the filter, for example because the rows are older than a column that
    /// it names.
    Undecidable,
}

/// A filter, compiled for the log's description of a table.
pub(super) struct RowFilter {
    condition: Option<String>,
    evaluator: Evaluator,
    /// A cache of verdicts. The condition is immutable, so equal values have the same verdict.
    verdicts: HashMap<Texts, Verdict>,
    bytes: usize,
    /// [`FilterState::replaced`], as far as those conditions fit this description.
    replaced: Vec<(Lsn, Self)>,
}

impl RowFilter {
    fn new(condition: Option<String>, evaluator: Evaluator) -> Self {
        Self { condition, evaluator, verdicts: HashMap::new(), bytes: 0, replaced: Vec::new() }
    }

    /// Returns whether the filter was compiled from the table's current condition.
    pub(super) fn is_for(&self, table: &Table) -> bool {
        self.condition == table.rule.filter
    }
}

/// Evaluates the filters of all tables, and holds the frames that are read ahead for that.
#[derive(Default)]
pub(crate) struct RowFilters {
    /// The frames that have arrived after the frame that is being applied.
    pub(crate) ahead: VecDeque<Frame>,
    /// Whether any filter was compiled in this session. Until then, no frame is read ahead.
    is_in_use: bool,
    /// The warnings that were logged: the table, and whether its filter raised an error.
    warnings: HashSet<(u32, bool)>,
}

impl RowFilters {
    /// Returns whether another frame should be read ahead.
    pub(crate) fn has_room(&self) -> bool {
        self.is_in_use
            && self.ahead.len() < AHEAD_FRAMES
            && !matches!(self.ahead.back(), Some(Frame::End))
    }

    pub(super) fn reset_warnings(&mut self, id: u32) {
        self.warnings.retain(|(table, _)| *table != id);
    }

    pub(super) fn warn_once(&mut self, table: &Table, verdict: Verdict, sink: &ConsumerName) {
        let is_error = verdict == Verdict::Raises;
        if !self.warnings.insert((table.id, is_error)) {
            return;
        }
        let sink = sink.as_str();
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
                 their key, or are read again; run ALTER TABLE … REPLICA IDENTITY FULL"
            );
        }
    }

    /// Returns the verdicts for the old and new row of a change that commits at the LSN `commit`,
    /// or `None` if the server has filtered them. The inner error says why the stream must wait.
    pub(super) async fn decide(
        &self,
        filter: &mut RowFilter,
        table: &Table,
        (rows, commit): (Rows<'_>, Lsn),
        relations: &Relations,
        connections: &Connections,
    ) -> Result<Result<Option<Sides<Verdict>>, String>> {
        let mut found = self.evaluate(filter, table, rows, relations, connections).await?;
        for (_, earlier) in filter.replaced.iter_mut().filter(|(until, _)| commit < *until) {
            let Ok(Some(verdicts)) = &mut found else { break };
            let others = self.evaluate(earlier, table, rows, relations, connections).await?;
            let others = others.ok().flatten().unwrap_or_default();
            for (verdict, other) in verdicts.iter_mut().zip(others) {
                let may_meet = matches!(verdict, Some(Verdict::Meets | Verdict::Unknown));
                if may_meet && other.is_some_and(|other| other != Verdict::Meets) {
                    *verdict = other;
                }
            }
        }
        Ok(found)
    }

    /// Applies one condition. Rows that were read ahead are evaluated in the same query.
    async fn evaluate(
        &self,
        filter: &mut RowFilter,
        table: &Table,
        rows: Rows<'_>,
        relations: &Relations,
        connections: &Connections,
    ) -> Result<Result<Option<Sides<Verdict>>, String>> {
        let predicate = match &filter.evaluator {
            Evaluator::Relay(predicate) => predicate,
            Evaluator::Server => return Ok(Ok(None)),
            Evaluator::Undecidable => {
                let sides = [rows.old.is_some() || rows.is_update, rows.new.is_some()];
                return Ok(Ok(Some(sides.map(|exists| exists.then_some(Verdict::Unknown)))));
            }
        };
        let relation = relations.get(table.id)?;
        let is_in_identity =
            predicate.indexes.iter().all(|at| relations.partitions.is_in_identity(relation, *at));
        let sides = rows.select(predicate, is_in_identity);
        if list_texts(&sides).any(|texts| !filter.verdicts.contains_key(texts)) {
            if filter.bytes >= BATCH_BYTES {
                filter.verdicts.clear();
                filter.bytes = 0;
            }
            let later = list_changes(&self.ahead, table.id)
                .filter_map(|message| Some(to_rows(&message)?.select(predicate, is_in_identity)));
            let changes = std::iter::once(sides.clone()).chain(later);
            let (batch, bytes) = gather_batch(changes, &filter.verdicts);
            match predicate.evaluate(connections, &batch).await? {
                Ok(verdicts) => filter.verdicts.extend(batch.into_iter().zip(verdicts)),
                Err(reason) => return Ok(Err(reason)),
            }
            filter.bytes += bytes;
        }
        let judge = |needed: Needed| match needed {
            Needed::Known(texts) => {
                filter.verdicts.get(&texts).copied().unwrap_or(Verdict::Unknown)
            }
            Needed::Missing => Verdict::Unknown,
        };
        Ok(Ok(Some(sides.map(|side| side.map(judge)))))
    }

    /// Compiles the filter for the log's description of a table. The inner error says why the
    /// filter does not fit, which makes the stream wait.
    pub(super) async fn compile(
        &mut self,
        connections: &Connections,
        entry: (&TableConfig, &FilterState),
        relation: &Relation,
        current: Option<&TableInfo>,
    ) -> Result<Result<Box<RowFilter>, String>> {
        let evaluator =
            match (filter::compile(connections, entry, relation, current).await?, current) {
                (Ok(predicate), _) => Ok(Evaluator::Relay(predicate)),
                // The table is gone, so no correction of the filter could make it fit.
                (Err(_), None) => Ok(Evaluator::Undecidable),
                (Err(reason), Some(info)) => {
                    find_other_evaluator(connections, entry, relation, info, reason).await?
                }
            };
        self.is_in_use = true;
        let (rule, state) = entry;
        let mut filter = match evaluator {
            Ok(evaluator) => RowFilter::new(rule.filter.clone(), evaluator),
            Err(reason) => return Ok(Err(reason)),
        };
        for (until, earlier) in &state.replaced {
            let rule = TableConfig { filter: earlier.condition.clone(), ..rule.clone() };
            // A condition does not fit the rows from after the migration that has outdated it.
            let compiled = filter::compile(connections, (&rule, earlier), relation, current);
            if let Ok(predicate) = compiled.await? {
                let earlier = RowFilter::new(rule.filter, Evaluator::Relay(predicate));
                filter.replaced.push((Lsn(*until), earlier));
            }
        }
        Ok(Ok(Box::new(filter)))
    }
}

/// Chooses the evaluator when the condition does not compile for the log's description of a table.
/// The inner error says why the stream must wait.
async fn find_other_evaluator(
    connections: &Connections,
    (rule, state): (&TableConfig, &FilterState),
    relation: &Relation,
    info: &TableInfo,
    reason: String,
) -> Result<Result<Evaluator, String>> {
    let predicate = match filter::compile_present(connections, (rule, state), info).await? {
        Ok(predicate) => predicate,
        Err(_) if state.is_adopted && filter::has_row_filter(connections, info).await? => {
            return Ok(Ok(Evaluator::Server));
        }
        Err(reason) => return Ok(Err(reason)),
    };
    // The condition fits the table as it is now, so find the columns that the log lacks.
    let find_logged =
        |column: &ColumnInfo| relation.columns.iter().find(|one| one.name == column.name);
    let used = predicate.indexes.iter().filter_map(|index| info.columns.get(*index));
    let missing = Vec::from_iter(
        used.filter(|column| find_logged(column).is_none_or(|one| one.type_id != column.type_id)),
    );
    if missing.is_empty() {
        return Ok(Err(reason));
    }
    // The publication's column list leaves a column out, so only the server can apply the filter.
    if let Some(column) = missing.iter().find(|one| !one.is_published && one.generated.is_empty()) {
        return Ok(if filter::has_row_filter(connections, info).await? {
            Ok(Evaluator::Server)
        } else {
            Err(format!("the publication does not send column {:?}", column.name))
        });
    }
    // The change may date from when the server applied both the filter and a column list. If not,
    // it is older than the columns or their types.
    let was_unlisted =
        |column: &&ColumnInfo| find_logged(column).is_none() && !rule.has_column(&column.name);
    let was_filtered = state.was_on_server && missing.iter().all(was_unlisted);
    Ok(Ok(if was_filtered { Evaluator::Server } else { Evaluator::Undecidable }))
}
