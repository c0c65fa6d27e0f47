//! Fetches, registers and caches schemas.
//!
//! Invariant: one fetch runs at a time, so this sink never registers a schema twice. A schema that
//! is known stays in use while the registry is down.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use postrider_core::{Error, Result};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::client::{Client, outage_error, schema_error};
use super::codec::{Codec, refuse_encryption};
use crate::codes;

/// After this time, the registry is asked about a known schema again.
const MAX_AGE: Duration = Duration::from_secs(300);
/// For this long, a failure is repeated instead of asking the registry again.
const FAILURE_AGE: Duration = Duration::from_secs(1);
/// The most schemas in memory: a key and a value for each of 2,048 topics.
const MAX_SCHEMAS: usize = 4_096;
/// The most other schemas that one schema may refer to, directly or not.
const MAX_REFERENCES: usize = 256;

/// Which schema is wanted.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Wanted {
    pub(super) subject: String,
    /// The Avro schema of a table's changes; `None` for the subject's latest schema.
    pub(super) avro: Option<String>,
}

/// What the last fetch of a schema gave.
struct Entry {
    /// The newest schema that any fetch gave.
    codec: Option<Arc<Codec>>,
    failure: Option<Error>,
    started_at: Instant,
    ended_at: Instant,
}

pub(super) struct Schemas {
    pub(super) client: Client,
    may_register: bool,
    entries: Mutex<HashMap<Wanted, Entry>>,
    fetching: tokio::sync::Mutex<()>,
}

impl Entry {
    fn is_current(&self, since: Option<Instant>) -> bool {
        match (since, &self.codec, &self.failure) {
            (None, Some(_), _) => self.ended_at.elapsed() < MAX_AGE,
            (Some(since), _, None) => self.started_at >= since,
            _ => self.ended_at.elapsed() < FAILURE_AGE,
        }
    }

    fn to_result(&self, since: Option<Instant>) -> Result<Arc<Codec>> {
        match &self.failure {
            Some(error) if since.is_some() || self.codec.is_none() => Err(error.clone()),
            _ => Ok(self.codec.clone().expect("a fetch gives a schema or a failure")),
        }
    }
}

impl Schemas {
    pub(super) fn new(client: Client, may_register: bool) -> Self {
        Self { client, may_register, entries: Mutex::default(), fetching: Default::default() }
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<Wanted, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a schema. With `since`, the registry must have been asked after that time. Waits
    /// for the registry no longer than `until`.
    pub(super) async fn get(
        &self,
        wanted: &Wanted,
        since: Option<Instant>,
        until: Instant,
    ) -> Result<Arc<Codec>> {
        let find =
            || Some(self.entries().get(wanted).filter(|it| it.is_current(since))?.to_result(since));
        if let Some(result) = find() {
            return result;
        }
        let turn = timeout_at(until, self.fetching.lock()).await;
        if let Some(result) = find() {
            return result;
        }
        let started_at = Instant::now();
        let late = || Err(outage_error("the schema registry did not answer in time".into()));
        let fetched = if turn.is_ok() && started_at < until {
            timeout_at(until, self.fetch(wanted)).await.unwrap_or_else(|_| late()).map(Arc::new)
        } else {
            late().map(Arc::new)
        };
        let mut entries = self.entries();
        let former = entries.remove(wanted).and_then(|entry| entry.codec);
        if entries.len() >= MAX_SCHEMAS {
            entries.clear();
        }
        // If the registry says that a schema is gone, consumers could not resolve its id.
        let is_gone = fetched.as_ref().is_err_and(|it| it.code() == Some(codes::REGISTRY_SCHEMA));
        let codec = fetched.clone().ok().or(former.filter(|_| !is_gone));
        let entry = Entry { codec, failure: fetched.err(), started_at, ended_at: Instant::now() };
        entries.entry(wanted.clone()).or_insert(entry).to_result(since)
    }

    async fn fetch(&self, Wanted { subject, avro }: &Wanted) -> Result<Codec> {
        let Some(avro) = avro else {
            let latest = self.fetch_version(subject, "latest").await?;
            return Codec::new(subject, &latest, &self.fetch_references(&latest).await?);
        };
        let mut schema = json!({ "schema": avro });
        let mut found = self.client.call(&[subject], Some(&schema)).await?;
        if found.is_none() && self.may_register {
            // A new version inherits the rules of the latest one.
            let latest = self.client.call(&[subject, "versions", "latest"], None).await?;
            refuse_encryption(subject, &latest.unwrap_or_default())?;
            found = self.client.call(&[subject, "versions"], Some(&schema)).await?;
        }
        let found = found.ok_or_else(|| {
            schema_error(format!("the subject {subject} lacks the table's schema")).with_remedy(
                format!("set registry_register = true, or register this schema: {avro}"),
            )
        })?;
        refuse_encryption(subject, &found)?;
        schema["id"] = found["id"].clone();
        Codec::new(subject, &schema, &[]).map(Codec::for_connect)
    }

    async fn fetch_version(&self, subject: &str, version: &str) -> Result<Value> {
        self.client.call(&[subject, "versions", version], None).await?.ok_or_else(|| {
            schema_error(format!("the schema registry has no subject {subject}")).with_remedy(
                "register its schema; with Apicurio, registry_url ends in /apis/ccompat/v6 or v7",
            )
        })
    }

    /// Returns the name and text of each schema that `schema` refers to, directly or not.
    async fn fetch_references(&self, schema: &Value) -> Result<Vec<(String, String)>> {
        let list = |schema: &Value| schema["references"].as_array().cloned().unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut open = if schema["schemaType"] == "PROTOBUF" { Vec::new() } else { list(schema) };
        let mut found: Vec<(String, String)> = Vec::new();
        while let Some(reference) = open.pop().filter(|_| found.len() < MAX_REFERENCES) {
            let name = text(&reference["name"]);
            if found.iter().all(|(known, _)| *known != name) {
                let version = reference["version"].to_string();
                let other = self.fetch_version(&text(&reference["subject"]), &version).await?;
                open.extend(list(&other));
                found.push((name, text(&other["schema"])));
            }
        }
        Ok(found)
    }
}
