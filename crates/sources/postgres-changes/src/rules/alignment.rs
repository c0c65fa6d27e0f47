//! Works out which of a table's columns each column in the log can be.
//!
//! The log lists a table's columns in the order of their numbers, but without the numbers. A number
//! is never used twice, and a new column gets a higher one than all before it.

/// A column that the table may have had at the time of a change.
pub(super) struct Candidate {
    pub(super) number: i16,
    /// Whether it still exists. The change then has it, if it has any later column.
    pub(super) is_present: bool,
    /// Whether it is known to be older than the change.
    pub(super) is_older: bool,
}

/// Returns, for each of the log's `count` columns, the candidates that it can be. Only alignments
/// count in which every column `fits` its candidate. `candidates` must be sorted by number.
pub(super) fn align(
    count: usize,
    candidates: &[Candidate],
    fits: impl Fn(usize, &Candidate) -> bool,
) -> Vec<Vec<&Candidate>> {
    let end = candidates.len();
    // `can_finish[i][c]` says whether the log's columns from `i` on fit the candidates from `c` on.
    let mut can_finish = vec![vec![false; end + 1]; count + 1];
    can_finish[count][end] = true;
    for (at, one) in candidates.iter().enumerate().rev() {
        can_finish[count][at] = can_finish[count][at + 1] && !(one.is_present && one.is_older);
        for index in 0..count {
            can_finish[index][at] = can_finish[index + 1][at + 1] && fits(index, one)
                || can_finish[index][at + 1] && !one.is_present;
        }
    }
    let mut found = vec![Vec::new(); count];
    // `is_next[i]` says whether the earlier candidates can account for exactly `i` columns.
    let mut is_next = vec![false; count + 1];
    is_next[0] = true;
    for (at, one) in candidates.iter().enumerate() {
        for index in (0..count).rev() {
            if is_next[index] && can_finish[index + 1][at + 1] && fits(index, one) {
                found[index].push(one);
                is_next[index + 1] = true;
            }
            is_next[index] &= !one.is_present;
        }
    }
    found
}
