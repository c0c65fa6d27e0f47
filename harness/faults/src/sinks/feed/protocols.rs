//! A reader for each protocol of the feed: the Rust client, and three small loops.
//!
//! Invariant: a loop moves its cursor together with the events, so it never repeats one by itself.
//! A network failure, status 429 and status 503 are retried; any other failure is a finding.

use std::collections::BTreeMap;
use std::future::ready;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{Error, ErrorKind};
use postrider_feed_client::{
    CancellationToken, CloudEvent, CursorStore, FeedClient, FeedConfig, FileCursors, Page,
};
use reqwest::{Client, Response};
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::time::sleep;

use super::log::SharedLog;
use crate::schedule::{Protocol, Schedule};

const FIRST: &str = "_first";
/// The pause after a failure, and between the polls of ZeroEventHub.
const PAUSE: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_millis(300);
const CRASH: &str = "the reader crashes";

/// The server has answered with status 410.
#[derive(Debug)]
struct CursorExpired;

impl std::fmt::Display for CursorExpired {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("status 410")
    }
}

pub(super) struct ProtocolReader {
    url: String,
    token: String,
    page_size: u64,
    /// ZeroEventHub's `n`.
    slices: u64,
    http: Client,
    client: FeedClient,
    file: FileCursors,
    /// The cursors of the loops. HTTP Feeds and server-sent events have only number 0.
    cursors: BTreeMap<u64, String>,
    log: SharedLog,
}

/// A line of ZeroEventHub.
#[derive(Deserialize)]
struct Line<'a> {
    partition: u64,
    cursor: Option<String>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    #[serde(borrow)]
    data: Option<&'a RawValue>,
}

impl ProtocolReader {
    pub(super) fn new(
        schedule: &Schedule,
        url: String,
        token: &str,
        folder: &Path,
        log: SharedLog,
    ) -> Result<Self> {
        // Small pages end within transactions.
        let page_size = if schedule.index % 7 < 3 { 25 } else { 1_000 };
        let config = FeedConfig::new(&url).token(token).max_backoff(MAX_BACKOFF);
        Ok(Self {
            client: FeedClient::new(config.parameter("pagesizehint", page_size.to_string()))?,
            http: Client::builder().no_proxy().tls_certs_only([]).build()?,
            file: FileCursors::open(folder.join("cursors.json"))?,
            cursors: BTreeMap::new(),
            slices: schedule.index % 4 + 1,
            token: token.to_owned(),
            url,
            page_size,
            log,
        })
    }

    /// Reads until it is dropped.
    pub(super) async fn run(mut self, protocol: Protocol) {
        loop {
            let result = match protocol {
                Protocol::FeedApi | Protocol::FeedApiAck => self.run_client(protocol).await,
                Protocol::ZeroEventHub => self.poll_zero_event_hub().await,
                Protocol::HttpFeeds => self.poll_http_feeds().await,
                Protocol::ServerSentEvents => self.follow_stream().await,
            };
            let Err(error) = result else { continue };
            if error.is::<CursorExpired>() {
                self.log.lock().record_gone();
                self.cursors.clear();
                if let Err(error) = self.file.clear().await {
                    self.log.lock().record_finding(&error.into());
                }
            } else if !error.is::<reqwest::Error>() {
                self.log.lock().record_finding(&error);
            }
            sleep(PAUSE).await;
        }
    }

    async fn run_client(&self, protocol: Protocol) -> Result<()> {
        let log = self.log.clone();
        let handle = move |page: Page| {
            let messages = page.decode()?.into_iter().map(convert_event).collect::<Result<_>>();
            let messages = messages.map_err(|error| Error::permanent(format!("{error:#}")))?;
            if log.lock().record_and_draw_crash(messages) {
                Err(Error::permanent(CRASH))
            } else {
                Ok(())
            }
        };
        let handler = move |page| ready(handle(page));
        let never = CancellationToken::new();
        let ended = match protocol {
            Protocol::FeedApiAck => self.client.run_with_server_cursors(handler, never).await,
            _ => self.client.run(self.file.clone(), handler, never).await,
        };
        match ended {
            Err(error) if error.to_string() == CRASH => Ok(()),
            Err(error) if error.kind() == ErrorKind::Corrupt => bail!(CursorExpired),
            ended => Ok(ended?),
        }
    }

    fn find_cursor(&self, number: u64) -> &str {
        self.cursors.get(&number).map_or(FIRST, String::as_str)
    }

    async fn get(&self, path: String) -> Result<Response> {
        let url = format!("{}{path}&pagesizehint={}", self.url, self.page_size);
        let response = self.http.get(url).bearer_auth(&self.token).send().await?;
        match response.status().as_u16() {
            200 | 429 | 503 => Ok(response.error_for_status()?),
            410 => bail!(CursorExpired),
            status => bail!("status {status}: {}", response.text().await.unwrap_or_default()),
        }
    }

    async fn poll_zero_event_hub(&mut self) -> Result<()> {
        let cursors = (0..self.slices).map(|at| format!("&cursor{at}={}", self.find_cursor(at)));
        let path = format!("?n={}&headers=_all{}", self.slices, cursors.collect::<String>());
        let body = self.get(path).await?.bytes().await?;
        for text in str::from_utf8(&body)?.lines() {
            let line: Line<'_> = serde_json::from_str(text)?;
            self.cursors.extend(line.cursor.map(|cursor| (line.partition, cursor)));
            let message = line.data.map(|data| convert_line(line.headers, data)).transpose()?;
            self.log.lock().record(message);
        }
        sleep(PAUSE).await;
        Ok(())
    }

    async fn poll_http_feeds(&mut self) -> Result<()> {
        let path = format!("/cloudevents?timeout=1000&lastEventId={}", self.find_cursor(0));
        let body = self.get(path).await?.bytes().await?;
        for item in serde_json::from_slice::<Vec<&RawValue>>(&body)? {
            let mut event = CloudEvent::from_structured(item.get().as_bytes())?;
            let id = event.extensions.remove("eventid").context("an item has no eventid")?;
            self.cursors.insert(0, std::mem::replace(&mut event.id, id));
            self.log.lock().record([convert_event(event)?]);
        }
        Ok(())
    }

    async fn follow_stream(&mut self) -> Result<()> {
        let mut response = self.get(format!("/sse?cursor={}", self.find_cursor(0))).await?;
        let mut buffer = Vec::new();
        let mut fields: BTreeMap<String, String> = BTreeMap::new();
        while let Some(chunk) = response.chunk().await? {
            for part in chunk.split_inclusive(|byte| *byte == b'\n') {
                buffer.extend_from_slice(part);
                let Some(line) = buffer.strip_suffix(b"\n") else { continue };
                match str::from_utf8(line)?.split_once(": ") {
                    Some((name, value)) => drop(fields.insert(name.to_owned(), value.to_owned())),
                    None => self.dispatch(std::mem::take(&mut fields))?,
                }
                buffer.clear();
            }
        }
        sleep(PAUSE).await;
        Ok(())
    }

    /// Takes one complete server-sent event.
    fn dispatch(&mut self, mut fields: BTreeMap<String, String>) -> Result<()> {
        let Some(data) = fields.remove("data") else { return Ok(()) };
        match fields.get("event").map(String::as_str) {
            None => {
                let event = CloudEvent::from_structured(data.as_bytes())?;
                self.log.lock().record([convert_event(event)?]);
            }
            Some("problem") if data.contains("cursor_gone") => bail!(CursorExpired),
            // After any other problem, the stream ends and the next request gets the status.
            Some(_) => {}
        }
        self.cursors.extend(fields.remove("id").map(|cursor| (0, cursor)));
        Ok(())
    }
}

fn convert_event(mut event: CloudEvent) -> Result<ReceivedMessage> {
    let headers = event.extensions.get("headers").map_or("{}", String::as_str);
    let headers: BTreeMap<String, String> = serde_json::from_str(headers)?;
    Ok(ReceivedMessage {
        id: event.id.parse()?,
        key: event.subject.unwrap_or_default(),
        topic: event.extensions.remove("topic").unwrap_or_default(),
        event_type: event.event_type,
        content_type: event.data_content_type.unwrap_or_default(),
        headers: headers.into_iter().collect(),
        payload: event.data.into(),
    })
}

fn convert_line(mut headers: BTreeMap<String, String>, data: &RawValue) -> Result<ReceivedMessage> {
    let mut take = |name: &str| headers.remove(name).unwrap_or_default();
    Ok(ReceivedMessage {
        id: take("ce_id").parse()?,
        key: take("ce_subject"),
        topic: take("ce_topic"),
        event_type: take("ce_type"),
        content_type: take("content-type"),
        payload: match take("postrider-encoding").as_str() {
            "base64" => BASE64.decode(serde_json::from_str::<&str>(data.get())?)?,
            _ => data.get().into(),
        },
        headers: headers.into_iter().filter(|(name, _)| !name.starts_with("ce_")).collect(),
    })
}
