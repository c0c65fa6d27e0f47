//! Restores the order of the events within each transactional batch of a change feed page.
//!
//! Invariant: the events of one batch are sorted by their sequence numbers (`seq`). Events of
//! different batches keep the order that they have in the page.

use std::collections::HashMap;

use crate::feed::change::Change;

/// Returns a document's LSN, or else its timestamp. The documents of one batch share an LSN.
fn read_write_order(document: &Change) -> u64 {
    document.lsn.unwrap_or(document.seconds)
}

/// Returns whether two consecutive events of a key may belong to one transactional batch although
/// their timestamps differ. Timestamps are whole seconds, and a batch can be written across two
/// seconds.
fn may_share_batch(one: &Change, other: &Change) -> bool {
    let second = |document: &Change| {
        let has_entity = document.seq.is_some_and(|number| number > 0);
        (has_entity && document.lsn.is_none()).then_some(document.seconds)
    };
    matches!((second(one), second(other)), (Some(one), Some(other)) if one.abs_diff(other) <= 1)
}

/// Sorts the events of each transactional batch by their sequence numbers (`seq`), because the
/// service gives them no order. Events of different batches keep their order, because their numbers
/// may not be comparable. A batch that writes no entity has its own negative numbers, and a
/// recreated entity starts counting again. After a merge of ranges, documents of another key may
/// lie between those of one batch.
///
/// If the service gives no LSN, only the second of each write is known. A key's batches within one
/// second then differ only by the sign of their numbers. A batch can span two seconds, so events of
/// the same or neighbouring seconds are also sorted together if their numbers have no gap. This
/// misjudges one case: an entity that is recreated within that time, and whose new numbers end just
/// before its old ones begin.
pub(crate) fn sort_within_batches(documents: &mut [&Change]) {
    let mut by_key: HashMap<&str, Vec<EventLocation>> = HashMap::new();
    let mut run = 0;
    let mut before = None;
    for (at, &document) in documents.iter().enumerate() {
        let key = document.key.as_deref();
        run += usize::from(key != before);
        before = key;
        if document.seq.is_some() {
            by_key.entry(key.unwrap_or_default()).or_default().push(EventLocation { at, run });
        }
    }
    let chains = by_key.values().flat_map(|locations| group_by_batch(documents, locations));
    for chain in chains.collect::<Vec<_>>() {
        let mut sorted: Vec<&Change> = chain.iter().map(|at| documents[*at]).collect();
        sorted.sort_by_key(|document| document.seq);
        for (at, document) in chain.into_iter().zip(sorted) {
            documents[at] = document;
        }
    }
}

/// Where an event is in a page.
#[derive(Debug, Clone, Copy)]
struct EventLocation {
    at: usize,
    /// The index of the event's run. A run is a series of consecutive documents with the same key.
    run: usize,
}

/// Groups a key's events by the transactional batch that wrote them, and returns their indexes in
/// the page. Without an LSN, the batch is inferred from timestamps and sequence numbers.
fn group_by_batch(documents: &[&Change], locations: &[EventLocation]) -> Vec<Vec<usize>> {
    let document = |location: &EventLocation| documents[location.at];
    let is_negative =
        |location: &EventLocation| document(location).seq.is_some_and(|number| number < 0);
    let together = |a: &EventLocation, b: &EventLocation| {
        let side_by_side = a.run == b.run || document(a).lsn.is_some();
        side_by_side
            && read_write_order(document(a)) == read_write_order(document(b))
            && is_negative(a) == is_negative(b)
    };
    let close = |a: &EventLocation, b: &EventLocation| {
        together(a, b) || may_share_batch(document(a), document(b))
    };
    let numbered =
        |location: &EventLocation| (document(location).seq.unwrap_or_default(), location.at);
    let to_indexes =
        |nearby: &[EventLocation]| nearby.iter().map(|location| location.at).collect::<Vec<_>>();
    let mut all = Vec::new();
    for nearby in locations.chunk_by(close) {
        // An LSN identifies a batch exactly, whatever numbers its events have.
        if nearby.iter().all(|location| document(location).lsn.is_some()) {
            all.extend(nearby.chunk_by(together).map(to_indexes));
            continue;
        }
        let sequences = find_sequences(nearby.iter().map(numbered).collect());
        let whole =
            |group: &[EventLocation]| sequences.iter().any(|sequence| has_all(sequence, group));
        if nearby.chunk_by(together).all(whole) {
            all.extend(sequences);
            continue;
        }
        for nearby in nearby.chunk_by(|a, b| a.run == b.run) {
            match self::find_sequences(nearby.iter().map(numbered).collect()).len() {
                1 => all.push(to_indexes(nearby)),
                _ => all.extend(nearby.chunk_by(together).map(to_indexes)),
            }
        }
    }
    all
}

/// Returns whether `sequence`, a sorted list of page indexes, contains every event of `group`.
fn has_all(sequence: &[usize], group: &[EventLocation]) -> bool {
    group.iter().all(|location| sequence.binary_search(&location.at).is_ok())
}

/// Splits pairs of event number and page index into sequences of consecutive numbers, and returns
/// the sorted page indexes of each sequence. Returns nothing if a number occurs twice.
fn find_sequences(mut numbered: Vec<(i64, usize)>) -> Vec<Vec<usize>> {
    numbered.sort_unstable();
    if numbered.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        return Vec::new();
    }
    let follow = |one: &(i64, usize), next: &(i64, usize)| next.0 == one.0 + 1;
    let sequences = numbered.chunk_by(follow).map(|sequence| {
        let mut indexes: Vec<usize> = sequence.iter().map(|(_, at)| *at).collect();
        indexes.sort_unstable();
        indexes
    });
    sequences.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::feed::change::LSN;

    fn event(key: &str, second: u64, seq: i64) -> Value {
        json!({ "type": "domainEvent", "partitionKey": key, "_ts": second, "seq": seq })
    }

    fn sort_numbers(documents: Vec<Value>) -> Vec<i64> {
        let changes: Vec<_> = documents.into_iter().map(|one| Change::read_order(&one)).collect();
        let mut sorted = Vec::from_iter(&changes);
        sort_within_batches(&mut sorted);
        sorted.iter().filter_map(|change| change.seq).collect()
    }

    #[test]
    fn only_events_of_one_batch_are_put_in_order() {
        let entity = json!({ "type": "order", "partitionKey": "k", "_ts": 1, "lastSeq": 3 });
        let batch = vec![event("k", 1, 3), entity, event("k", 1, 1), event("k", 1, 2)];
        assert_eq!(sort_numbers(batch), [1, 2, 3]);
        // Two batches without an entity: each has its own numbers.
        let twice =
            vec![event("k", 1, -1), event("k", 1, -2), event("k", 2, -1), event("k", 2, -3)];
        assert_eq!(sort_numbers(twice), [-2, -1, -3, -1]);
        // A batch with the entity, and then a batch without it.
        assert_eq!(
            sort_numbers(vec![event("k", 1, 1), event("k", 1, -1), event("k", 1, -2)]),
            [1, -2, -1]
        );
        // The entity was deleted and created again.
        assert_eq!(sort_numbers(vec![event("k", 1, 6), event("k", 2, 1)]), [6, 1]);
        // One batch, written across the end of a second.
        assert_eq!(
            sort_numbers(vec![event("k", 2, 7), event("k", 2, 8), event("k", 1, 6)]),
            [6, 7, 8]
        );
        assert_eq!(
            sort_numbers(vec![event("k", 2, 8), event("k", 1, 6), event("k", 2, 7)]),
            [6, 7, 8]
        );
        assert_eq!(sort_numbers(vec![event("k", 5, 8), event("k", 1, 7)]), [8, 7]);
        // A document of another key lies within the batch, as after a merge.
        assert_eq!(
            sort_numbers(vec![event("k", 1, 2), event("l", 1, 9), event("k", 1, 1)]),
            [1, 9, 2]
        );
        let both = [("k", 3), ("l", 2), ("k", 1), ("l", 1), ("k", 2)];
        let both = both.map(|(key, number)| event(key, 1, number));
        assert_eq!(sort_numbers(both.to_vec()), [1, 1, 2, 2, 3]);
        // The entity was created again, after a document of another key. The batches keep their
        // order.
        let anew = [("k", 5), ("k", 6), ("l", 9), ("k", 2), ("k", 1)];
        let anew = anew.map(|(key, number)| event(key, 1, number));
        assert_eq!(sort_numbers(anew.to_vec()), [5, 6, 9, 1, 2]);
        let anew = [("k", 2), ("k", 1), ("l", 9), ("k", 3), ("k", 2), ("k", 1)];
        let anew = anew.map(|(key, number)| event(key, 1, number));
        assert_eq!(sort_numbers(anew.to_vec()), [1, 2, 9, 1, 2, 3]);
        // Without an entity, the documents in between separate the batches.
        let alone = [("k", -1), ("k", -2), ("l", 9), ("k", -1)];
        let alone = alone.map(|(key, number)| event(key, 1, number));
        assert_eq!(sort_numbers(alone.to_vec()), [-2, -1, 9, -1]);
    }

    #[test]
    fn the_number_of_a_change_tells_batches_apart() {
        let mut documents = vec![event("k", 1, -1), event("k", 1, -2), event("k", 1, -1)];
        for (document, change) in documents.iter_mut().zip([7, 7, 8]) {
            document[LSN] = json!(change);
        }
        assert_eq!(sort_numbers(documents), [-2, -1, -1]);
        // Two interleaved batches of different keys, which had the same LSN before their ranges
        // merged.
        let both = [("k", -1), ("l", -1), ("k", -2), ("l", -2)];
        let mut both = both.map(|(key, number)| event(key, 1, number)).to_vec();
        both.iter_mut().for_each(|document| document[LSN] = json!(7));
        assert_eq!(sort_numbers(both), [-2, -2, -1, -1]);
        // Interleaved batches again, with a gap in the numbers of one key.
        let both = [("k", 5), ("l", 9), ("k", 3)];
        let mut both = both.map(|(key, number)| event(key, 1, number)).to_vec();
        both.iter_mut().for_each(|document| document[LSN] = json!(7));
        assert_eq!(sort_numbers(both), [3, 9, 5]);
    }
}
