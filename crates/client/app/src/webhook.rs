//! Verifies the relay's webhooks, and signs requests for tests.

use std::fmt;
use std::time::{Duration, SystemTime};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use postrider_core::application_codes::WEBHOOK_SIGNATURE;
use postrider_core::signature::{HmacKey, TOLERANCE, VerificationKeys};
use uuid::Uuid;

use crate::decode::{get, read_http, read_texts};
use crate::error::refuse;
use crate::types::Timestamp;
use crate::{EventId, NewEvent, Received, Result};

/// Checks that a request comes from the relay, and returns its event.
#[derive(Clone)]
pub struct Verifier(VerificationKeys);

impl Verifier {
    /// Takes shared secrets (`whsec_…`) and public ed25519 keys (`whpk_…`). While you change a key,
    /// pass both the old and the new one.
    ///
    /// # Errors
    /// `Permanent` if there is no key, or one has another form.
    pub fn new(keys: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self> {
        VerificationKeys::parse(keys).map(Self)
    }

    /// Returns the event if one of the keys has signed it within five minutes. Pass the headers,
    /// such as a `&HeaderMap`, and the body exactly as it arrived.
    ///
    /// The signature covers the id, the time and the body, but no other header.
    ///
    /// # Errors
    /// The code `webhook.signature`, or `message.invalid` for a signed request that is no event.
    pub fn verify(
        &self,
        headers: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<[u8]>)>,
        body: &[u8],
    ) -> Result<Received> {
        let all = read_texts(headers);
        let [id, time, signatures] = ["webhook-id", "webhook-timestamp", "webhook-signature"]
            .map(|name| get(&all, name).unwrap_or(""));
        // A dot in the id would move the border between the signed parts.
        if id.contains('.') || !self.0.has_signer((id, time, body), signatures) {
            return Err(refuse(WEBHOOK_SIGNATURE, "no signature matches any of the keys")
                .with_remedy("check the key, and pass the body unchanged"));
        }
        let is_recent = |seconds| read_clock().abs_diff(Duration::from_secs(seconds)) <= TOLERANCE;
        if !time.parse().is_ok_and(is_recent) {
            return Err(refuse(
                WEBHOOK_SIGNATURE,
                "the request was not signed within five minutes",
            )
            .with_remedy("check the clocks of the relay and the receiver"));
        }
        read_http("webhook-id", all, body)
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Verifier({} keys)", self.0.count())
    }
}

/// A request as the relay would send it.
#[derive(Clone)]
#[non_exhaustive]
pub struct Request {
    /// The names and values of the headers.
    pub headers: Vec<(&'static str, String)>,
    /// The body.
    pub body: Vec<u8>,
}

/// Signs an event with a shared secret, so that a test can call your receiver without a relay.
///
/// # Errors
/// `Permanent` if the key is no shared secret.
pub fn sign(key: &str, event: NewEvent) -> Result<Request> {
    let event = Received::from(&event.identified(|| EventId::from_uuid(Uuid::now_v7())));
    let now = read_clock();
    let [id, seconds] = [event.id.to_string(), now.as_secs().to_string()];
    let mut signature = String::new();
    HmacKey::parse(key.trim())?.append_signature(&mut signature, &id, &seconds, &event.payload);
    let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    let headers = vec![
        ("content-type", event.content_type),
        ("webhook-id", id),
        ("webhook-timestamp", seconds),
        ("webhook-signature", signature),
        ("postrider-key", encode(&event.key)),
        ("postrider-topic", encode(&event.topic)),
        ("postrider-type", encode(&event.event_type)),
        ("postrider-time", Timestamp::default().plus(now).to_string()),
        ("postrider-headers", encode(&serde_json::Value::from_iter(event.headers).to_string())),
    ];
    Ok(Request { headers, body: event.payload.into() })
}

#[expect(clippy::disallowed_methods, reason = "a signature's age is judged by the wall clock")]
fn read_clock() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
