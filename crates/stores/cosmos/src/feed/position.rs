//! Positions in the change feed.
//!
//! What lives here: the parts of a position, their bytes, and which of two comes first. What does
//! not: reading on from one (`feed.rs`).
//! Invariant: within one consumer's work on one range, and on into its successors, the ordinal
//! grows with every document that is passed; a token never says more than was handed out. Its size
//! does not depend on a page's, and it passes only events that it can prove to have been read.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use postrider_core::{Error, Position, Result};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::control::hash_parts;

/// The format version. A position with another version is refused.
const VERSION: u8 = 1;
/// The most marks that a position gets: those of a full page and a batch. They take 1,600 bytes.
const MAX_FINGERPRINTS: usize = 150;
/// The most marks kept for a later page. Documents that changed or were deleted never appear again.
const MAX_CARRIED: usize = 50;

/// A position in a range's change feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FeedPosition {
    /// Before everything: what every store calls the start.
    Start,
    /// After the events that were read.
    At(TokenPosition),
}

/// After a page, or after one document within it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TokenPosition {
    #[serde(rename = "v")]
    version: u8,
    /// The number of documents read since the consumer started. It orders the positions of one
    /// range.
    #[serde(rename = "n")]
    pub(crate) ordinal: u64,
    /// When the last document passed was written: seconds since 1970, by the database.
    #[serde(rename = "s")]
    pub(crate) seconds: u64,
    /// If the consumer started at a time: events written before this second are skipped.
    #[serde(rename = "f", default, skip_serializing_if = "is_zero")]
    pub(crate) since: u64,
    /// The container's resource id. A recreated container of the same name has a different one.
    #[serde(rename = "r")]
    pub(crate) container: String,
    /// The SDK's token, from which the page is read again.
    #[serde(rename = "t")]
    pub(crate) token: String,
    /// The events after the token that were already read.
    #[serde(rename = "p", default, skip_serializing_if = "Fingerprints::is_empty")]
    passed: Fingerprints,
    /// The events that were read after those. A program without this member repeats them.
    #[serde(rename = "m", default, skip_serializing_if = "ReadRun::is_empty")]
    run: ReadRun,
}

/// A page's first events without a mark. A stored procedure can fill a page with thousands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ReadRun {
    #[serde(rename = "n")]
    count: usize,
    /// The sum of their marks. It shows whether the page still has the same events there.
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

/// The events already read from an unfinished page. Each has its own mark, because their order and
/// their page can differ when they are read again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Fingerprints(BTreeSet<u64>);

/// Returns a hash of a document's logical partition, id and version. Two fingerprints collide with
/// a chance of one in 2^64.
pub(crate) fn compute_fingerprint(document: &Value) -> u64 {
    let read = |name| document.get(name).and_then(Value::as_str).unwrap_or_default();
    u64::from_be_bytes(hash_parts(&["partitionKey", "id", "_etag"].map(read)))
}

impl Fingerprints {
    pub(crate) fn has(&self, fingerprint: u64) -> bool {
        self.0.contains(&fingerprint)
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Base64 of eight bytes each: a page's worth fits into a position.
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
    /// Creates the position at a token.
    pub(crate) fn from_token(container: &str, token: String) -> Self {
        Self { version: VERSION, container: container.to_owned(), token, ..Self::default() }
    }

    /// Encodes the position.
    ///
    /// # Errors
    /// `Permanent` when it is too long for a position: a range in very many pieces.
    pub(crate) fn write(&self) -> Result<Position> {
        let bytes = serde_json::to_vec(self).map_err(|error| {
            Error::permanent("could not serialize a position").with_source(error)
        })?;
        Position::from_bytes(&bytes)
    }

    /// Returns how many events after the token were read.
    pub(crate) fn count_read(&self) -> usize {
        self.passed.0.len().saturating_add(self.run.count)
    }

    /// Returns whether it is further into a page than marks can say.
    pub(crate) fn is_in_large_page(&self) -> bool {
        !self.run.is_empty()
    }

    /// Starts on a page with the marks of those events that were read, as far as there is room.
    pub(crate) fn enter_page(&mut self, page: &[u64], read: &Fingerprints) {
        self.carry_fingerprints(page, read);
        let room = MAX_FINGERPRINTS - self.passed.0.len();
        self.passed.0.extend(page.iter().filter(|fingerprint| read.has(**fingerprint)).take(room));
    }

    /// Moves past an event. Call it for each event of the page, in their order.
    pub(crate) fn pass(&mut self, fingerprint: u64) {
        if self.passed.0.len() < MAX_FINGERPRINTS {
            self.passed.0.insert(fingerprint);
        } else if !self.passed.has(fingerprint) {
            self.run = self.run.with_fingerprint(fingerprint);
        }
    }

    /// Moves to the token after a page. `ahead` are the events that were read beyond it.
    pub(crate) fn leave_page(&mut self, token: String, page: &[u64], ahead: &[u64]) {
        let read = std::mem::take(&mut self.passed);
        self.carry_fingerprints(page, &read);
        self.passed.0.extend(ahead);
        self.token = token;
    }

    /// Keeps only the marks that this page does not have: pages may be smaller than they were.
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
    /// Reads a position.
    ///
    /// # Errors
    /// `Permanent` for bytes that are not this store's.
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
            return Err(Error::permanent(format!(
                "the position has format version {}, but this program supports {VERSION}; run the \
                 Postrider version that wrote it",
                at.version
            )));
        }
        Ok(Self::At(at))
    }

    /// Returns `None` for the start of the feed.
    pub(crate) fn as_token(&self) -> Option<&TokenPosition> {
        if let Self::At(at) = self { Some(at) } else { None }
    }

    /// Returns the number that orders one consumer's positions in a range.
    pub(crate) fn ordinal(&self) -> u64 {
        self.as_token().map_or(0, |at| at.ordinal)
    }

    /// Returns the marks of the events that were already read, given those of the token's page.
    /// If the run is not there as it was read, its events come again.
    pub(crate) fn find_read(&self, page: &[u64]) -> Fingerprints {
        let Self::At(at) = self else { return Fingerprints::default() };
        let mut read = at.passed.clone();
        let run = page.iter().copied().filter(|event| !at.passed.has(*event)).take(at.run.count);
        if run.clone().fold(ReadRun::default(), ReadRun::with_fingerprint) == at.run {
            read.0.extend(run);
        }
        read
    }

    /// Returns the first second whose events are wanted; 0 for all.
    pub(crate) fn since(&self) -> u64 {
        self.as_token().map_or(0, |at| at.since)
    }

    /// Returns when the last document read was written, in seconds since 1970; 0 if there was none.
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
