//! Checks a webhook request against its signature, and reads its event.
//!
//! Invariant: nothing of a request is believed before its signature fits.

use anyhow::{Context, Result, ensure};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{Clock, EventId};
use postrider_encoding::decode_header_value;
use postrider_relay::SystemClock;
use postrider_servers::receiver::Request;
use postrider_sink_webhook::verify::{SignedRequest, Verifier};
use uuid::Uuid;

/// The header by which each start of a relay tells which one it is.
pub const RELAY_HEADER: &str = "x-fault-relay";

/// Returns whether no relay of any schedule sent it: on a busy machine, whoever knew the port
/// before its present owner may still call there.
pub(crate) fn is_of_a_stranger(request: &Request) -> bool {
    request.header(RELAY_HEADER).is_empty()
}

/// Returns the event and the relay's number, if the signature fits.
pub(crate) fn verify(request: &Request, verifier: &Verifier) -> Result<(ReceivedMessage, usize)> {
    let signed = SignedRequest {
        id: request.header("webhook-id"),
        timestamp: request.header("webhook-timestamp"),
        signature: request.header("webhook-signature"),
        body: &request.body,
    };
    verifier.verify(&signed, SystemClock.now()).context("verify a request")?;
    let id: Uuid = signed.id.parse().context("read the id of a request")?;
    ensure!(id.to_string() == signed.id, "the id {} is not in its usual form", signed.id);
    let decode = |value: &str| decode_header_value(value.as_bytes()).unwrap_or_default();
    let mut headers = Vec::from_iter(request.headers.iter().filter_map(|(name, value)| {
        Some((name.strip_prefix("postrider-header-")?.to_owned(), decode(value)))
    }));
    headers.sort();
    let message = ReceivedMessage {
        id: EventId::from_uuid(id),
        key: decode(request.header("postrider-key")),
        topic: decode(request.header("postrider-topic")),
        event_type: decode(request.header("postrider-type")),
        content_type: request.header("content-type").to_owned(),
        headers,
        payload: request.body.clone(),
    };
    Ok((message, request.header(RELAY_HEADER).parse().context("read the relay of a request")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_without_a_relays_number_is_a_strangers() {
        let mut request = Request::default();
        assert!(is_of_a_stranger(&request));
        request.headers.push((RELAY_HEADER.into(), "2".into()));
        assert!(!is_of_a_stranger(&request));
    }
}
