//! Sends a request over a pooled connection, in the form that its version of HTTP needs.
//!
//! Invariant: a request is repeated here only if the receiver cannot have handled it.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, HOST, PROXY_AUTHORIZATION, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use postrider_core::Result;
use postrider_transport::list_causes;
use url::{Position, Url};

use crate::config::WebhookConfig;
use crate::connect::{AGENT, Connector, Sender};
use crate::encode::build_fixed_headers;
use crate::error::Failure;
use crate::io_thread::IoThread;
use crate::pool::{Connection, Pool};
use crate::resolve::GuardedResolver;
use crate::target::{encode_login, parse_proxy};

/// How many times a request is repeated at once if an HTTP/2 server says that it has not handled
/// it. This is enough to get past a server's restart. After that the relay retries, with backoff.
const MAX_REFUSALS: u32 = 2;

/// The HTTP client for one receiver. It follows no redirect.
pub(crate) struct Client {
    pub(crate) pool: Arc<Pool>,
    /// The headers that every request has.
    pub(crate) headers: HeaderMap,
    pub(crate) proxy: Option<Url>,
    host: HeaderValue,
    is_forwarded: bool,
}

impl Client {
    pub(crate) fn new(
        config: &WebhookConfig,
        receiver: &Url,
        resolver: GuardedResolver,
    ) -> Result<Self> {
        let mut headers = build_fixed_headers(&config.headers)?;
        let proxy = config.proxy.as_ref();
        let proxy = proxy.map(|proxy| parse_proxy(proxy.expose(), config.tls.allow_plain));
        let proxy = proxy.transpose()?;
        let connector = Connector::new(config, receiver.clone(), proxy.clone(), resolver)?;
        for (name, default) in [
            (ACCEPT, Some(HeaderValue::from_static("*/*"))),
            (USER_AGENT, Some(AGENT)),
            (AUTHORIZATION, encode_login(receiver)),
            (PROXY_AUTHORIZATION, connector.forwarding_proxy().and_then(encode_login)),
        ] {
            if let Some(default) = default {
                headers.entry(name).or_insert(default);
            }
        }
        let host = &receiver[Position::BeforeHost..Position::AfterPort];
        Ok(Self {
            headers,
            proxy,
            host: HeaderValue::from_str(host).expect("a parsed host has no control character"),
            is_forwarded: connector.forwarding_proxy().is_some(),
            pool: Pool::new(connector),
        })
    }

    /// Sends a POST request. Returns the response and its connection, which the caller releases
    /// after it has read the body.
    pub(crate) async fn post(
        &self,
        thread: &IoThread,
        uri: &Uri,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<(Response<Incoming>, Connection), Failure> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.headers_mut() = headers;
        let mut refusals = 0;
        loop {
            let mut connection = self.pool.acquire(thread).await?;
            let mut copy = None;
            let sent = match &mut connection.sender {
                Sender::Http1(sender) => {
                    *request.uri_mut() = match uri.path_and_query() {
                        Some(path) if !self.is_forwarded => Uri::from(path.clone()),
                        _ => uri.clone(),
                    };
                    request.headers_mut().insert(HOST, self.host.clone());
                    sender.try_send_request(request).await
                }
                Sender::Http2(sender) => {
                    *request.uri_mut() = uri.clone();
                    request.headers_mut().remove(HOST);
                    copy = Some(request.clone());
                    sender.try_send_request(request).await
                }
            };
            let mut error = match sent {
                Ok(response) => return Ok((response, connection)),
                Err(error) => error,
            };
            let unsent = if connection.is_reused { error.take_message() } else { None };
            let error = error.into_error();
            refusals += u32::from(unsent.is_none());
            let refused = if refusals <= MAX_REFUSALS && is_refusal(&error) { copy } else { None };
            request = unsent.or(refused).ok_or(Failure::Send(error))?;
        }
    }
}

/// Returns whether an HTTP/2 server says that it has not handled the request (RFC 9113, 8.7).
fn is_refusal(error: &hyper::Error) -> bool {
    list_causes(error).filter_map(|layer| layer.downcast_ref::<h2::Error>()).any(|cause| {
        let reason =
            if cause.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
        cause.is_remote() && cause.reason() == Some(reason)
    })
}
