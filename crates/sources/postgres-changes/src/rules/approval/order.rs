//! Works out which of a table's columns fit a place in a row of the log, without using any name.
//!
//! The log lists a table's columns in the order of their numbers. A new column gets a higher number
//! than all before it, and a dropped column never returns. So the table at the last approval before
//! a change, and the table now, limit how many values a row can have on each side of a column.
//!
//! Invariant: a column is ruled out only if the row has too few or too many values on one side of
//! it. So a value's true column always fits.
//!
//! That claim needs a column to be in the log for all its life or never, because the catalog does
//! not record when that changed. Two cases are outside it, and the manual names both:
//!
//! - If `init` has changed the publication's column list since the change, the row can lack columns
//!   that are counted here. Such a row has only the columns of the former list, which were approved
//!   then.
//! - A generated column can enter or leave the log, as with `DROP EXPRESSION`. If a name also moves
//!   between it and a private column before the sink has read the change, the private value can be
//!   taken for the other column's.

use std::ops::RangeInclusive;

use super::{Approval, PresentTable};

/// What is known of whether a change's row has a column.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// The row has it, because it existed before the change and still exists.
    Certain,
    /// It still exists, but may be newer than the change. If the row has a column with a higher
    /// number, then this one had been added too, so the row has it.
    OnceAdded,
    /// The row may have it or not.
    Unknown,
}

/// A column that the row may have, and how many values can then stand on each side of it.
struct Candidate {
    number: i16,
    values_before: RangeInclusive<usize>,
    values_after: RangeInclusive<usize>,
}

/// All columns that a change's row may have.
pub(super) struct ColumnOrder {
    candidates: Vec<Candidate>,
}

impl ColumnOrder {
    /// `before` is the last approval before the change. Without one, any column that the table has
    /// ever had may be in the row.
    pub(super) fn new(before: Option<&Approval>, present: &PresentTable) -> Self {
        let no_columns = Approval::default();
        let before = before.unwrap_or(&no_columns);
        let mut columns = Vec::new();
        for number in 1..=present.last_number {
            if let Some(presence) = find_presence(number, before, present) {
                columns.push((number, presence));
            }
        }
        let mut candidates = Vec::new();
        for (index, (number, _)) in columns.iter().enumerate() {
            let lower = &columns[..index];
            let higher = &columns[index + 1..];
            let least_before = count(lower, Presence::Certain) + count(lower, Presence::OnceAdded);
            let least_after = count(higher, Presence::Certain);
            candidates.push(Candidate {
                number: *number,
                values_before: least_before..=lower.len(),
                values_after: least_after..=higher.len(),
            });
        }
        Self { candidates }
    }

    /// Returns the numbers of the columns that fit the value at `index`, in a row of `length`
    /// values.
    pub(super) fn list_fitting(&self, index: usize, length: usize) -> Vec<i16> {
        let following = length - index - 1;
        let fitting = self.candidates.iter().filter(|candidate| {
            candidate.values_before.contains(&index) && candidate.values_after.contains(&following)
        });
        fitting.map(|candidate| candidate.number).collect()
    }
}

fn count(columns: &[(i16, Presence)], wanted: Presence) -> usize {
    columns.iter().filter(|(_, presence)| *presence == wanted).count()
}

/// Returns `None` if the row can't have the column with this number.
fn find_presence(number: i16, before: &Approval, present: &PresentTable) -> Option<Presence> {
    let is_old = before.has_in_shape(number);
    let is_new = before.is_older_than(number);
    match present.columns.get(&number) {
        Some(column) if column.is_published && is_old => Some(Presence::Certain),
        Some(column) if column.is_published && is_new => Some(Presence::OnceAdded),
        // The server has published this generated column neither at the approval nor now.
        Some(column) if !column.is_published && column.is_generated && !is_old => None,
        // The publication may have begun or ceased to send it after the change.
        Some(_) => Some(Presence::Unknown),
        // It was dropped since the approval, either before or after the change.
        None if is_old || is_new => Some(Presence::Unknown),
        // It was dropped before the approval.
        None => None,
    }
}
