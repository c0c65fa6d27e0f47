//! Selects dead letters by cause, type and time, and groups them by key or by cause.
//!
//! Invariant: reading through the dead letters (`scan`) loads no payload, is bounded in time and
//! memory, and reports if it ends early.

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

/// The number of rows on one page of the list.
pub(crate) const PAGE_SIZE: usize = 25;
/// The number of dead letters that one query reads or changes.
pub(crate) const CHUNK: usize = 1_000;
/// The most queries, of `CHUNK` dead letters each, that one call of `scan` makes. A caller keeps 8
/// bytes for each dead letter, which adds up to a few megabytes.
const MAX_CHUNKS: usize = 400;
/// The time limit for reading through the dead letters in `scan`: a third of a request's timeout.
const BUDGET: Duration = Duration::from_secs(10);
/// The most groups that are kept when dead letters are grouped by the text of their reason. A
/// reason may contain a number, so every dead letter could form its own group.
const MAX_CAUSES: usize = 1_000;

/// The criteria by which a request selects dead letters.
#[derive(Default, PartialEq)]
pub(crate) struct Selection {
    /// The criteria that the store can apply in its query. For the others, the console must read
    /// through the dead letters itself.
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

    /// Returns whether the selection has a cause, a type or a time range. The store cannot filter
    /// by those, so the console must read through the dead letters itself.
    pub(crate) fn needs_scan(&self) -> bool {
        *self != Self { filter: self.filter.clone(), ..Self::default() }
    }

    /// Returns whether a dead letter matches. The store must have matched its id, sink and key
    /// already.
    pub(crate) fn is_match(&self, head: &DeadLetterHead) -> bool {
        let event_type = head.event_type.as_ref().map(|name| name.as_str());
        self.filter.state.is_none_or(|state| head.state == state)
            && self.from.is_none_or(|from| head.parked_at >= from)
            && self.to.is_none_or(|to| head.parked_at <= to)
            && self.event_type.as_deref().is_none_or(|name| event_type == Some(name))
            && self.cause.as_ref().is_none_or(|part| head.reason.to_lowercase().contains(part))
    }
}

/// Calls `visit` for each dead letter that matches the filter, oldest first. Returns `false` if it
/// stopped early because of its limit on time or on the number of queries.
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
    /// The id of the group's oldest dead letter.
    pub(crate) first: DeadLetterId,
    /// The dead letter that represents the group: the one that blocks the key, or the newest one
    /// with the cause.
    pub(crate) shown: DeadLetterHead,
    pub(crate) count: u64,
    /// The number of the key's dead letters that wait behind `shown`, whether or not they are
    /// selected.
    pub(crate) waiting: u64,
}

impl Group {
    fn new(head: DeadLetterHead) -> Self {
        Self { first: head.id, shown: head, count: 1, waiting: 0 }
    }
}

/// Groups dead letters by key or by cause, and keeps the groups for one page of the list.
#[derive(Default)]
pub(crate) struct Groups {
    /// The hashes of all groups, including the groups on other pages.
    seen: HashSet<u64>,
    kept: HashMap<u64, Group>,
}

impl Groups {
    /// Adds a dead letter to its key's group. Only groups whose first id is above `after` are kept:
    /// one page of them, and one more to show that a next page exists.
    pub(crate) fn add_by_key(&mut self, head: DeadLetterHead, is_match: bool, after: u64) {
        // An unreadable event without a key blocks no other event, so it forms its own group.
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
        let hash = compute_hash((&head.consumer, head.code_id(), head.reason_text()));
        if let Some(group) = self.kept.get_mut(&hash) {
            group.count += 1;
            group.shown = head;
        } else if self.seen.insert(hash) && self.kept.len() < MAX_CAUSES {
            self.kept.insert(hash, Group::new(head));
        }
    }

    /// Returns the total number of groups, and the kept groups, oldest first.
    pub(crate) fn finish(self) -> (u64, Vec<Group>) {
        let mut kept: Vec<_> = self.kept.into_values().collect();
        kept.sort_by_key(|group| group.first);
        (self.seen.len() as u64, kept)
    }
}

fn compute_hash(value: impl std::hash::Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
