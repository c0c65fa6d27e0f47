//! A message of SQS, decoded as `docs/sinks/aws.md` tells receivers to.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

/// A decoded message.
#[derive(Debug, Clone)]
pub struct Message {
    /// Its place in a FIFO queue, if the server names it.
    pub sequence: Option<u128>,
    /// All attributes, with the packed ones.
    pub attributes: BTreeMap<String, String>,
    /// The payload.
    pub body: Vec<u8>,
}

impl Message {
    /// Decodes a received message, or an entry of a batch. Returns `None` if it is malformed.
    pub fn decode(message: &Value) -> Option<Self> {
        let mut attributes = BTreeMap::<String, String>::new();
        for (name, value) in message["MessageAttributes"].as_object()? {
            attributes.insert(name.clone(), value["StringValue"].as_str()?.to_owned());
        }
        if let Some(packed) = attributes.remove("postrider-attributes") {
            attributes.append(&mut serde_json::from_str(&packed).ok()?);
        }
        let text = message["Body"].as_str().or(message["MessageBody"].as_str())?;
        let body = match attributes.get("postrider-body").map(String::as_str) {
            Some("empty") => Vec::new(),
            Some("base64") => STANDARD.decode(text).ok()?,
            _ => text.into(),
        };
        let sequence = message["Attributes"]["SequenceNumber"].as_str();
        Some(Self { sequence: sequence.and_then(|text| text.parse().ok()), attributes, body })
    }

    /// Returns an attribute, or an empty text.
    pub fn get(&self, name: &str) -> String {
        self.attributes.get(name).cloned().unwrap_or_default()
    }

    /// Returns the event's own headers, sorted by their names in lower case.
    pub fn list_headers(&self) -> Vec<(String, String)> {
        let mut headers = Vec::from_iter(self.attributes.iter().filter_map(|(name, value)| {
            let is_own = name != "content-type" && !name.starts_with("postrider-");
            let name = name.strip_prefix("postrider-header-").or(is_own.then_some(name.as_str()))?;
            Some((name.to_ascii_lowercase(), value.clone()))
        }));
        headers.sort();
        headers
    }
}
