//! What a receiver answered to a failed delivery, and the attempts that a dead letter keeps.
//!
//! Invariant: statuses and answers are printable text of a limited size. An answer may quote the
//! payload, so it never appears in `Debug` output, a log line or a dead letter's reason.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Timestamp;
use crate::limits::{MAX_ANSWER_BYTES, MAX_LOGGED_ATTEMPTS, MAX_STATUS_BYTES};

/// What a receiver answered to a failed delivery; see
/// [`with_evidence`](crate::Error::with_evidence).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    status: String,
    answer: String,
    truncated: bool,
}

impl Evidence {
    /// Keeps a status, such as `422` or `NO_ROUTE`, and the first [`MAX_ANSWER_BYTES`] of an
    /// answer. Either may be empty. If the answer is longer, pass at least one byte more than that
    /// limit, so that the evidence is marked as truncated.
    ///
    /// Invalid UTF-8, marks that change the direction of text, and control characters other than
    /// tab and line feed become U+FFFD. Carriage returns are left out.
    pub fn new(status: impl fmt::Display, answer: impl AsRef<[u8]>) -> Self {
        let (status, _) = to_bounded_text(status.to_string().as_bytes(), MAX_STATUS_BYTES);
        let (answer, truncated) = to_bounded_text(answer.as_ref(), MAX_ANSWER_BYTES);
        Self { status: status.replace(['\n', '\t'], " "), answer, truncated }
    }

    /// Returns the status, unless the receiver gave none.
    pub fn status(&self) -> Option<&str> {
        Some(self.status.as_str()).filter(|status| !status.is_empty())
    }

    /// Returns the start of the answer. Show it only to people who may see payloads.
    pub fn answer(&self) -> &str {
        &self.answer
    }

    /// Returns whether the answer was longer than what is kept.
    pub fn is_truncated(&self) -> bool {
        self.truncated
    }
}

impl fmt::Debug for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Evidence({} bytes)", self.answer.len())
    }
}

/// Returns at most `max_bytes` of printable text, and whether something was cut off.
fn to_bounded_text(bytes: &[u8], max_bytes: usize) -> (String, bool) {
    // Three more bytes complete a character that begins within the limit.
    let head = bytes.get(..max_bytes + 3).unwrap_or(bytes);
    let mut text = String::new();
    for found in String::from_utf8_lossy(head).chars() {
        let shown = match found {
            '\r' => continue,
            '\n' | '\t' => found,
            '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => char::REPLACEMENT_CHARACTER,
            _ if found.is_control() => char::REPLACEMENT_CHARACTER,
            _ => found,
        };
        if text.len() + shown.len_utf8() > max_bytes {
            return (text, true);
        }
        text.push(shown);
    }
    (text, bytes.len() > max_bytes)
}

/// One failed delivery of an event; see [`to_attempt`](crate::Error::to_attempt).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// When the attempt failed, by the relay's clock.
    pub at: Timestamp,
    /// The id of the cause's code.
    pub code: Option<String>,
    /// What the receiver answered, if there was an answer.
    pub evidence: Option<Evidence>,
}

#[derive(Serialize, Deserialize)]
struct StoredAttempt {
    at_ms: u64,
    code: Option<String>,
    evidence: Option<Evidence>,
}

/// An event's first failed attempt and its latest failed attempts: at most [`MAX_LOGGED_ATTEMPTS`]
/// in total.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AttemptLog(Vec<FailedAttempt>);

impl AttemptLog {
    /// Adds the newest attempt. If the log is full, its second-oldest attempt is removed.
    pub fn push(&mut self, attempt: FailedAttempt) {
        if self.0.len() == MAX_LOGGED_ATTEMPTS {
            self.0.remove(1);
        }
        self.0.push(attempt);
    }

    /// Adds the attempts of `newer` without duplicating any attempt, so that a write of the log can
    /// be repeated.
    pub fn merge(&mut self, newer: &Self) {
        self.0.retain(|attempt| !newer.0.contains(attempt));
        newer.0.iter().cloned().for_each(|attempt| self.push(attempt));
    }

    /// Returns the attempts, oldest first.
    pub fn as_slice(&self) -> &[FailedAttempt] {
        &self.0
    }

    /// Returns the JSON that a store saves, or `None` if the log is empty. The JSON contains no
    /// NUL, and is shorter than 48 KiB.
    pub fn encode(&self) -> Option<String> {
        let to_stored = |FailedAttempt { at, code, evidence }| StoredAttempt {
            at_ms: Timestamp::as_millis(at),
            code,
            evidence,
        };
        let stored: Vec<_> = self.0.iter().cloned().map(to_stored).collect();
        (!stored.is_empty())
            .then(|| serde_json::to_string(&stored).expect("texts and numbers always serialise"))
    }

    /// Reads what [`encode`](Self::encode) returned. Damaged text gives an empty log, because a
    /// damaged log must not keep its dead letter from being shown or sent.
    pub fn decode(text: Option<&str>) -> Self {
        let stored = text.and_then(|text| serde_json::from_str::<Vec<StoredAttempt>>(text).ok());
        let mut log = Self::default();
        for StoredAttempt { at_ms, code, evidence } in stored.into_iter().flatten() {
            let evidence = evidence.map(|stored| {
                let checked = Evidence::new(stored.status, stored.answer);
                Evidence { truncated: stored.truncated || checked.truncated, ..checked }
            });
            log.push(FailedAttempt { at: Timestamp::from_millis(at_ms), code, evidence });
        }
        log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_log(times: std::ops::Range<u64>, answer: &str) -> AttemptLog {
        let mut log = AttemptLog::default();
        for at in times.map(Timestamp::from_millis) {
            let evidence = Some(Evidence::new(422, answer));
            log.push(FailedAttempt { at, code: Some("a.b".into()), evidence });
        }
        log
    }

    #[test]
    fn an_answer_becomes_printable_text_and_keeps_its_markup() {
        let evidence = Evidence::new("a\nb", b"<b>\r\n\t\0\x1b\xff\xe2\x80\xae");
        assert_eq!(evidence.answer(), "<b>\n\t\u{fffd}\u{fffd}\u{fffd}\u{fffd}");
        assert_eq!((evidence.status(), evidence.is_truncated()), (Some("a b"), false));
    }

    #[test]
    fn an_answer_is_cut_between_characters() {
        assert!(!Evidence::new("", [b'a'; MAX_ANSWER_BYTES]).is_truncated());
        let long = Evidence::new("", format!("a{}", "🦀".repeat(100_000)));
        assert_eq!(long.answer(), format!("a{}", "🦀".repeat(511)));
        let grown = Evidence::new("", [0; MAX_ANSWER_BYTES]);
        assert!(long.is_truncated() && grown.is_truncated());
        assert!(grown.answer().len() <= MAX_ANSWER_BYTES);
    }

    #[test]
    fn a_log_keeps_the_first_and_the_latest_attempts_however_often_they_are_merged() {
        let mut log = make_log(0..20, "no");
        for _ in 0..2 {
            log.merge(&make_log(20..23, "no"));
            let times: Vec<_> = log.as_slice().iter().map(|one| one.at.as_millis()).collect();
            assert_eq!(times, [0, 14, 15, 16, 17, 18, 19, 20, 21, 22]);
        }
    }

    #[test]
    fn the_largest_log_is_stored_within_its_bound_and_read_back() {
        let log = make_log(0..100, &"\"".repeat(10_000));
        let text = log.encode().unwrap();
        assert!(text.len() < 48 * 1024);
        assert_eq!(AttemptLog::decode(Some(&text)), log);
        assert_eq!(AttemptLog::decode(Some("[{")).encode(), None);
    }
}
