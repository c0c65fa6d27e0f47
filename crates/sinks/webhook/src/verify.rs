//! Lets a receiver verify that a request comes from the sender and was signed recently.
//!
//! Invariant: signatures are compared in constant time, and no input causes a panic.
//!
//! Verify the body's bytes as they arrived, before any parsing. Then use `webhook-id` to drop
//! duplicates.

use std::fmt;
use std::time::Duration;

use postrider_core::signature::{TOLERANCE, VerificationKeys};
use postrider_core::{Result, Secret, Timestamp};

/// A request's signed parts, as they arrived.
#[derive(Clone, Copy)]
pub struct SignedRequest<'a> {
    /// Header `webhook-id`.
    pub id: &'a str,
    /// Header `webhook-timestamp`.
    pub timestamp: &'a str,
    /// Header `webhook-signature`.
    pub signature: &'a str,
    /// The body.
    pub body: &'a [u8],
}

/// Checks requests against the active keys. During a key rotation, give it the old and the new key.
#[derive(Clone)]
pub struct Verifier {
    keys: VerificationKeys,
    tolerance: Duration,
}

/// Why a request is not to be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// The id is empty or holds a full stop, which would make the signed text ambiguous.
    #[error("webhook-id is empty or contains a dot")]
    MalformedId,
    /// The timestamp is not a number of seconds.
    #[error("webhook-timestamp is not a number of seconds")]
    MalformedTimestamp,
    /// The timestamp is older than the tolerance allows. Somebody may have recorded the request and
    /// sent it again.
    #[error("webhook-timestamp is too old")]
    TooOld,
    /// The timestamp is further in the future than the tolerance allows.
    #[error("webhook-timestamp is in the future")]
    TooNew,
    /// No signature fits any of the keys.
    #[error("no signature matches any of the keys")]
    NoMatch,
}

impl Verifier {
    /// Creates a verifier from `whsec_…` (HMAC) and `whpk_…` (ed25519) keys.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) if there is no key, or one
    /// has another form.
    pub fn new(keys: &[Secret]) -> Result<Self> {
        let keys = VerificationKeys::parse(keys.iter().map(Secret::expose))?;
        Ok(Self { keys, tolerance: TOLERANCE })
    }

    /// Sets how far the time of signing may be from now, in either direction. The default is five
    /// minutes.
    #[must_use]
    pub fn tolerance(mut self, tolerance: Duration) -> Self {
        self.tolerance = tolerance;
        self
    }

    /// Checks that one of the request's signatures is valid and that its time is close enough to
    /// `now`.
    ///
    /// # Errors
    /// Why the request can't be trusted. Answer such a request with 401 and do nothing else.
    pub fn verify(&self, request: &SignedRequest<'_>, now: Timestamp) -> Result<(), VerifyError> {
        if request.id.is_empty() || request.id.contains('.') {
            return Err(VerifyError::MalformedId);
        }
        let digits = request.timestamp.bytes().all(|byte| byte.is_ascii_digit());
        let seconds = if digits { request.timestamp.parse::<u64>().ok() } else { None };
        let seconds = seconds.ok_or(VerifyError::MalformedTimestamp)?;
        let signed_at = Timestamp::from_millis(seconds.saturating_mul(1_000));
        if now.since(signed_at) > self.tolerance {
            return Err(VerifyError::TooOld);
        }
        if signed_at.since(now) > self.tolerance {
            return Err(VerifyError::TooNew);
        }
        let content = (request.id, request.timestamp, request.body);
        let fits = self.keys.has_signer(content, request.signature);
        if fits { Ok(()) } else { Err(VerifyError::NoMatch) }
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Verifier({} keys, ±{:?})", self.keys.count(), self.tolerance)
    }
}
