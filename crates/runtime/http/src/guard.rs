//! Checks each request's `Host`, `Origin` and body, and adds security headers to each response.
//!
//! Invariant: a refusal repeats nothing that the client has sent.

use std::net::IpAddr;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use tokio::time::timeout;

use crate::options::ServerOptions;

/// Pages load only this server's files and nothing inline. No other site may embed an answer.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    // With `no-referrer`, a browser may send `Origin: null` for our own pages.
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// A request extension that marks a request that was let through although its `Host` is not one of
/// the server's names. Only requests to `ServerOptions::health_paths` can have it.
#[derive(Debug, Clone, Copy)]
pub struct UnknownHost;

/// Why a request does not reach its handler. The text needs no escapes in JSON.
pub(crate) struct Refusal(StatusCode, &'static str);

const UNKNOWN_HOST: Refusal = Refusal(
    StatusCode::MISDIRECTED_REQUEST,
    "the name in the Host header is not allowed; use the server's IP address, or add the name to \
     `hosts` in the server's configuration",
);
const FOREIGN_ORIGIN: Refusal = Refusal(
    StatusCode::FORBIDDEN,
    "the Origin and Host headers differ; requests from other sites are not allowed, and a proxy \
     must not change Host",
);
const SLOW_BODY: Refusal = Refusal(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time");
const LARGE_BODY: Refusal = Refusal(StatusCode::PAYLOAD_TOO_LARGE, "the body is too large");
const BROKEN_BODY: Refusal = Refusal(StatusCode::BAD_REQUEST, "the body is cut off or malformed");

impl IntoResponse for Refusal {
    /// Builds a problem document (RFC 9457).
    fn into_response(self) -> Response {
        let Self(status, detail) = self;
        let headers =
            [(header::CONTENT_TYPE, "application/problem+json"), (header::CONNECTION, "close")];
        let body = format!("{{\"status\":{},\"detail\":\"{detail}\"}}\n", status.as_u16());
        (status, headers, body).into_response()
    }
}

/// Adds the request checks and security headers of [`serve`](crate::serve) to a router that another
/// HTTP server serves.
pub fn guard(router: Router, options: ServerOptions) -> Router {
    let options = std::sync::Arc::new(options);
    router.layer(from_fn(move |mut request: Request, next: Next| {
        let options = std::sync::Arc::clone(&options);
        // HTTP/2 sends the host in the URI and has no `Host` header.
        if let Some(Ok(host)) = request.uri().authority().map(|host| host.as_str().parse()) {
            request.headers_mut().entry(header::HOST).or_insert(host);
        }
        async move {
            let mut response = match admit(request, &options).await {
                Ok(request) => next.run(request).await,
                Err(refusal) => refusal.into_response(),
            };
            add_security_headers(&mut response);
            response
        }
    }))
}

/// Checks the request and returns it with its whole body in memory.
pub(crate) async fn admit(request: Request, options: &ServerOptions) -> Result<Request, Refusal> {
    let (mut head, body) = request.into_parts();
    // A request without `Host` passes, because browsers always send that header.
    if !head.headers.get_all(header::HOST).iter().all(|host| is_own_host(host, &options.hosts)) {
        let is_read = [Method::GET, Method::HEAD].contains(&head.method);
        if !(is_read && options.health_paths.contains(&head.uri.path())) {
            return Err(UNKNOWN_HOST);
        }
        head.extensions.insert(UnknownHost);
    }
    check_origin(&head.headers)?;
    let body = timeout(options.body_timeout, read_body(body, options.max_body_bytes)).await;
    Ok(Request::from_parts(head, body.map_err(|_| SLOW_BODY)??))
}

/// Refuses a cross-origin request: one whose `Origin` differs from its `Host`.
fn check_origin(headers: &HeaderMap) -> Result<(), Refusal> {
    let is_own_origin = |origin: &HeaderValue| {
        let origin = origin.as_bytes();
        let site = origin.strip_prefix(b"http://").or(origin.strip_prefix(b"https://"));
        site.zip(headers.get(header::HOST))
            .is_some_and(|(site, host)| site.eq_ignore_ascii_case(host.as_bytes()))
    };
    headers.get_all(header::ORIGIN).iter().all(is_own_origin).then_some(()).ok_or(FOREIGN_ORIGIN)
}

/// Returns whether `Host` is an IP address, `localhost` or one of `names`. An attacker can point
/// any other name at this server (DNS rebinding), but not an IP address.
fn is_own_host(value: &HeaderValue, names: &[String]) -> bool {
    let Ok(authority) = Authority::try_from(value.as_bytes()) else { return false };
    let host = authority.host();
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || names.iter().any(|name| name.eq_ignore_ascii_case(host))
}

async fn read_body(body: Body, max_bytes: usize) -> Result<Body, Refusal> {
    let mut chunks = body.into_data_stream();
    let mut whole = Vec::new();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| BROKEN_BODY)?;
        if whole.len() + chunk.len() > max_bytes {
            return Err(LARGE_BODY);
        }
        whole.extend_from_slice(&chunk);
    }
    Ok(whole.into())
}

/// Adds each security header that the handler has not set itself.
pub(crate) fn add_security_headers(response: &mut Response) {
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
}
