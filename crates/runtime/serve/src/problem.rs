//! Every refusal of a request, as a problem document (RFC 9457).
//!
//! Invariant: a refusal repeats nothing that the reader has sent, and its `code` never changes.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

/// A refusal. Its texts need no escapes in JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Problem {
    status: StatusCode,
    pub(crate) code: &'static str,
    detail: &'static str,
}

/// The result of a step of a request.
pub(crate) type ApiResult<T> = Result<T, Problem>;

macro_rules! problems {
    ($($name:ident: $status:ident, $code:literal, $detail:literal;)*) => {$(
        pub(crate) const $name: Problem =
            Problem { status: StatusCode::$status, code: $code, detail: $detail };
    )*};
}

problems! {
    BAD_CURSOR: BAD_REQUEST, "bad_cursor",
        "this cursor was changed, or comes from another feed, partition or protocol; send the \
         cursor unchanged, or start with _first or _last";
    LONG_CURSOR: BAD_REQUEST, "cursor_too_long",
        "the cursor is longer than 32768 characters; use FeedAPI for a feed with this many \
         partitions";
    NO_TOKEN: UNAUTHORIZED, "no_token", "send your token as Authorization: Bearer TOKEN";
    BAD_TOKEN: UNAUTHORIZED, "bad_token", "no reader has this token; ask the feed's operator";
    OUT_OF_SCOPE: FORBIDDEN, "out_of_scope",
        "the filter names a topic, type or key that your token may not read; remove that value";
    NO_CONSUMER: FORBIDDEN, "no_consumer",
        "the server keeps no cursor for your token; store the cursor yourself, or ask the feed's \
         operator for a reader with keep_cursor";
    NO_PARTITION: NOT_FOUND, "no_partition",
        "the feed has no such partition; use an id from the discovery response";
    READ_ONLY: METHOD_NOT_ALLOWED, "read_only",
        "the feed is read-only; use GET to read, and POST only for /ack";
    REDISCOVER: CONFLICT, "rediscover",
        "the partitions have changed; repeat the discovery request, and send its new `token` \
         value as the token parameter (this is not your bearer token)";
    PARENT_UNFINISHED: CONFLICT, "parent_unfinished",
        "the parent partition still has unacknowledged events; read and acknowledge all of them \
         first";
    ACK_REFUSED: CONFLICT, "ack_refused",
        "the database refused this cursor, probably because a later one was already acknowledged; \
         continue with cursor=_ack";
    CURSOR_GONE: GONE, "cursor_gone",
        "events after this cursor were deleted, or the database was restored to an earlier state; \
         start again with _first, and drop repeated events by their id";
    CURSOR_EXPIRED: GONE, "cursor_gone",
        "events after this cursor may have expired, because it is older than their time to live; \
         start again with _first, and drop repeated events by their id";
    RATE_LIMIT: TOO_MANY_REQUESTS, "rate_limit",
        "too many requests with this token; request larger pages, or use the `wait` or `stream` \
         parameter";
    REQUEST_LIMIT: TOO_MANY_REQUESTS, "too_many_open_requests",
        "too many open requests with this token; close some of them";
    SLOW_READERS: SERVICE_UNAVAILABLE, "slow_readers",
        "other clients with your token have stopped reading their responses; close those \
         connections and retry";
    RARE_MATCH: SERVICE_UNAVAILABLE, "no_match_yet",
        "the search timed out before an event matched the filter; to continue, send this \
         response's cursor as lastEventId, or use FeedAPI";
    UNAVAILABLE: SERVICE_UNAVAILABLE, "unavailable",
        "the database is unavailable; retry with the same cursor";
}

impl Problem {
    /// Returns the refusal of a parameter. `detail` names it and says what to send.
    pub(crate) const fn bad_parameter(detail: &'static str) -> Self {
        Self { status: StatusCode::BAD_REQUEST, code: "bad_parameter", detail }
    }

    /// Returns whether the same request may succeed later.
    pub(crate) fn is_temporary(self) -> bool {
        self.status.is_server_error() || self.status == StatusCode::TOO_MANY_REQUESTS
    }

    /// Returns the refusal with a cursor at which the reader can continue.
    pub(crate) fn with_cursor(self, cursor: &str) -> Response {
        let body = self.to_json().replacen('{', &format!("{{\"cursor\":\"{cursor}\","), 1);
        self.into_response().map(|_| body.into())
    }

    /// Returns the problem document as one line of JSON.
    pub(crate) fn to_json(self) -> String {
        let Self { status, code, detail } = self;
        format!("{{\"status\":{},\"code\":\"{code}\",\"detail\":\"{detail}\"}}\n", status.as_u16())
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let headers = [
            (header::CONTENT_TYPE, "application/problem+json"),
            (header::CACHE_CONTROL, "no-store"),
        ];
        let mut response = (self.status, headers, self.to_json()).into_response();
        if self.is_temporary() {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        } else if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Bearer");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response.extensions_mut().insert(self);
        response
    }
}
