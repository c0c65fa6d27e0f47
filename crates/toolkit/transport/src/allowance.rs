//! Limits how much a server may send in return for the client's requests.
//!
//! Invariant: a flood of well-formed frames ends the connection, so the flood can neither fill a
//! client library's queues nor keep a processor busy.

use crate::scanner::Violation;

/// What a server may send without any request, in bytes.
const INITIAL_BYTES: usize = 256 << 10;
/// The bytes that a server may send for each byte of requests. An error's text can be longer than
/// the small event that it refuses.
const ANSWER_RATIO: usize = 8;
/// The most unused bytes that a server can save up for later answers. It exceeds the answers to all
/// events in flight.
const MAX_BYTES: usize = 16 << 20;

/// The bytes that a server may still send: 256 KiB at first, and never more than 16 MiB.
#[derive(Debug)]
pub struct Allowance(usize);

impl Default for Allowance {
    fn default() -> Self {
        Self(INITIAL_BYTES)
    }
}

impl Allowance {
    /// Adds eight bytes to the allowance for each of the `bytes` that the client sent.
    pub fn record_sent(&mut self, bytes: usize) {
        self.0 = self.0.saturating_add(bytes.saturating_mul(ANSWER_RATIO)).min(MAX_BYTES);
    }

    /// Counts `bytes` that the server sent.
    ///
    /// # Errors
    /// If the allowance is smaller than `bytes`.
    pub fn spend(&mut self, bytes: usize) -> Result<(), Violation> {
        self.0 = self.0.checked_sub(bytes).ok_or("far more data than the client asked for")?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_allow_answers_up_to_a_limit() {
        for (sent, allowed) in [(0, 256 << 10), (1 << 10, 264 << 10), (usize::MAX, 16 << 20)] {
            let mut allowance = Allowance::default();
            allowance.record_sent(sent);
            allowance.spend(allowed).unwrap();
            allowance.spend(1).unwrap_err();
        }
    }
}
