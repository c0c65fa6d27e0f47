//! Parses signing keys and signs messages for Standard Webhooks
//! (<https://www.standardwebhooks.com>).
//!
//! Invariant: the signed content is exactly `id.timestamp.body`. No key is ever printed.

use std::fmt;

use base64::Engine;
use base64::alphabet;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use ed25519_dalek::Signer;
use hmac::{Hmac, KeyInit, Mac};
use postrider_core::{Error, Result, Secret};
use sha2::Sha256;

/// Header with the event's id.
pub const WEBHOOK_ID_HEADER: &str = "webhook-id";
/// Header with the time of signing, in seconds since 1970.
pub const TIMESTAMP_HEADER: &str = "webhook-timestamp";
/// Header with the signatures, one for each active key, separated by spaces.
pub const SIGNATURE_HEADER: &str = "webhook-signature";

pub(crate) const HMAC_PREFIX: &str = "whsec_";
const ED25519_PREFIX: &str = "whsk_";
/// Bounds of a symmetric key, from the specification: 192 to 512 bits.
const HMAC_KEY_BYTES: std::ops::RangeInclusive<usize> = 24..=64;

/// The base64 decoder for keys and signatures. It accepts them with or without padding, as tools
/// write them both ways.
const LENIENT: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A key to sign with.
#[derive(Clone)]
pub struct SigningKey(KeyKind);

#[derive(Clone)]
enum KeyKind {
    Hmac(HmacKey),
    Ed25519(Box<ed25519_dalek::SigningKey>),
}

impl SigningKey {
    /// Parses a key: `whsec_` or `whsk_`, followed by base64. A `whsec_` key has 24 to 64 bytes,
    /// for HMAC-SHA256. A `whsk_` key is for ed25519: the 32 bytes of the seed, optionally followed
    /// by the public key.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) if the key has another form.
    pub fn parse(text: &Secret) -> Result<Self> {
        let text = text.expose().trim();
        if text.starts_with(HMAC_PREFIX) {
            return Ok(Self(KeyKind::Hmac(HmacKey::parse(text)?)));
        }
        let bad = |what| Error::permanent(format!("signing key {what}"));
        let Some(encoded) = text.strip_prefix(ED25519_PREFIX) else {
            return Err(bad("must start with whsec_ (HMAC) or whsk_ (ed25519)"));
        };
        let bytes =
            decode(encoded).ok_or_else(|| bad("whsk_… is not valid base64 after its prefix"))?;
        let key = match bytes.len() {
            32 => bytes.first_chunk().map(ed25519_dalek::SigningKey::from_bytes),
            64 => bytes
                .first_chunk()
                .and_then(|pair| ed25519_dalek::SigningKey::from_keypair_bytes(pair).ok()),
            _ => None,
        };
        let key = key.ok_or_else(|| bad("whsk_… is not an ed25519 key of 32 or 64 bytes"))?;
        Ok(Self(KeyKind::Ed25519(Box::new(key))))
    }

    /// Returns one signature with its version: `v1,…` or `v1a,…`.
    pub fn sign(&self, id: &str, timestamp: u64, body: &[u8]) -> String {
        let mut signature = String::new();
        self.append_signature(&mut signature, id, &timestamp.to_string(), body);
        signature
    }

    pub(crate) fn append_signature(
        &self,
        out: &mut String,
        id: &str,
        timestamp: &str,
        body: &[u8],
    ) {
        match &self.0 {
            KeyKind::Hmac(key) => {
                let mac = key.compute_mac(id, timestamp, body).finalize().into_bytes();
                out.push_str("v1,");
                STANDARD.encode_string(mac, out);
            }
            KeyKind::Ed25519(key) => {
                let content = signed_content(id, timestamp, body);
                out.push_str("v1a,");
                STANDARD.encode_string(key.sign(&content).to_bytes(), out);
            }
        }
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.0 {
            KeyKind::Hmac(_) => "SigningKey(HMAC)",
            KeyKind::Ed25519(_) => "SigningKey(ed25519)",
        })
    }
}

/// An HMAC state that is initialised with its key. It is cloned for each message.
#[derive(Clone)]
pub(crate) struct HmacKey(Hmac<Sha256>);

impl HmacKey {
    pub(crate) fn parse(text: &str) -> Result<Self> {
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

    /// Computes the MAC over `id.timestamp.body`, with the timestamp as written in its header.
    pub(crate) fn compute_mac(&self, id: &str, timestamp: &str, body: &[u8]) -> Hmac<Sha256> {
        let mut mac = self.0.clone();
        for part in [id.as_bytes(), b".", timestamp.as_bytes(), b".", body] {
            mac.update(part);
        }
        mac
    }
}

pub(crate) fn signed_content(id: &str, timestamp: &str, body: &[u8]) -> Vec<u8> {
    [id.as_bytes(), timestamp.as_bytes(), body].join(&b'.')
}

pub(crate) fn decode(text: &str) -> Option<Vec<u8>> {
    LENIENT.decode(text).ok()
}
