//! Parses signing keys and signs messages for Standard Webhooks
//! (<https://www.standardwebhooks.com>).
//!
//! Invariant: the signed content is exactly `id.timestamp.body`. No key is ever printed.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::Signer;
use postrider_core::signature::{HMAC_PREFIX, HmacKey, decode, signed_content};
use postrider_core::{Error, Result, Secret};

/// Header with the event's id.
pub const WEBHOOK_ID_HEADER: &str = "webhook-id";
/// Header with the time of signing, in seconds since 1970.
pub const TIMESTAMP_HEADER: &str = "webhook-timestamp";
/// Header with the signatures, one for each active key, separated by spaces.
pub const SIGNATURE_HEADER: &str = "webhook-signature";

const ED25519_PREFIX: &str = "whsk_";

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
            KeyKind::Hmac(key) => key.append_signature(out, id, timestamp, body),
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
