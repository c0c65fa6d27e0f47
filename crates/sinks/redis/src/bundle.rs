//! Decides which events go together in one call of the script.
//!
//! Invariant: a key's events go in order, in one call or in consecutive calls.

use std::collections::HashMap;

use postrider_core::{Outcome, Record};
use redis::cluster_routing::Slot;

/// The most bytes in one `publish` call, and in one call of the script unless a single event has
/// more. While a script runs, the server does nothing else.
pub(crate) const BATCH_BYTES: usize = 4 << 20;

/// The most events in a bundle: a call of the script that several keys share. A call costs the
/// server as much as an event or two, and a full bundle blocks it for less than a millisecond.
const BUNDLE_RECORDS: usize = 128;
/// The most bytes in a call of the script that several keys share. A key with more gets calls of
/// its own.
const BUNDLE_BYTES: usize = 256 << 10;

/// Groups the event keys whose streams are in the same hash slot, and so may share a call of the
/// script. A key whose events go to several slots stays alone.
pub(crate) fn group_by_slot(
    chains: Vec<Vec<usize>>,
    find_slot: impl Fn(usize) -> Option<Slot>,
) -> Vec<Vec<Vec<usize>>> {
    let mut shared: HashMap<Slot, Vec<Vec<usize>>> = HashMap::new();
    let mut groups = Vec::new();
    for chain in chains {
        let mut slots = chain.iter().map(|index| find_slot(*index));
        match slots.next().flatten().filter(|first| slots.all(|slot| slot == Some(*first))) {
            Some(slot) => shared.entry(slot).or_default().push(chain),
            None => groups.push(vec![chain]),
        }
    }
    groups.extend(shared.into_values());
    groups
}

/// Groups the keys' events, in the given order, into bundles that each go in one call of the
/// script. A key with many events gets its own bundle.
pub(crate) fn group_into_bundles<'a>(
    chains: impl Iterator<Item = Vec<&'a Record>>,
) -> Vec<Vec<Vec<&'a Record>>> {
    let mut bundles: Vec<Vec<Vec<&Record>>> = Vec::new();
    let mut records = usize::MAX;
    let mut bytes = usize::MAX;
    for chain in chains {
        let own: usize = chain.iter().map(|record| record.event.cost_bytes()).sum();
        records = records.saturating_add(chain.len());
        bytes = bytes.saturating_add(own);
        match bundles.last_mut() {
            Some(last) if records <= BUNDLE_RECORDS && bytes <= BUNDLE_BYTES => last.push(chain),
            _ => {
                (records, bytes) = (chain.len(), own);
                bundles.push(vec![chain]);
            }
        }
    }
    bundles
}

/// Splits the outcomes of a call by key.
pub(crate) fn split_outcomes(outcomes: Vec<Outcome>, chains: &[Vec<&Record>]) -> Vec<Vec<Outcome>> {
    let mut outcomes = outcomes.into_iter();
    chains.iter().map(|chain| outcomes.by_ref().take(chain.len()).collect()).collect()
}

/// Returns how many of the first events fit in one call of the script.
pub(crate) fn count_fitting(records: &[&Record], limit: usize) -> usize {
    let mut bytes = 0;
    let fits = |record: &&&Record| {
        bytes += record.event.cost_bytes();
        bytes <= BATCH_BYTES
    };
    records.iter().take(limit).take_while(fits).count().max(1)
}
