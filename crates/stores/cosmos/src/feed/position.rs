//! Encodes positions in the change feed, and tracks which events of a page were already read.
//!
//! Invariant: a position covers only events that were provably read, and its size does not depend
//! on the page's size. A position's `ordinal` grows with every event that the consumer reads from a
//! partition and from that partition's successors.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use postrider_core::{Error, Position, Result};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::control::hash_parts;
use crate::feed::count_token_parts;

/// The format version. A position with another version is refused.
const VERSION: u8 = 1;
/// The most fingerprints (hashes of events already read) in a position: 50 for a default page, and
/// 100 for a transactional batch that continues after it. In base64 they take 1,600 bytes.
const MAX_FINGERPRINTS: usize = 150;
/// The most hashes of events already read that a position keeps in case those events come again in
/// a later page. The limit is needed because a document that was changed or deleted never appears
/// again, so its fingerprint would stay forever.
const MAX_CARRIED: usize = 50;

/// A position in a range's change feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FeedPosition {
    /// Before the first document: [`Position::START`].
    Start,
    /// At a continuation token, or within the page that follows it.
    At(TokenPosition),
}

/// A position after a page, or after one event within a page.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TokenPosition {
    #[serde(rename = "v")]
    version: u8,
    /// The number of events read since the consumer started. It orders the positions of one
    /// partition.
    #[serde(rename = "n")]
    pub(crate) ordinal: u64,
    /// When the newest event that was read was written, in seconds since 1970 by the database's
    /// clock.
    #[serde(rename = "s")]
    pub(crate) seconds: u64,
    /// The time to live of the last event that was read, in seconds; 0 if it is unknown.
    #[serde(rename = "l", default, skip_serializing_if = "is_zero")]
    pub(crate) ttl: u64,
    /// When the newest document of the pages before this position was written, in seconds, or a
    /// later time at which nothing followed.
    #[serde(rename = "d", default, skip_serializing_if = "is_zero")]
    pub(crate) scanned: u64,
    /// A number that grows with each page before which events may have expired unread. An older
    /// release drops this field, `scanned` and `ttl`, so no event's delivery may depend on them.
    #[serde(rename = "x", default, skip_serializing_if = "is_zero")]
    pub(crate) overdue: u64,
    /// When a reader without a checkpoint began at the oldest event, in seconds; 0 once that is as
    /// long ago as events live. Until then, only events from before its start can have expired.
    #[serde(rename = "b", default, skip_serializing_if = "is_zero")]
    pub(crate) began: u64,
    /// If the consumer started at a time: events written before this second are skipped.
    #[serde(rename = "f", default, skip_serializing_if = "is_zero")]
    pub(crate) since: u64,
    /// The fingerprint of the last readable event that was read; 0 if it is unknown.
    #[serde(rename = "e", default, skip_serializing_if = "is_zero")]
    pub(crate) last: u64,
    /// Whether the reader began at the start, and has reached neither a readable event nor the head
    /// yet. It wants the oldest event that is left, so it cannot miss one.
    #[serde(rename = "o", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) wants_oldest: bool,
    /// The container's resource id. A recreated container of the same name has a different one.
    #[serde(rename = "r")]
    pub(crate) container: String,
    /// The SDK's continuation token, from which the page is read again.
    #[serde(rename = "t")]
    pub(crate) token: String,
    /// The hashes of the events after `token` that were already read.
    #[serde(rename = "p", default, skip_serializing_if = "Fingerprints::is_empty")]
    passed: Fingerprints,
    /// A count and checksum of the events that were read after `passed` had reached
    /// `MAX_FINGERPRINTS`.
    #[serde(rename = "m", default, skip_serializing_if = "ReadRun::is_empty")]
    run: ReadRun,
}

/// A count and checksum of the events that were read from a page after the position had no room for
/// more of their hashes (`MAX_FINGERPRINTS`). A large `max_items` or a stored procedure causes such
/// a page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ReadRun {
    #[serde(rename = "n")]
    count: usize,
    /// The wrapping sum of the events' hashes. When the page is read again, the sum shows whether
    /// these `count` events are still the same.
    #[serde(rename = "s")]
    sum: u64,
}

impl ReadRun {
    fn with_fingerprint(self, fingerprint: u64) -> Self {
        Self { count: self.count + 1, sum: self.sum.wrapping_add(fingerprint) }
    }

    fn is_empty(&self) -> bool {
        self.count == 0
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The hashes (`compute_fingerprint`) of the events that were already read from an unfinished page.
/// A count would not be enough: when events are read again, their order and their page can differ.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Fingerprints(BTreeSet<u64>);

/// Returns a hash of a document's logical partition, id and version. Two fingerprints collide with
/// a chance of one in 2^64.
pub(crate) fn compute_fingerprint(document: &Value, key: Option<&str>) -> u64 {
    let read = |name| document.get(name).and_then(Value::as_str).unwrap_or_default();
    u64::from_be_bytes(hash_parts(&[key.unwrap_or_default(), read("id"), read("_etag")]))
}

impl Fingerprints {
    pub(crate) fn has(&self, fingerprint: u64) -> bool {
        self.0.contains(&fingerprint)
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Writes eight bytes for each fingerprint, in base64, so that the fingerprints of a whole page fit
/// into a position.
impl Serialize for Fingerprints {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        let bytes: Vec<u8> =
            self.0.iter().flat_map(|fingerprint| fingerprint.to_be_bytes()).collect();
        serializer.serialize_str(&BASE64.encode(bytes))
    }
}

impl<'de> Deserialize<'de> for Fingerprints {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = BASE64.decode(text).map_err(serde::de::Error::custom)?;
        let (fingerprints, rest) = bytes.as_chunks::<8>();
        if !rest.is_empty() {
            return Err(serde::de::Error::custom(
                "the position is damaged: its list of read events has the wrong length",
            ));
        }
        Ok(Self(fingerprints.iter().map(|fingerprint| u64::from_be_bytes(*fingerprint)).collect()))
    }
}

impl TokenPosition {
    /// Creates the position at a continuation token, with no event after it read yet.
    pub(crate) fn from_token(container: &str, token: String) -> Self {
        Self { version: VERSION, container: container.to_owned(), token, ..Self::default() }
    }

    /// Encodes the position.
    ///
    /// # Errors
    /// `Permanent` if the encoding is too long for a position, because the token covers very many
    /// physical ranges.
    pub(crate) fn write(&self) -> Result<Position> {
        let bytes = serde_json::to_vec(self).map_err(|error| {
            Error::permanent("could not serialize a position").with_source(error)
        })?;
        Position::from_bytes(&bytes)
    }

    /// Returns the second from which on the unread documents were written.
    pub(crate) fn find_unread_since(&self) -> u64 {
        self.scanned.max(self.seconds).max(self.since)
    }

    /// Returns whether the reader can have passed an event of this second.
    pub(crate) fn has_reached(&self, seconds: u64) -> bool {
        self.seconds >= seconds || self.find_unread_since() > seconds
    }

    /// Returns how many events after the token were read.
    pub(crate) fn count_read(&self) -> usize {
        self.passed.0.len().saturating_add(self.run.count)
    }

    /// Prepares to read a page. `page` has the hashes of its events, and `read` those of the events
    /// already read. Marks the events that are in both as read, up to `MAX_FINGERPRINTS`.
    pub(crate) fn enter_page(&mut self, page: &[u64], read: &Fingerprints) {
        self.carry_fingerprints(page, read);
        let room = MAX_FINGERPRINTS - self.passed.0.len();
        self.passed.0.extend(page.iter().filter(|fingerprint| read.has(**fingerprint)).take(room));
    }

    /// Marks the event with this hash as read. Call it for each event of the page, in their order.
    pub(crate) fn pass(&mut self, fingerprint: u64) {
        if self.passed.0.len() < MAX_FINGERPRINTS {
            self.passed.0.insert(fingerprint);
        } else if !self.passed.has(fingerprint) {
            self.run = self.run.with_fingerprint(fingerprint);
        }
    }

    /// Moves to the continuation token after a page. `page` has the hashes of that page's events,
    /// and `ahead` those of the events that were already read from later pages.
    pub(crate) fn leave_page(&mut self, token: String, page: &[u64], ahead: &[u64]) {
        let read = std::mem::take(&mut self.passed);
        self.carry_fingerprints(page, &read);
        self.passed.0.extend(ahead);
        self.token = token;
    }

    /// Keeps as read only the event hashes in `read` that are not in `page`. Those events may come
    /// in a later page, because pages can be smaller when they are read again.
    fn carry_fingerprints(&mut self, page: &[u64], read: &Fingerprints) {
        let mut carried = read.0.clone();
        for fingerprint in page {
            carried.remove(fingerprint);
        }
        if carried.len() > MAX_CARRIED {
            carried.clear();
        }
        self.passed = Fingerprints(carried);
        self.run = ReadRun::default();
    }
}

impl FeedPosition {
    /// Decodes a position.
    ///
    /// # Errors
    /// `Permanent` for a position of another kind of source, or of another format version.
    pub(crate) fn read(position: &Position) -> Result<Self> {
        if *position == Position::START {
            return Ok(Self::Start);
        }
        let foreign = || {
            Error::permanent(format!(
                "position {position} is not a change feed position; it comes from another kind of \
                 source"
            ))
        };
        let at: TokenPosition =
            serde_json::from_slice(position.as_bytes()).map_err(|_| foreign())?;
        if at.version != VERSION {
            let found = at.version;
            return Err(Error::permanent(format!(
                "the position has format version {found}, but this program supports {VERSION}"
            ))
            .with_remedy("run the Postrider version that wrote it"));
        }
        Ok(Self::At(at))
    }

    /// Returns the position's continuation token with what was read after it, or `None` at the
    /// start of the feed.
    pub(crate) fn as_token(&self) -> Option<&TokenPosition> {
        if let Self::At(at) = self { Some(at) } else { None }
    }

    /// Returns a position with the same counts at a token, with no event after it read yet.
    pub(crate) fn move_to_token(&self, container: &str, token: String) -> TokenPosition {
        let new = TokenPosition::from_token(container, token);
        let Self::At(at) = self else { return TokenPosition { wants_oldest: true, ..new } };
        let TokenPosition { container, token, passed, run, .. } = new;
        TokenPosition { container, token, passed, run, ..*at }
    }

    /// Returns the position, unless its reader still wants the oldest event that is left.
    pub(crate) fn as_begun(&self) -> Option<&TokenPosition> {
        self.as_token().filter(|at| !at.wants_oldest)
    }

    /// Returns whether this position has certainly passed every event that `other` has. The two may
    /// come from readers that began at different events, so their `ordinal` says nothing.
    pub(crate) fn is_at_or_after(&self, other: &Self) -> bool {
        let (Self::At(own), Self::At(other)) = (self, other) else { return *other == Self::Start };
        // The parts of a merged range are read in turns, so their times have no order.
        let is_later = own.find_unread_since() > other.find_unread_since()
            && [own, other].iter().all(|at| count_token_parts(&at.token) == 1);
        own == other || is_later || (own.token == other.token && other.count_read() == 0)
    }

    pub(crate) fn overdue(&self) -> u64 {
        self.as_token().map_or(0, |at| at.overdue)
    }

    /// Returns how many events the consumer has read up to here, which orders its positions in a
    /// partition.
    pub(crate) fn ordinal(&self) -> u64 {
        self.as_token().map_or(0, |at| at.ordinal)
    }

    /// Returns the hashes of the events that were already read. `page` has the hashes of the page
    /// after the token. For a very large page, the position has only a checksum of some events
    /// ([`ReadRun`]). If the page does not match it, those events are delivered again.
    pub(crate) fn find_read(&self, page: &[u64]) -> Fingerprints {
        let Self::At(at) = self else { return Fingerprints::default() };
        let mut read = at.passed.clone();
        let run = page.iter().copied().filter(|event| !at.passed.has(*event)).take(at.run.count);
        if run.clone().fold(ReadRun::default(), ReadRun::with_fingerprint) == at.run {
            read.0.extend(run);
        }
        read
    }

    /// Returns the second, since 1970, before which events are skipped; 0 if none are skipped.
    pub(crate) fn since(&self) -> u64 {
        self.as_token().map_or(0, |at| at.since)
    }

    /// Returns when the newest event read was written, in seconds since 1970; 0 if none was read.
    pub(crate) fn seconds(&self) -> u64 {
        self.as_token().map_or(0, |at| at.seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at() -> TokenPosition {
        let mut at = TokenPosition::from_token("rid", "c1.x".to_owned());
        (0..200).for_each(|fingerprint| at.pass(u64::MAX - fingerprint));
        TokenPosition { ordinal: 7, seconds: 9, ..at }
    }

    #[test]
    fn a_position_reads_back() {
        let position = at().write().expect("short enough");
        assert_eq!(FeedPosition::read(&position).expect("own bytes"), FeedPosition::At(at()));
        assert_eq!(FeedPosition::read(&Position::START).expect("own bytes"), FeedPosition::Start);
    }

    #[test]
    fn positions_are_ordered_by_time_or_by_their_token_and_otherwise_not_at_all() {
        let make = |token: &str, seconds, ordinal| {
            let at = TokenPosition::from_token("rid", token.to_owned());
            FeedPosition::At(TokenPosition { ordinal, seconds, ..at })
        };
        let compare = |one: &FeedPosition, other: &FeedPosition| {
            [one.is_at_or_after(other), other.is_at_or_after(one)]
        };
        assert_eq!(compare(&make("b", 9, 1), &make("a", 8, 50)), [true, false]);
        assert_eq!(compare(&make("b", 9, 1), &make("a", 9, 50)), [false, false]);
        assert_eq!(compare(&make("a", 9, 1), &make("a", 9, 50)), [true, true]);
        assert_eq!(compare(&FeedPosition::At(at()), &make("c1.x", 9, 0)), [true, false]);
        assert_eq!(compare(&make("a", 9, 1), &FeedPosition::Start), [true, false]);
    }

    #[test]
    fn foreign_bytes_and_other_layouts_are_refused() {
        let other = TokenPosition { version: 2, ..at() }.write().expect("short enough");
        let error = FeedPosition::read(&other).expect_err("another layout");
        assert!(error.to_string().contains("format version 2"), "{error}");
        for bytes in [&b""[..], b"{}", b"\xff\xff", &[7; 16], b"{\"v\":1}"] {
            let position = Position::from_bytes(bytes).expect("short enough");
            let error = FeedPosition::read(&position).expect_err("not ours");
            assert!(error.to_string().contains("another kind of source"), "{error}");
        }
    }
}
