//! Selects dead letters by cause, type and time, and groups them by key or by cause.
//!
//! Invariant: it reads no payload, its time and memory are bounded, and it says if it ends early.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use anyhow::Result;
use postrider_core::DeadLetterState::{Skipped, Waiting};
use postrider_core::{DeadLetterFilter, DeadLetterHead, DeadLetterId, Timestamp};
use postrider_host::error::SourceContext;
use tokio::time::Instant;

use crate::call::Call;
use crate::params::Params;

/// Rows on one page.
pub(crate) const PAGE_SIZE: usize = 25;
/// Dead letters in one read, and in one change.
pub(crate) const CHUNK: usize = 1_000;
/// A caller keeps 8 bytes of each dead letter, so this is a few megabytes.
const MAX_CHUNKS: usize = 400;
/// A third of the time that a request may take.
const BUDGET: Duration = Duration::from_secs(10);
/// A reason can hold a number, so there may be as many causes as dead letters.
const MAX_CAUSES: usize = 1_000;

/// The dead letters that a request means.
#[derive(Default, PartialEq)]
pub(crate) struct Selection {
    /// The part that a store can apply.
    pub(crate) filter: DeadLetterFilter,
    cause: Option<String>,
    event_type: Option<String>,
    from: Option<Timestamp>,
    to: Option<Timestamp>,
}

impl Selection {
    pub(crate) fn read(params: &Params) -> Result<Self> {
        Ok(Self {
            filter: DeadLetterFilter {
                ids: params.parse_all("id")?.into_iter().map(DeadLetterId::new).collect(),
                consumer: params.parse("sink")?,
                key: params.parse("key")?,
                state: params.parse("state")?,
            },
            cause: params.get("cause").map(str::to_lowercase),
            event_type: params.parse("type")?,
            from: params.parse_time("from")?,
            to: params.parse_time("to")?,
        })
    }

    /// Returns whether `filter` alone would select too much.
    pub(crate) fn needs_scan(&self) -> bool {
        *self != Self { filter: self.filter.clone(), ..Self::default() }
    }

    /// Judges a dead letter that has the filter's number, sink and key.
    pub(crate) fn is_match(&self, head: &DeadLetterHead) -> bool {
        let event_type = head.event_type.as_ref().map(|name| name.as_str());
        self.filter.state.is_none_or(|state| head.state == state)
            && self.from.is_none_or(|from| head.parked_at >= from)
            && self.to.is_none_or(|to| head.parked_at <= to)
            && self.event_type.as_deref().is_none_or(|name| event_type == Some(name))
            && self.cause.as_ref().is_none_or(|part| head.reason.to_lowercase().contains(part))
    }
}

/// Visits the matching dead letters, oldest first. Returns whether it reached the last one.
pub(crate) async fn scan(
    call: &Call,
    filter: &DeadLetterFilter,
    mut visit: impl FnMut(DeadLetterHead),
) -> Result<bool> {
    let deadline = Instant::now() + BUDGET;
    let mut after = None;
    for _ in 0..MAX_CHUNKS {
        let heads = call.store()?.dead_letters.list_heads(filter, after, CHUNK).await;
        let heads = heads.source_context("list dead letters")?;
        let Some(last) = heads.last() else { return Ok(true) };
        after = Some(last.id);
        heads.into_iter().for_each(&mut visit);
        if Instant::now() >= deadline {
            break;
        }
    }
    Ok(false)
}

/// Dead letters of one sink that share a key or a cause.
pub(crate) struct Group {
    /// The number of the oldest one.
    pub(crate) first: DeadLetterId,
    /// The one that stands for all: the one that blocks its key, or the newest of its cause.
    pub(crate) shown: DeadLetterHead,
    pub(crate) count: u64,
    /// Those of its key that wait behind `shown`, selected or not.
    pub(crate) waiting: u64,
}

impl Group {
    fn new(head: DeadLetterHead) -> Self {
        Self { first: head.id, shown: head, count: 1, waiting: 0 }
    }
}

/// Collects one page of groups.
#[derive(Default)]
pub(crate) struct Groups {
    /// The hashes of all groups, also those of other pages.
    seen: HashSet<u64>,
    kept: HashMap<u64, Group>,
}

impl Groups {
    /// Keeps one more than a page of the keys that begin after the number `after`.
    pub(crate) fn add_by_key(&mut self, head: DeadLetterHead, is_match: bool, after: u64) {
        // An unreadable event without a key blocks no other.
        let hash = compute_hash((&head.consumer, head.key.as_ref().ok_or(head.id)));
        if let Some(group) = self.kept.get_mut(&hash) {
            group.count += u64::from(is_match);
            if is_match && group.shown.state == Skipped && head.state != Skipped {
                group.shown = head;
            } else if head.state == Waiting {
                group.waiting += 1;
            }
        } else if is_match
            && self.seen.insert(hash)
            && head.id.get() > after
            && self.kept.len() <= PAGE_SIZE
        {
            self.kept.insert(hash, Group::new(head));
        }
    }

    pub(crate) fn add_by_cause(&mut self, head: DeadLetterHead) {
        let hash = compute_hash((&head.consumer, &head.reason));
        if let Some(group) = self.kept.get_mut(&hash) {
            group.count += 1;
            group.shown = head;
        } else if self.seen.insert(hash) && self.kept.len() < MAX_CAUSES {
            self.kept.insert(hash, Group::new(head));
        }
    }

    /// Returns the number of all groups, and the kept ones, oldest first.
    pub(crate) fn finish(self) -> (u64, Vec<Group>) {
        let mut kept: Vec<_> = self.kept.into_values().collect();
        kept.sort_by_key(|group| group.first);
        (self.seen.len() as u64, kept)
    }
}

fn compute_hash(value: impl std::hash::Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
