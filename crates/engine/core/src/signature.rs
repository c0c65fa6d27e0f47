//! The keys of Standard Webhooks, for the sink and for its receivers.
//!
//! Invariant: signatures are compared in constant time, and no key is ever printed.

use std::time::Duration;

use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use base64::{Engine, alphabet};
use ed25519_dalek::{Signature, VerifyingKey};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::{Error, Result};

/// How the text of an HMAC key begins.
pub const HMAC_PREFIX: &str = "whsec_";
const ED25519_PREFIX: &str = "whpk_";
/// The default for how far the sender's clock may be off, as in the reference implementations.
pub const TOLERANCE: Duration = Duration::from_secs(300);
/// The most signatures that are checked in one request. A sender usually has two or three active
/// keys.
const MAX_SIGNATURES: usize = 16;

/// Bounds of a symmetric key, from the specification: 192 to 512 bits.
const HMAC_KEY_BYTES: std::ops::RangeInclusive<usize> = 24..=64;

/// The base64 decoder for keys and signatures. It accepts them with or without padding, as tools
/// write them both ways.
const LENIENT: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// What a signature covers: the id, the timestamp and the body.
type Content<'a> = (&'a str, &'a str, &'a [u8]);

/// The keys that a receiver trusts.
#[derive(Clone)]
pub struct VerificationKeys(Vec<VerificationKey>);

impl VerificationKeys {
    /// Parses the keys, or fails with `Permanent` if one is invalid or none is given.
    pub fn parse(texts: impl IntoIterator<Item: AsRef<str>>) -> Result<Self> {
        let keys = texts.into_iter().map(|text| VerificationKey::parse(text.as_ref().trim()));
        let keys = keys.collect::<Result<Vec<_>>>()?;
        if keys.is_empty() {
            return Err(
                Error::permanent("no verification key was given").with_remedy("pass at least one")
            );
        }
        Ok(Self(keys))
    }

    /// Returns the number of keys.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns whether one of the keys has made one of the signatures in this header.
    pub fn has_signer(&self, content: Content<'_>, header: &str) -> bool {
        let signatures = header.split(' ').take(MAX_SIGNATURES);
        signatures.filter_map(|signature| signature.split_once(',')).any(|(version, encoded)| {
            decode(encoded).is_some_and(|bytes| {
                self.0.iter().any(|key| key.has_signed(version, content, &bytes))
            })
        })
    }
}

#[derive(Clone)]
enum VerificationKey {
    Hmac(HmacKey),
    Ed25519(Box<VerifyingKey>),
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

    fn has_signed(&self, version: &str, content: Content<'_>, signature: &[u8]) -> bool {
        let (id, timestamp, body) = content;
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

/// An HMAC state that is initialised with its key. It is cloned for each message.
#[derive(Clone)]
pub struct HmacKey(Hmac<Sha256>);

impl HmacKey {
    /// Parses a key in base64, with or without [`HMAC_PREFIX`].
    pub fn parse(text: &str) -> Result<Self> {
        let bad = |what: String| Error::permanent(format!("signing key whsec_… {what}"));
        let encoded = text.strip_prefix(HMAC_PREFIX).unwrap_or(text);
        let bytes =
            decode(encoded).ok_or_else(|| bad("is not valid base64 after its prefix".into()))?;
        if !HMAC_KEY_BYTES.contains(&bytes.len()) {
            return Err(bad(format!("has {} bytes; 24 to 64 are allowed", bytes.len())));
        }
        let mac = Hmac::new_from_slice(&bytes).expect("HMAC takes a key of any length");
        Ok(Self(mac))
    }

    /// Appends a message's signature to `out`, in the form `v1,BASE64`.
    pub fn append_signature(&self, out: &mut String, id: &str, timestamp: &str, body: &[u8]) {
        out.push_str("v1,");
        STANDARD.encode_string(self.compute_mac(id, timestamp, body).finalize().into_bytes(), out);
    }

    /// Computes the MAC over `id.timestamp.body`, with the timestamp as written in its header.
    fn compute_mac(&self, id: &str, timestamp: &str, body: &[u8]) -> Hmac<Sha256> {
        let mut mac = self.0.clone();
        for part in [id.as_bytes(), b".", timestamp.as_bytes(), b".", body] {
            mac.update(part);
        }
        mac
    }
}

/// Returns the bytes that a signature covers: `id.timestamp.body`.
pub fn signed_content(id: &str, timestamp: &str, body: &[u8]) -> Vec<u8> {
    [id.as_bytes(), timestamp.as_bytes(), body].join(&b'.')
}

/// Decodes the base64 of a key or a signature.
pub fn decode(text: &str) -> Option<Vec<u8>> {
    LENIENT.decode(text).ok()
}
