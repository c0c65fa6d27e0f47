//! The client's HTTP requests, their size limits, and what their statuses mean.
//!
//! Invariant: the bearer token goes only to the configured URL. No error contains the token, a URL
//! or a payload.

use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Error, ErrorKind, Result};
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue, RETRY_AFTER};
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, RequestBuilder, Response};
use serde::Deserialize;
use tokio::sync::{Semaphore, SemaphorePermit};
use url::Url;

use crate::config::FeedConfig;
use crate::discovery::Discovery;
use crate::page::Page;

/// How long a long poll may wait for an event. Postrider's server waits at most 15 s by default.
const WAIT_SECONDS: &str = "15";
/// The timeout for a whole request, including the wait of a long poll.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Twice the size of a usual page from Postrider's server. At most [`MAX_LARGE_ANSWERS`] larger
/// responses are in memory at a time.
const SMALL_ANSWER_BYTES: usize = 1 << 20;
const MAX_LARGE_ANSWERS: usize = 2;
const MAX_PROBLEM_BYTES: usize = 4_096;
/// The longest `code` of a server's error response that is logged. Postrider's bearer tokens are
/// longer, so a token that a server echoes as the code can't reach the log.
const MAX_CODE_BYTES: usize = 31;

/// Why the reading of all partitions ends.
pub(crate) enum Interruption {
    /// The caller has stopped the client, or another partition was interrupted.
    Cancelled,
    /// The partitions have changed.
    Rediscover,
    /// The server no longer has the events after a cursor.
    Gone,
    Failed(Error),
}

impl From<Error> for Interruption {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

pub(crate) type ReadResult<T> = Result<T, Interruption>;

/// A permit for one large response. Keep it for as long as the response is in memory.
pub(crate) type LargeResponsePermit<'a> = Option<SemaphorePermit<'a>>;

pub(crate) struct Connection {
    pub(crate) config: FeedConfig,
    http: Client,
    url: Url,
    large_answers: Semaphore,
}

impl Connection {
    pub(crate) fn new(config: FeedConfig) -> Result<Self> {
        let url = config.parse_url()?;
        let mut headers = HeaderMap::new();
        if let Some(token) = &config.token {
            let mut value =
                HeaderValue::try_from(format!("Bearer {}", token.expose())).map_err(|_| {
                    Error::for_setting("token", "has a control character").with_remedy("remove it")
                })?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        let mut builder = Client::builder()
            .default_headers(headers)
            .redirect(Policy::none())
            // A proxy from the environment would see a request to loopback, with its token.
            .no_proxy()
            .timeout(REQUEST_TIMEOUT)
            .connect_timeout(CONNECT_TIMEOUT);
        if let Some(path) = &config.ca_file {
            let fail =
                || Error::for_setting("ca_file", format!("read PEM file {}", path.display()));
            let pem = std::fs::read(path).map_err(|cause| fail().with_source(cause))?;
            let roots = Certificate::from_pem_bundle(&pem).ok().filter(|roots| !roots.is_empty());
            builder = builder.tls_certs_only(roots.ok_or_else(fail)?);
        } else if url.scheme() == "http" {
            // Plain HTTP needs no trusted certificates. An empty list also works on a machine that
            // has none installed.
            builder = builder.tls_certs_only([]);
        }
        let http = builder.build().map_err(|cause| {
            Error::permanent("cannot create the HTTP client").with_source(cause.without_url())
        })?;
        Ok(Self { config, http, url, large_answers: Semaphore::new(MAX_LARGE_ANSWERS) })
    }

    fn build_url(&self, segment: &str, cursor: &str) -> Url {
        let mut url = self.url.clone();
        url.set_path(&format!("{}/{segment}", self.url.path().trim_end_matches('/')));
        url.query_pairs_mut().append_pair("cursor", cursor);
        url
    }

    pub(crate) async fn discover(&self) -> ReadResult<Discovery> {
        let response = self.send(self.http.get(self.url.clone())).await?;
        let (body, _large) = self.read_body(response, SMALL_ANSWER_BYTES).await?;
        Ok(Discovery::parse(&body)?)
    }

    /// Returns the page after `cursor`. With `may_wait`, the server waits for an event.
    pub(crate) async fn fetch(
        &self,
        token: &str,
        partition: u16,
        cursor: &str,
        may_wait: bool,
    ) -> ReadResult<(Page, LargeResponsePermit<'_>)> {
        let mut url = self.build_url("events", cursor);
        url.query_pairs_mut()
            .append_pair("token", token)
            .append_pair("partition", &partition.to_string())
            .extend_pairs(may_wait.then_some(("wait", WAIT_SECONDS)))
            .extend_pairs(&self.config.parameters);
        let limit = self.config.max_page_bytes;
        let (mut body, large) = self.read_body(self.send(self.http.get(url)).await?, limit).await?;
        let is_cut = body.len() > limit;
        if is_cut {
            body.truncate(body[..limit].iter().rposition(|byte| *byte == b'\n').unwrap_or(0));
        }
        let page = Page::parse(partition, &body)?.ok_or_else(|| {
            if is_cut {
                Error::permanent(format!(
                    "the first {limit} bytes of the feed's response have no cursor"
                ))
                .with_remedy("raise max_page_bytes, or set the parameter pagesizehint")
            } else {
                Error::transient("the feed's response has no cursor")
            }
        })?;
        Ok((page, large))
    }

    pub(crate) async fn acknowledge(&self, cursor: &str) -> ReadResult<()> {
        self.send(self.http.post(self.build_url("ack", cursor))).await.map(drop)
    }

    /// Sends the request and returns the response if its status is 2xx.
    async fn send(&self, request: RequestBuilder) -> ReadResult<Response> {
        let response = request.send().await.map_err(describe_network_error)?;
        let retry_after = response.headers().get(RETRY_AFTER);
        let retry_after = retry_after.and_then(|value| value.to_str().ok()?.parse().ok());
        let retry_after = retry_after.map(Duration::from_secs);
        let status = response.status().as_u16();
        let (kind, remedy) = match status {
            200..=299 => return Ok(response),
            409 => return Err(Interruption::Rediscover),
            410 => return Err(Interruption::Gone),
            408 | 425 | 429 | 500.. => (ErrorKind::Throttled { retry_after }, ""),
            300..=399 => (ErrorKind::Permanent, "redirects are not followed, so correct the url"),
            401 | 403 => (ErrorKind::Permanent, "check the token and its permissions"),
            _ => (ErrorKind::Permanent, "check the url, the parameters and the cursors"),
        };
        let code = self.read_code(response).await.map(|code| format!(" ({code})"));
        let text = format!("the feed answered {status}{}", code.unwrap_or_default());
        Err(Error::new(kind, text).with_remedy(remedy).into())
    }

    /// Returns the `code` in the JSON body of an error response, if it is safe to log.
    async fn read_code(&self, response: Response) -> Option<String> {
        #[derive(Deserialize)]
        struct Problem {
            code: String,
        }
        let (body, _) = self.read_body(response, MAX_PROBLEM_BYTES).await.ok()?;
        let Problem { code } = serde_json::from_slice(&body).ok()?;
        let is_word = code.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        (is_word && code.len() <= MAX_CODE_BYTES).then_some(code)
    }

    /// Reads a body until it ends or has more than `limit` bytes.
    async fn read_body(
        &self,
        mut response: Response,
        limit: usize,
    ) -> Result<(Bytes, LargeResponsePermit<'_>)> {
        let mut body = Vec::new();
        let mut large = None;
        while body.len() <= limit
            && let Some(chunk) = response.chunk().await.map_err(describe_network_error)?
        {
            if large.is_none() && body.len() + chunk.len() > SMALL_ANSWER_BYTES {
                large = self.large_answers.acquire().await.ok();
            }
            body.extend_from_slice(&chunk);
        }
        Ok((body.into(), large))
    }
}

fn describe_network_error(cause: reqwest::Error) -> Error {
    Error::transient("the feed did not send a complete response").with_source(cause.without_url())
}
