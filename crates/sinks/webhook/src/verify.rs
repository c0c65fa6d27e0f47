//! Lets a receiver verify that a request comes from the sender and was signed recently.
//!
//! Invariant: signatures are compared in constant time, and no input causes a panic.
//!
//! Verify the body's bytes as they arrived, before any parsing. Then use `webhook-id` to drop
//! duplicates.

use std::fmt;
use std::time::Duration;

use ed25519_dalek::{Signature, VerifyingKey};
use hmac::Mac;
use postrider_core::{Error, Result, Secret, Timestamp};

use crate::signature::{HMAC_PREFIX, HmacKey, decode, signed_content};

const ED25519_PREFIX: &str = "whpk_";
/// The default for how far the sender's clock may be off, as in the reference implementations.
const TOLERANCE: Duration = Duration::from_secs(300);
/// The most signatures that are checked in one request. A sender usually has two or three active
/// keys.
const MAX_SIGNATURES: usize = 16;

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
    keys: Vec<VerificationKey>,
    tolerance: Duration,
}

#[derive(Clone)]
enum VerificationKey {
    Hmac(HmacKey),
    Ed25519(Box<VerifyingKey>),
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
        if keys.is_empty() {
            return Err(Error::permanent("no verification key was given; pass at least one"));
        }
        let keys = keys
            .iter()
            .map(|key| VerificationKey::parse(key.expose().trim()))
            .collect::<Result<_>>()?;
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
        let signatures = request.signature.split(' ').take(MAX_SIGNATURES);
        let mut versioned = signatures.filter_map(|signature| signature.split_once(','));
        let fits = versioned.any(|(version, encoded)| {
            decode(encoded).is_some_and(|bytes| {
                self.keys.iter().any(|key| key.has_signed(version, request, &bytes))
            })
        });
        if fits { Ok(()) } else { Err(VerifyError::NoMatch) }
    }
}

impl VerificationKey {
    fn parse(text: &str) -> Result<Self> {
        if text.starts_with(HMAC_PREFIX) {
            return Ok(Self::Hmac(HmacKey::parse(text)?));
        }
        let encoded = text.strip_prefix(ED25519_PREFIX).ok_or_else(|| {
            Error::permanent("key must start with whsec_ (HMAC) or whpk_ (ed25519)")
        })?;
        let bytes = decode(encoded).and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
        let key = bytes.and_then(|bytes| VerifyingKey::from_bytes(&bytes).ok());
        key.map(|key| Self::Ed25519(Box::new(key)))
            .ok_or_else(|| Error::permanent("key whpk_… is not an ed25519 public key of 32 bytes"))
    }

    fn has_signed(&self, version: &str, request: &SignedRequest<'_>, signature: &[u8]) -> bool {
        let SignedRequest { id, timestamp, body, .. } = *request;
        match self {
            Self::Hmac(key) => {
                version == "v1"
                    && key.compute_mac(id, timestamp, body).verify_slice(signature).is_ok()
            }
            Self::Ed25519(key) => {
                version == "v1a"
                    && Signature::from_slice(signature).is_ok_and(|signature| {
                        let content = signed_content(id, timestamp, body);
                        key.verify_strict(&content, &signature).is_ok()
                    })
            }
        }
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Verifier({} keys, ±{:?})", self.keys.len(), self.tolerance)
    }
}
