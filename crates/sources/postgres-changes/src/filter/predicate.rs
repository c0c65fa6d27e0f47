//! Has the server evaluate a compiled condition for the values of many rows at once.
//!
//! Invariant: a row that makes the condition raise an error does not affect another row's verdict.
//! No message repeats a value of a row.

use postrider_core::{Error, Result};
use postrider_postgres_replication::Value;
use postrider_postgres_session::{Connections, ReadCell, only_row};
use tokio_postgres::Row;
use tokio_postgres::error::DbError;

use super::statement::{describe_refusal, run};

/// The server's functions that refuse a value from the log if its enum or composite type was
/// altered since.
const INPUT_ROUTINES: [&str; 2] = ["enum_in", "record_in"];

/// The values of one row that a condition needs.
pub(crate) type Texts = Vec<Option<String>>;

/// The values that a condition needs, for each row of a chunk.
#[derive(Default)]
pub(crate) struct NeededTexts {
    pub(crate) rows: Vec<Texts>,
    pub(crate) bytes: usize,
}

impl NeededTexts {
    pub(crate) fn push(&mut self, values: &[Value<'_>]) {
        let texts: Texts = values.iter().map(|value| to_text(*value).unwrap_or(None)).collect();
        self.bytes += texts.iter().flatten().map(String::len).sum::<usize>();
        self.rows.push(texts);
    }
}

/// The result of a condition for one row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Meets,
    /// The condition is false or NULL.
    Fails,
    /// The condition raised an error, so the row does not meet it.
    Raises,
    /// A value is missing or can't be read.
    Unknown,
}

/// A filter's condition, compiled for rows with one particular list of columns.
pub(crate) struct Predicate {
    /// The query. It takes an array for each needed value, after one that only counts the rows. It
    /// returns the numbers, from 1, of the rows that meet the condition.
    pub(super) sql: String,
    /// The index in a row of each value that the condition needs.
    pub(crate) indexes: Vec<usize>,
    /// The condition, if it means the same in a snapshot's query of the table itself.
    pub(crate) portable: Option<String>,
}

impl Predicate {
    /// Returns the values that the condition needs, or `None` if one of them is missing.
    pub(crate) fn select(&self, values: &[Value<'_>]) -> Option<Texts> {
        self.indexes.iter().map(|index| to_text(*values.get(*index)?).ok()).collect()
    }

    /// Returns a verdict for each row. The inner error says why the condition no longer compiles.
    pub(crate) async fn evaluate(
        &self,
        connections: &Connections,
        rows: &[Texts],
    ) -> Result<Result<Vec<Verdict>, String>> {
        let mut verdicts = vec![Verdict::Fails; rows.len()];
        // Each part is a slice of `rows`, with the index at which it starts.
        let mut parts = vec![(0, rows)];
        while let Some((start, part)) = parts.pop() {
            let error = match self.query(connections, part).await? {
                Ok(answer) => {
                    mark_meeting(&answer, &mut verdicts[start..start + part.len()])?;
                    continue;
                }
                Err(error) => error,
            };
            // If the query fails even without rows, the condition is at fault, not a value.
            if part.len() == rows.len()
                && let Err(error) = self.query(connections, &[]).await?
            {
                return describe_refusal(&error).map(Err);
            }
            if part.len() > 1 {
                // Halving the batch finds the rows that raise the error, so other rows get a
                // verdict.
                let (left, right) = part.split_at(part.len() / 2);
                parts.extend([(start + left.len(), right), (start, left)]);
            } else if let Some(verdict) = verdicts.get_mut(start) {
                *verdict = judge_error(&error)?;
            }
        }
        Ok(Ok(verdicts))
    }

    async fn query(
        &self,
        connections: &Connections,
        rows: &[Texts],
    ) -> Result<Result<Vec<Row>, DbError>> {
        let mut arrays = vec![vec![None; rows.len()]];
        let collect = |at: usize| -> Texts { rows.iter().map(|row| row[at].clone()).collect() };
        arrays.extend((0..self.indexes.len()).map(collect));
        run(connections, self.sql.clone(), arrays).await
    }
}

/// Sets the verdict of each row whose number is in the server's answer.
fn mark_meeting(answer: &[Row], verdicts: &mut [Verdict]) -> Result<()> {
    for number in only_row(answer)?.cell::<Vec<i64>>(0)? {
        let index = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
        let Some(verdict) = index.and_then(|index| verdicts.get_mut(index)) else {
            return Err(Error::corrupt("the server named an unknown row"));
        };
        *verdict = Verdict::Meets;
    }
    Ok(())
}

/// Returns the verdict for a single row whose query has failed. Fails if the query only timed out.
fn judge_error(error: &DbError) -> Result<Verdict> {
    describe_refusal(error)?;
    let is_unreadable = error.routine().is_some_and(|name| INPUT_ROUTINES.contains(&name));
    Ok(if is_unreadable { Verdict::Unknown } else { Verdict::Raises })
}

/// Returns a value's text, or `None` for NULL. Fails if the log has left the value out or cut it.
fn to_text(value: Value<'_>) -> Result<Option<String>, ()> {
    match value {
        Value::Null => Ok(None),
        Value::Text(text) => Ok(Some(String::from_utf8_lossy(text).into_owned())),
        Value::Unchanged | Value::Binary(_) | Value::Oversize { .. } => Err(()),
    }
}
