//! Finds the events of a page that a reader has not read yet, and gives them their positions.
//!
//! Invariant: reading on from any of these positions skips no later event.

use postrider_core::{BatchLimit, Entry, Result};

use crate::CosmosStore;
use crate::feed::batch_order::sort_within_batches;
use crate::feed::change::Change;
use crate::feed::page_cache::Page;
use crate::feed::position::{FeedPosition, TokenPosition};

/// What a reader gets from one page.
pub(crate) struct Unread<'a> {
    pub(crate) entries: Vec<Entry>,
    /// The document of each entry.
    pub(crate) changes: Vec<&'a Change>,
    /// Where the reader continues.
    pub(crate) next: TokenPosition,
}

impl CosmosStore {
    /// Collects the unread events of `page` and of `rest`, which continues the page's last
    /// transactional batch, up to the limit.
    pub(crate) fn take_unread<'a>(
        &self,
        page: &'a Page,
        rest: &[&'a Change],
        from: &FeedPosition,
        limit: BatchLimit,
    ) -> Result<Unread<'a>> {
        let mut whole: Vec<&Change> = page.changes.iter().chain(rest.iter().copied()).collect();
        sort_within_batches(&mut whole);
        let list_fingerprints = |changes: &[&Change]| -> Vec<u64> {
            let wanted = changes.iter().filter(|change| change.seconds >= from.since());
            wanted.filter_map(|change| Some(change.event.as_ref()?.fingerprint)).collect()
        };
        let fingerprints = list_fingerprints(&whole);
        let read = from.find_read(&fingerprints);
        let mut next = from.move_to_token(&self.inner.container_rid, page.before.clone());
        next.enter_page(&fingerprints, &read);
        if self.may_follow_a_loss(page, &next) {
            // Each later outage begins at a later second, also within this page.
            next.overdue = next.overdue.max(next.find_unread_since().saturating_add(1));
        }
        if self.has_outlived_events(next.began, page.read_at, Some(&next)) {
            next.began = 0;
        }
        let mut entries = Vec::new();
        let mut changes = Vec::new();
        let mut bytes = 0;
        for change in whole.into_iter().filter(|change| change.seconds >= from.since()) {
            let Some(event) = &change.event else { continue };
            if read.has(event.fingerprint) {
                next.pass(event.fingerprint);
                continue;
            }
            bytes += event.cost_bytes();
            if entries.len() >= limit.records || (!entries.is_empty() && bytes > limit.bytes) {
                return Ok(Unread { entries, changes, next });
            }
            next.ordinal += 1;
            next.seconds = next.seconds.max(change.seconds);
            next.ttl = event.ttl.map_or(u32::MAX.into(), |ttl| ttl.as_secs());
            if event.is_readable() {
                (next.last, next.wants_oldest) = (event.fingerprint, false);
            }
            next.pass(event.fingerprint);
            entries.push(event.to_entry(next.write()?));
            changes.push(change);
        }
        next.scanned =
            page.changes.iter().map(|change| change.seconds).fold(next.scanned, u64::max);
        next.leave_page(page.after.clone(), &fingerprints, &list_fingerprints(rest));
        Ok(Unread { entries, changes, next })
    }
}
