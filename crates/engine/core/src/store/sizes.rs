//! How much goes into one append, statement or page.
//!
//! Invariant: when a list is split by size, an item that is larger than the byte limit forms a part
//! of its own, so that it never blocks the other items.

use crate::limits::MAX_APPEND_EVENTS;
use crate::{Error, NewEvent, Result};

/// Fails with `Permanent` for more than [`MAX_APPEND_EVENTS`] events.
pub fn check_append_count(events: &[NewEvent]) -> Result<()> {
    if events.len() > MAX_APPEND_EVENTS {
        return Err(Error::permanent(format!(
            "the append has {} events, but only {MAX_APPEND_EVENTS} are allowed",
            events.len()
        ))
        .with_remedy("split it"));
    }
    Ok(())
}

/// Counts the leading items that fit into `max_bytes` together. The first item always fits.
pub fn count_fitting<T>(items: &[T], max_bytes: usize, size: impl Fn(&T) -> usize) -> usize {
    let mut bytes = 0usize;
    let overflow = items.iter().position(|item| {
        bytes = bytes.saturating_add(size(item));
        bytes > max_bytes
    });
    overflow.map_or(items.len(), |count| count.max(1))
}

/// Splits the items, in order, into as few parts as [`count_fitting`] allows. No part is empty.
pub fn split_by_bytes<T>(
    mut items: &[T],
    max_bytes: usize,
    size: impl Fn(&T) -> usize,
) -> Vec<&[T]> {
    let mut parts = Vec::new();
    while !items.is_empty() {
        let (part, rest) = items.split_at(count_fitting(items, max_bytes, &size));
        parts.push(part);
        items = rest;
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_filled_to_the_limit_and_an_oversize_item_goes_alone() {
        let parts = split_by_bytes(&[4, 6, 1, 11, 0, 2], 10, |size| *size);
        assert_eq!(parts, [&[4, 6][..], &[1], &[11], &[0, 2]]);
        assert!(split_by_bytes(&[], 10, |size| *size).is_empty());
    }
}
