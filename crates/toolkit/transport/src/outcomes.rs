//! Builds the result of `Sink::publish`: an outcome for each record.
//!
//! Invariant: after a record that was not delivered, the later records of its key are not sent, and
//! get `Outcome::HeldBack`.

use std::collections::HashSet;

use postrider_core::{Error, Outcome, Record, by_key};
use tokio::time::Instant;

/// A record's index in the slice that was passed to `Sink::publish`, and its outcome.
pub type Settled = (usize, Outcome);

/// Returns the outcomes of a `publish` call that sent nothing: each key's first record fails with
/// `error`, and its later records are `HeldBack`.
pub fn fail_call(records: &[Record], error: &Error) -> Vec<Outcome> {
    let mut keys = HashSet::new();
    let firsts = records.iter().map(|record| keys.insert(record.event.key()));
    firsts
        .map(|first| if first { Outcome::Failed(error.clone()) } else { Outcome::HeldBack })
        .collect()
}

/// Groups the records' indexes by key. Returns the indexes of all keys that occur once, and a list
/// of indexes for each key that occurs more often.
pub fn split_singles(records: &[Record]) -> (Vec<usize>, Vec<Vec<usize>>) {
    let mut keys = HashSet::with_capacity_and_hasher(records.len(), ahash::RandomState::new());
    if records.iter().all(|record| keys.insert(record.event.key())) {
        return ((0..records.len()).collect(), Vec::new());
    }
    let (singles, chains): (Vec<_>, _) =
        by_key(records).into_iter().partition(|indexes| indexes.len() == 1);
    (singles.concat(), chains)
}

/// Puts outcomes into the order of their records.
pub fn sort_outcomes(mut settled: Vec<Settled>) -> Vec<Outcome> {
    settled.sort_unstable_by_key(|(index, _)| *index);
    settled.into_iter().map(|(_, outcome)| outcome).collect()
}

/// Sends one key's records one after the other, until one is not delivered or `until` has passed.
///
/// `send` gets a record's index, and whether that record is the key's first. The first record is
/// sent even after `until`.
pub async fn send_in_turn<F: Future<Output = Outcome>>(
    indexes: Vec<usize>,
    until: Instant,
    send: impl Fn(usize, bool) -> F,
) -> Vec<Settled> {
    let mut settled: Vec<Settled> = Vec::with_capacity(indexes.len());
    for index in indexes {
        let may_send = settled.last().is_none_or(|(_, previous)| {
            matches!(previous, Outcome::Confirmed | Outcome::Duplicate) && Instant::now() < until
        });
        let is_first = settled.is_empty();
        let outcome = if may_send { send(index, is_first).await } else { Outcome::HeldBack };
        settled.push((index, outcome));
    }
    settled
}
