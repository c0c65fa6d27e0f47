//! Counts the events that were deleted before they were read.
//!
//! Invariant: only a proven loss counts. Between two versions of one entity, consecutive pages had
//! fewer events of its key than its `lastSeq` has grown. Another entity of the key can hide a loss,
//! but cannot feign one.

use std::collections::HashMap;

use postrider_core::PartitionId;

use crate::feed::page_cache::Page;

/// Above this many keys, all are forgotten, and a loss can go uncounted.
const MAX_KEYS: usize = 100_000;
/// Above this many readers, the one that knows the fewest keys is forgotten.
const MAX_READERS: usize = 1_024;

/// For each key: the id of its latest entity, and the highest `lastSeq` that the events explain.
type Entities = HashMap<String, (String, i64)>;

/// What each reader has seen, by its partition and the token at which it continues.
#[derive(Default)]
pub(crate) struct Gaps(HashMap<(PartitionId, String), Entities>);

impl Gaps {
    /// Follows a reader past a page, and returns the size of each gap that the page reveals.
    pub(crate) fn pass_page(&mut self, partition: &PartitionId, page: &Page) -> Vec<u64> {
        let mut known =
            self.0.remove(&(partition.clone(), page.before.clone())).unwrap_or_default();
        for event in page.changes.iter().filter(|change| change.event.is_some()) {
            if let Some((_, explained)) = event.key.as_ref().and_then(|key| known.get_mut(key)) {
                *explained = explained.saturating_add(1);
            }
        }
        // The rest of a full page's last batch may be on the next page.
        let last_key = page.changes.last().and_then(|last| last.key.as_ref());
        let mut gaps = Vec::new();
        for change in &page.changes {
            if let (Some(key), Some((id, last_seq))) = (&change.key, &change.entity)
                && !(page.is_full && Some(key) == last_key)
                && let Some((earlier, explained)) =
                    known.insert(key.clone(), (id.clone(), *last_seq))
                && earlier == *id
                && *last_seq > explained
            {
                gaps.push(last_seq.abs_diff(explained));
            }
        }
        self.0.entry((partition.clone(), page.after.clone())).or_insert(known);
        self.limit_memory();
        gaps
    }

    fn limit_memory(&mut self) {
        if self.0.values().map(HashMap::len).sum::<usize>() > MAX_KEYS {
            self.0.clear();
        }
        if self.0.len() > MAX_READERS
            && let Some((smallest, _)) = self.0.iter().min_by_key(|(_, known)| known.len())
        {
            let smallest = smallest.clone();
            self.0.remove(&smallest);
        }
    }
}
