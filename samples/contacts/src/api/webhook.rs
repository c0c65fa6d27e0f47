//! The webhook's endpoint, and the receiver's routes.
//!
//! Invariant: a body is parsed only after its signature is verified.

use std::sync::atomic::Ordering;

use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, StatusCode};
use postrider::sinks::webhook::verify::{SignedRequest, Verifier};
use postrider::sinks::webhook::{SIGNATURE_HEADER, TIMESTAMP_HEADER, WEBHOOK_ID_HEADER};
use postrider::{EventId, Timestamp};
use serde::Deserialize;
use serde_json::value::RawValue;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use super::sse;
use crate::problem::{Problem, ProblemDocument};
use crate::receiver::Arrival;
use crate::service::Service;

/// Largest delivery: a created event at all limits is below 32 KiB.
const MAX_DELIVERY_BYTES: usize = 256 * 1024;

/// The receiver's endpoints.
pub(crate) fn routes() -> OpenApiRouter<Service> {
    OpenApiRouter::new()
        .routes(routes!(receive))
        .layer(DefaultBodyLimit::max(MAX_DELIVERY_BYTES))
        .routes(routes!(sse::follow))
}

/// The signed fields of a delivery that this consumer reads.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SignedFields {
    action: String,
    contact_id: Uuid,
    id: Uuid,
}

/// Receive an event
#[utoipa::path(post, path = "/webhooks/contacts", tag = "receiver",
    description = "Takes a delivery that is signed by the rules of Standard Webhooks.",
    params(
        ("webhook-id" = String, Header, description = "The event's id"),
        ("webhook-timestamp" = u64, Header, description = "When it was signed, in seconds"),
        ("webhook-signature" = String, Header, description = "v1,<HMAC-SHA256 in base 64>"),
    ),
    request_body(content = Object, description = "The event's payload"),
    responses(
        (status = 204, description = "Kept, now or before"),
        (status = 400, description = "No contact event", body = ProblemDocument,
            content_type = "application/problem+json"),
        (status = 401, description = "The signature does not fit", body = ProblemDocument,
            content_type = "application/problem+json"),
        (status = 404, description = "Nothing is received here", body = ProblemDocument,
            content_type = "application/problem+json"),
    ))]
async fn receive(
    State(service): State<Service>,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Result<StatusCode, Problem> {
    let receiver = service.receiver();
    let Some(verifier) = &receiver.verifier else {
        return Err(Problem::not_found("this service was started without a webhook secret"));
    };
    let body = body.map_err(map_rejection)?;
    verify(verifier, &headers, &body, service.now())?;
    if receiver.is_failing.load(Ordering::Relaxed) {
        return Err(Problem::field("vatId", "is required"));
    }
    receiver.receive(read(&headers, &body)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn verify(
    verifier: &Verifier,
    headers: &HeaderMap,
    body: &[u8],
    now: Timestamp,
) -> Result<(), Problem> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let request = SignedRequest {
        id: text(WEBHOOK_ID_HEADER),
        timestamp: text(TIMESTAMP_HEADER),
        signature: text(SIGNATURE_HEADER),
        body,
    };
    verifier.verify(&request, now).map_err(|error| Problem::unauthorized(error.to_string()))
}

fn map_rejection(rejection: BytesRejection) -> Problem {
    if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE {
        Problem::too_large(format!("a delivery has at most {MAX_DELIVERY_BYTES} bytes"))
    } else {
        Problem::bad_request(rejection.body_text())
    }
}

/// Reads a verified delivery. Type and key come from the body, which the signature covers; headers
/// that say something else are refused.
fn read(headers: &HeaderMap, body: &[u8]) -> Result<Arrival, Problem> {
    let words: SignedFields = serde_json::from_slice(body).map_err(|error| {
        Problem::bad_request(format!("the body is not a contact event: {error}"))
    })?;
    let key = words.contact_id.to_string();
    let says = [
        (WEBHOOK_ID_HEADER, words.id.to_string()),
        ("postrider-type", words.action.clone()),
        ("postrider-key", key.clone()),
    ];
    for (name, signed) in says {
        if headers.get(name).is_some_and(|value| value.as_bytes() != signed.as_bytes()) {
            return Err(Problem::bad_request(format!("header {name} is not what the body says")));
        }
    }
    let payload: Box<RawValue> = serde_json::from_slice(body)
        .map_err(|error| Problem::bad_request(format!("the body is not valid JSON: {error}")))?;
    Ok(Arrival { id: EventId::from_uuid(words.id), event_type: words.action, key, payload })
}
