//! The readers of the feed: one by FeedAPI, and on PostgreSQL one by SQL. Neither retries.
//!
//! Invariant: a cursor is acknowledged only after the reader by SQL has passed it, so the stored
//! cursor holds retention back for both.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use postrider_feed_client::CloudEvent;
use reqwest::{Client, Method};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::runtime::{Builder, Runtime};

use super::deployment::{Deployment, TOKEN};
use super::judge::Sighting;
use crate::routing::session::{Address, Session};

/// The longest wait for anything that must happen.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
const SQL_PAGE_ROWS: usize = 200;

/// An HTTP client whose calls block.
pub(super) struct Http {
    client: Client,
    runtime: Runtime,
}

impl Http {
    pub(super) fn new() -> Result<Self> {
        // A kept connection would not outlive a restart.
        let builder = Client::builder().no_proxy().tls_certs_only([]).pool_max_idle_per_host(0);
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self { client: builder.timeout(PATIENCE).build()?, runtime })
    }

    /// Returns the body of a successful answer.
    pub(super) fn ask(&self, method: Method, url: &str) -> Result<String> {
        let mut request = self.client.request(method, url);
        if url.contains("/feed") {
            request = request.bearer_auth(TOKEN);
        }
        self.runtime.block_on(async {
            let response = request.send().await?;
            let status = response.status();
            let body = response.text().await?;
            ensure!(status.is_success(), "status {status}: {}", body.trim().replace('\n', "; "));
            Ok(body)
        })
    }
}

/// A line of FeedAPI.
#[derive(Deserialize)]
struct Line<'a> {
    cursor: Option<String>,
    #[serde(borrow)]
    data: Option<&'a RawValue>,
}

pub(super) struct Readers<'a> {
    deployment: &'a Deployment<'a>,
    session: Option<Session>,
    /// Each partition's cursor over HTTP, and its position in SQL as a literal.
    cursors: Vec<String>,
    positions: Vec<String>,
    by_http: Vec<Sighting>,
    by_sql: Vec<Sighting>,
}

impl<'a> Readers<'a> {
    /// Returns nothing for a source without a feed.
    pub(super) fn connect(deployment: &'a Deployment<'a>) -> Result<Option<Self>> {
        let Ok(partitions) = deployment.choices.get("partitions").parse() else { return Ok(None) };
        let has_sql = matches!(deployment.address, Address::Postgres(_));
        let mut session = has_sql.then(|| deployment.address.connect()).transpose()?;
        if let Some(session) = &mut session {
            // `tick` needs it.
            session.execute("SET default_transaction_isolation = 'read committed'")?;
        }
        let first = if deployment.has_stored_cursor() { "_ack" } else { "_first" };
        Ok(Some(Self {
            deployment,
            session,
            cursors: vec![first.to_owned(); partitions],
            positions: vec!["NULL".to_owned(); partitions],
            by_http: Vec::new(),
            by_sql: Vec::new(),
        }))
    }

    /// Returns what each reader has seen.
    pub(super) fn list_seen(&self) -> Vec<Vec<Sighting>> {
        let by_sql = self.session.as_ref().map(|_| self.by_sql.clone());
        by_sql.into_iter().chain([self.by_http.clone()]).collect()
    }

    /// Lets both readers read on, and returns their errors.
    pub(super) fn read(&mut self, http: &Http) -> Vec<anyhow::Error> {
        let before = self.cursors.clone();
        let by_http = self.read_by_http(http).context("read over HTTP").err();
        let by_sql = self.read_by_sql().context("read by SQL").err();
        let mut errors = Vec::from_iter(by_http.into_iter().chain(by_sql));
        if errors.is_empty() && self.deployment.has_stored_cursor() {
            for cursor in self.cursors.iter().filter(|cursor| !before.contains(cursor)) {
                let url = self.deployment.format_feed_url(&format!("/ack?cursor={cursor}"));
                errors.extend(http.ask(Method::POST, &url).context("acknowledge").err());
            }
        }
        errors
    }

    fn read_by_http(&mut self, http: &Http) -> Result<()> {
        let get = |path: &str| http.ask(Method::GET, &self.deployment.format_feed_url(path));
        let feed: Value = serde_json::from_str(&get("")?)?;
        let token = feed["token"].as_str().context("the discovery has no token")?;
        for (at, cursor) in self.cursors.iter_mut().enumerate() {
            let id = feed["partitions"][at]["id"].as_str().context("a partition is missing")?;
            let page = get(&format!("/events?token={token}&partition={id}&cursor={cursor}"))?;
            for text in page.lines() {
                let line: Line<'_> = serde_json::from_str(text)?;
                if let Some(data) = line.data {
                    let event = CloudEvent::from_structured(data.get().as_bytes())?;
                    let key = event.subject.unwrap_or_default();
                    self.by_http.push(Sighting::parse(event.id.parse()?, &key, &event.data));
                }
                if let Some(next) = line.cursor {
                    *cursor = next;
                }
            }
        }
        Ok(())
    }

    /// Ticks, and reads each partition up to the head.
    fn read_by_sql(&mut self) -> Result<()> {
        let Some(session) = &mut self.session else { return Ok(()) };
        let outbox = self.deployment.outbox();
        session.execute(&format!("SELECT postrider.tick('{outbox}')"))?;
        for (partition, position) in self.positions.iter_mut().enumerate() {
            loop {
                let rows: Vec<String> = session.query_postgres(&format!(
                    "SELECT json_build_array(position, appended_at IS NOT NULL, id, key,
                        translate(encode(payload, 'base64'), E'\\n', ''))::text
                    FROM postrider.read_feed('{outbox}', {partition}, {position}, {SQL_PAGE_ROWS})"
                ))?;
                let mut events = 0;
                for row in &rows {
                    let row: Value = serde_json::from_str(row)?;
                    let text = |at: usize| row[at].as_str().unwrap_or_default();
                    *position = format!("'{}'", text(0));
                    if row[1] == true {
                        let payload = BASE64.decode(text(4))?;
                        self.by_sql.push(Sighting::parse(text(2).parse()?, text(3), &payload));
                        events += 1;
                    }
                }
                if events < SQL_PAGE_ROWS {
                    break;
                }
            }
        }
        Ok(())
    }
}
