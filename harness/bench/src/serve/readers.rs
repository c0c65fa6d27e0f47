//! Readers that speak FeedAPI.
//!
//! Invariant: any refusal ends a reader with an error, so that no figure hides one.

use std::time::Instant;

use anyhow::{Context, Result};
use serde::Deserialize;
use tokio::sync::mpsc::UnboundedSender;
use uuid::Uuid;

use super::server::{Server, TOKENS};

/// How a reader waits for events.
#[derive(Clone, Copy)]
pub(super) enum ReadMode {
    Stream,
    LongPoll,
}

#[derive(Deserialize)]
struct Line {
    data: Option<WithId<Uuid>>,
    cursor: Option<String>,
}

#[derive(Deserialize)]
struct WithId<T> {
    id: T,
}

#[derive(Deserialize)]
struct Discovery {
    token: String,
    partitions: Vec<WithId<String>>,
}

/// What the readers of one server share.
#[derive(Clone)]
pub(super) struct Readers {
    http: reqwest::Client,
    url: String,
    pub(super) partitions: Vec<String>,
}

impl Readers {
    pub(super) async fn discover(server: &Server) -> Result<Self> {
        let http = reqwest::Client::builder().no_proxy().tls_certs_only([]).build()?;
        let url = format!("http://{}/feed", server.address);
        let response = http.get(&url).bearer_auth(TOKENS[0]).send().await?.error_for_status()?;
        let Discovery { token, partitions } = serde_json::from_slice(&response.bytes().await?)?;
        let partitions = partitions.into_iter().map(|partition| partition.id).collect();
        Ok(Self { http, url: format!("{url}/events?token={token}"), partitions })
    }

    /// Sends one request, passes each event's id to `receive`, and moves the cursor.
    async fn fetch(
        &self,
        query: &str,
        cursor: &mut String,
        mut receive: impl FnMut(Uuid),
    ) -> Result<()> {
        let request = self.http.get(format!("{}&{query}&cursor={cursor}", self.url));
        let mut response = request.bearer_auth(TOKENS[0]).send().await?.error_for_status()?;
        let mut rest = Vec::new();
        while let Some(bytes) = response.chunk().await? {
            rest.extend_from_slice(&bytes);
            let end = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            for line in serde_json::Deserializer::from_slice(&rest[..end]).into_iter::<Line>() {
                match line? {
                    Line { data: Some(event), .. } => receive(event.id),
                    Line { cursor: next, .. } => *cursor = next.context("a line has no cursor")?,
                }
            }
            rest.drain(..end);
        }
        Ok(())
    }

    /// Reads a partition page by page, and returns the number of its events.
    pub(super) async fn drain(&self, partition: &str) -> Result<u64> {
        let query = format!("partition={partition}");
        let mut cursor = "_first".to_owned();
        let mut events = 0;
        loop {
            let before = events;
            self.fetch(&query, &mut cursor, |_| events += 1).await?;
            if events == before {
                return Ok(events);
            }
        }
    }

    /// Follows a partition, and sends each event's id with the time of its arrival.
    pub(super) async fn follow(
        self,
        partition: String,
        style: ReadMode,
        arrivals: UnboundedSender<(Uuid, Instant)>,
    ) {
        let query = match style {
            ReadMode::Stream => format!("partition={partition}&stream=y"),
            ReadMode::LongPoll => format!("partition={partition}&wait=15"),
        };
        let mut cursor = "_first".to_owned();
        let receive = |id| _ = arrivals.send((id, Instant::now()));
        loop {
            if let Err(error) = self.fetch(&query, &mut cursor, receive).await {
                return eprintln!("a reader of partition {partition} failed: {error:#}");
            }
        }
    }
}
