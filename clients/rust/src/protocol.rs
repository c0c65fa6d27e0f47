//! The JSON of the kit's requests and answers.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine};
use postrider_app::types::Headers;
use postrider_app::{BoxError, Error, NewEvent, Received};
use serde::Deserialize;
use serde_json::{Value, json};

pub type Result<T, E = BoxError> = std::result::Result<T, E>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Request {
    pub op: String,
    pub driver: String,
    pub db: Database,
    pub schema: Option<String>,
    pub outbox: Option<String>,
    pub traceparent: Option<String>,
    pub steps: Vec<Step>,
    pub after: Vec<Step>,
    pub end: String,
    pub copies: usize,
    pub once: Option<Once>,
    pub event: Event,
    pub count: usize,
    pub transport: String,
    pub id: Option<String>,
    pub key: Option<String>,
    pub r#type: Option<String>,
    pub content_type: Option<String>,
    pub keys: Vec<String>,
    pub headers: BTreeMap<String, String>,
    pub base64: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Database {
    pub kind: String,
    pub server: String,
    #[serde(alias = "path")]
    pub url: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Step {
    pub r#do: String,
    pub end: String,
    pub text: String,
    pub consumer: String,
    pub id: String,
    pub event: Event,
    pub events: Vec<Event>,
    pub steps: Vec<Step>,
    pub ignore: bool,
    pub catch: bool,
    pub seconds: i64,
    pub on: String,
    pub panic: bool,
    pub cancel: Option<usize>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Once {
    pub consumer: String,
    pub id: String,
    pub hook: Option<Vec<String>>,
    pub deliveries: Option<Vec<Step>>,
    pub workers: usize,
    pub single: bool,
    pub audit: Option<String>,
    pub feed: Option<Feed>,
}

#[derive(Deserialize)]
pub struct Feed {
    pub url: String,
    pub token: String,
    pub restart: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Event {
    id: Option<String>,
    pub key: Value,
    pub topic: String,
    pub r#type: String,
    content_type: Option<String>,
    headers: BTreeMap<String, String>,
    pub json: Value,
    base64: Option<String>,
    not_before: Option<String>,
}

/// Stands for a value that Rust's types refuse before any call, with the code of other languages.
#[derive(Debug)]
pub struct Unrepresentable(pub &'static str);

impl std::fmt::Display for Unrepresentable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for Unrepresentable {}

impl Event {
    pub fn build(&self) -> Result<NewEvent> {
        let rename = |error: BoxError| -> BoxError {
            if error.is::<Error>() { Unrepresentable("append.invalid").into() } else { error }
        };
        self.assemble().map_err(rename)
    }

    fn assemble(&self) -> Result<NewEvent> {
        let key = self.key.as_str().map_or_else(|| self.key.to_string(), str::to_owned);
        let (usual_type, payload) = match &self.base64 {
            Some(text) => ("application/octet-stream", BASE64_STANDARD.decode(text)?),
            None => ("application/json", serde_json::to_vec(&self.json)?),
        };
        let mut headers = Headers::new();
        self.headers.iter().try_for_each(|(name, value)| headers.insert(name, value))?;
        let mut event = NewEvent::builder(key.parse()?, self.topic.parse()?, self.r#type.parse()?)
            .payload(self.content_type.as_deref().unwrap_or(usual_type).parse()?, payload)
            .headers(headers);
        if let Some(id) = &self.id {
            event = event.id(id.parse()?);
        }
        if let Some(time) = &self.not_before {
            event = event.not_before(parse_time(time)?);
        }
        Ok(event.build()?)
    }
}

/// jiff's timestamps end a day before the year 9999 does, so that year is read as the one before.
fn parse_time(text: &str) -> Result<SystemTime> {
    match text.strip_prefix("9999") {
        Some(rest) => Ok(parse_time(&format!("9998{rest}"))? + Duration::from_secs(365 * 86_400)),
        None => Ok(text.parse::<jiff::Timestamp>()?.try_into()?),
    }
}

pub fn show(event: &Received) -> Value {
    json!({
        "id": event.id, "key": event.key, "topic": event.topic, "type": event.event_type,
        "contentType": event.content_type, "headers": event.headers,
        "base64": BASE64_STANDARD.encode(&event.payload),
        "time": event.time.map(|time| time.to_string()),
        "notBefore": event.not_before.map(|time| time.to_string()),
    })
}

pub fn find_code(error: &BoxError) -> &'static str {
    let early = error.downcast_ref::<Unrepresentable>().map(|refusal| refusal.0);
    error.downcast_ref().and_then(Error::code_id).or(early).unwrap_or("other")
}
