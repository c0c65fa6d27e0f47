//! The requests to the HTTP feed. They use HTTP Feeds, whose one cursor covers all partitions.

use std::time::Duration;

use async_trait::async_trait;
use futures_timer::Delay;
use postrider_core::Secret;
use postrider_core::application_codes::{READER_GONE, READER_REFUSED};
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use reqwest::{Method, Url};
use serde_json::value::RawValue;
use tracing::warn;

use crate::decode::read_feed_item;
use crate::error::refuse;
use crate::{Error, Received, Result};

/// How long the feed may wait for an event. Proxies usually allow 30 seconds or more.
const LONG_POLL_MS: &str = "15000";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after an empty page, because a proxy may answer at once instead of waiting.
const IDLE_PAUSE: Duration = Duration::from_millis(100);
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(30);
const MAX_RETRY_AFTER_SECONDS: u64 = 3_600;

/// Where [`Inbox::read_feed`](crate::Inbox::read_feed) reads.
#[derive(Debug, Clone)]
#[must_use]
pub struct Feed<Client = reqwest::Client> {
    client: Client,
    url: String,
    token: Option<Secret>,
    restart_when_gone: bool,
}

impl<Client> Feed<Client> {
    /// Takes your client of `reqwest`, and a URL such as `https://orders.example/feed`. The URL may
    /// have filters in its query.
    pub fn new(client: Client, url: impl Into<String>) -> Self {
        Self { client, url: url.into(), token: None, restart_when_gone: false }
    }

    /// Sets the reader's token.
    pub fn token(self, token: impl AsRef<str>) -> Self {
        Self { token: Some(Secret::new(token.as_ref().trim())), ..self }
    }

    /// Chooses to start at the oldest event, instead of failing with the code `reader.gone`.
    pub fn restart_when_gone(self, restart_when_gone: bool) -> Self {
        Self { restart_when_gone, ..self }
    }
}

pub(crate) struct Answer {
    status: u16,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl Answer {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn describe(&self) -> String {
        format!("the feed answered {}: {:.500}", self.status, String::from_utf8_lossy(&self.body))
    }
}

#[async_trait]
pub(crate) trait Http: Sync {
    async fn send(&self, method: Method, url: Url, headers: HeaderMap) -> reqwest::Result<Answer>;
}

#[async_trait]
impl Http for reqwest::Client {
    async fn send(&self, method: Method, url: Url, headers: HeaderMap) -> reqwest::Result<Answer> {
        let got =
            self.request(method, url).headers(headers).timeout(REQUEST_TIMEOUT).send().await?;
        let headers = got.headers().clone();
        Ok(Answer { status: got.status().as_u16(), headers, body: got.bytes().await?.into() })
    }
}

#[async_trait]
impl Http for reqwest::blocking::Client {
    async fn send(&self, method: Method, url: Url, headers: HeaderMap) -> reqwest::Result<Answer> {
        let got = self.request(method, url).headers(headers).timeout(REQUEST_TIMEOUT).send()?;
        let headers = got.headers().clone();
        Ok(Answer { status: got.status().as_u16(), headers, body: got.bytes()?.into() })
    }
}

/// Cursors in order, each with the event that leads to it, if there is one.
type Page = Vec<(String, Option<Received>)>;

pub(crate) struct Reader<'a> {
    client: &'a dyn Http,
    url: Url,
    headers: HeaderMap,
    restart_when_gone: bool,
    /// The sorted query, which decides the row of the cursor.
    pub(crate) filter: String,
    /// The wait before the next request.
    pause: Duration,
    must_acknowledge: bool,
    acknowledged: String,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(feed: &'a Feed<impl Http>) -> Result<Self> {
        let url = Url::parse(&feed.url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| {
            Error::permanent("the feed's URL must be like https://orders.example/feed")
        })?;
        let mut headers = HeaderMap::new();
        if let Some(token) = &feed.token {
            let mut value = HeaderValue::try_from(format!("Bearer {}", token.expose()))
                .map_err(|_| Error::permanent("the feed's token has a control character"))?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        let is_filter =
            |pair: &&str| !matches!(pair.split('=').next(), Some("" | "pagesizehint" | "timeout"));
        let mut filters = Vec::from_iter(url.query().unwrap_or("").split('&').filter(is_filter));
        filters.sort_unstable();
        Ok(Self {
            client: &feed.client,
            filter: format!("?{}", filters.join("&")),
            url,
            headers,
            restart_when_gone: feed.restart_when_gone,
            pause: Duration::ZERO,
            must_acknowledge: false,
            acknowledged: String::new(),
        })
    }

    /// Takes the committed cursor. Returns an empty page after a failure that a retry can cure.
    pub(crate) async fn fetch(&mut self, cursor: &str) -> Result<Page> {
        Delay::new(self.pause).await;
        // A failed acknowledgement only delays retention.
        if let Err(error) = self.acknowledge(cursor).await {
            warn!(event = "reader_ack_failed", error = error.chain(), "cannot acknowledge");
        }
        self.pause = (self.pause * 2).clamp(MIN_PAUSE, MAX_PAUSE);
        match self.request(cursor).await {
            Ok(page) => {
                self.pause = if page.is_empty() { IDLE_PAUSE } else { Duration::ZERO };
                Ok(page)
            }
            Err(error) if error.is_retryable() => {
                warn!(event = "reader_retrying", error = error.chain(), "cannot read the feed");
                Ok(Page::new())
            }
            Err(error) => Err(error),
        }
    }

    fn locate(&self, route: &str) -> Url {
        let mut url = self.url.clone();
        url.set_path(&format!("{}/{route}", self.url.path().trim_end_matches('/')));
        url
    }

    async fn send(&self, method: Method, url: Url) -> Result<Answer> {
        let answer = self.client.send(method, url, self.headers.clone()).await;
        answer.map_err(|cause| Error::transient("cannot reach the feed").with_source(cause))
    }

    async fn acknowledge(&mut self, cursor: &str) -> Result<()> {
        if !self.must_acknowledge || cursor.is_empty() || cursor == self.acknowledged {
            return Ok(());
        }
        let mut url = self.locate("ack");
        url.query_pairs_mut().clear().append_pair("cursor", cursor);
        let answer = self.send(Method::POST, url).await?;
        if answer.status >= 300 {
            return Err(Error::transient(answer.describe()));
        }
        self.acknowledged = cursor.to_owned();
        Ok(())
    }

    async fn request(&mut self, cursor: &str) -> Result<Page> {
        let mut url = self.locate("cloudevents");
        url.query_pairs_mut().extend_pairs([("timeout", LONG_POLL_MS), ("lastEventId", cursor)]);
        let answer = self.send(Method::GET, url).await?;
        if answer.status == 200 {
            self.must_acknowledge = answer.header("postrider-keep-cursor").is_some();
            return parse_page(&answer, cursor);
        }
        let problem: serde_json::Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        if problem["code"] == "no_match_yet"
            && let Some(next) = problem["cursor"].as_str()
        {
            return Ok(vec![(next.to_owned(), None)]);
        }
        match answer.status {
            408 | 425 | 429 | 500.. => {
                let seconds = answer.header("retry-after").and_then(|text| text.parse().ok());
                let asked = Duration::from_secs(seconds.unwrap_or(0).min(MAX_RETRY_AFTER_SECONDS));
                self.pause = self.pause.max(asked);
                Err(Error::transient(answer.describe()))
            }
            410 if self.restart_when_gone => {
                warn!(event = "reader_restarted", "the feed has lost the saved cursor");
                Ok(vec![(String::new(), None)])
            }
            410 => Err(refuse(READER_GONE, answer.describe())),
            _ => Err(refuse(READER_REFUSED, answer.describe())),
        }
    }
}

fn parse_page(answer: &Answer, cursor: &str) -> Result<Page> {
    let items: Vec<&RawValue> = serde_json::from_slice(&answer.body)
        .map_err(|cause| Error::transient("the feed's answer is no list").with_source(cause))?;
    let mut page = Page::new();
    for item in items {
        let (cursor, event) = read_feed_item(item.get().as_bytes())?;
        page.push((cursor, Some(event)));
    }
    // A filter may have passed over events after the last one in the page.
    let reached = page.last().map_or(cursor, |(last, _)| last);
    if let Some(end) = answer.header("postrider-cursor")
        && !["", reached].contains(&end)
    {
        page.push((end.to_owned(), None));
    }
    Ok(page)
}
