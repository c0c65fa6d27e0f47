//! Turns an event into a message that SQS and SNS accept.
//!
//! Invariant: a receiver can restore the payload, the key and every header, byte for byte.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postrider_core::{Record, Result};
use postrider_encoding::{
    CLOUD_EVENTS_PREFIX, Composed, Composer, Encoder, HeaderRules, format_rfc3339, trace_headers,
};
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use crate::config::AwsConfig;

/// The most attributes that SQS allows in a message. SNS accepts more, but then drops the message
/// when it delivers it raw to a queue.
pub(crate) const MAX_ATTRIBUTES: usize = 10;
/// The type of every attribute. AWS counts it towards a message's size.
pub(crate) const DATA_TYPE: &str = "String";
/// The name of the attribute that holds, as a JSON object, the attributes that AWS would refuse.
const PACKED: &str = "postrider-attributes";
const MAX_GROUP_BYTES: usize = 128;
/// The attribute names that an event's headers may not take; `names = "as-given"` frees the first.
/// With either of the last two, AWS's extended clients would read the body as an address in S3.
const ESCAPED: [&str; 4] = ["ce-*", "content-type", "ExtendedPayloadSize", "SQSLargePayloadSize"];

/// One message of a batch.
pub(crate) struct Entry {
    pub body: String,
    pub attributes: Vec<(String, String)>,
    pub group: Option<String>,
    pub deduplication_id: Option<String>,
}

impl Entry {
    /// Returns the size as AWS counts it.
    pub(crate) fn count_bytes(&self) -> usize {
        let sizes = self.attributes.iter().map(|(name, value)| name.len() + value.len());
        self.body.len() + sizes.sum::<usize>() + self.attributes.len() * DATA_TYPE.len()
    }
}

pub(crate) fn build_composer(config: &AwsConfig) -> Result<Composer> {
    let encoder = Encoder::from_settings(config.encoding, config.source.as_deref())?;
    let rules = HeaderRules {
        reserved: &ESCAPED[1..],
        escaped: Some(&ESCAPED),
        attribute_prefix: CLOUD_EVENTS_PREFIX,
    };
    Composer::new(encoder, &config.message, rules)
}

pub(crate) struct EntryEncoder {
    pub composer: Composer,
    pub first_attributes: Vec<String>,
    pub is_fifo: bool,
    pub is_fair: bool,
    /// The suffix of each deduplication id. In a fleet it names the member, because two members may
    /// have the same event id.
    pub id_suffix: String,
}

impl EntryEncoder {
    pub(crate) fn encode(&self, record: &Record) -> Result<Entry> {
        let event = &record.event;
        let id = event.id().to_string();
        let Composed { message, headers, .. } = self.composer.compose(record)?;
        let (body, body_encoding) = match std::str::from_utf8(&message.body) {
            Ok("") => ("-".to_owned(), Some("empty")),
            Ok(text) if is_xml_text(text) && !text.trim().is_empty() => (text.to_owned(), None),
            _ => (STANDARD.encode(&message.body), Some("base64")),
        };
        let mut all = Vec::with_capacity(MAX_ATTRIBUTES);
        let mut add = |name: &str, value: &str| all.push((name.to_owned(), value.to_owned()));
        if let Some(encoding) = body_encoding {
            add("postrider-body", encoding);
        }
        add("content-type", &message.content_type);
        for (name, value) in &message.attributes {
            add(&format!("{CLOUD_EVENTS_PREFIX}{name}"), value);
        }
        add("postrider-id", &id);
        add("postrider-type", event.event_type().as_str());
        add("postrider-topic", event.topic().as_str());
        add("postrider-key", event.key().as_str());
        for (name, value) in trace_headers(event) {
            add(name, &value);
        }
        for (name, value) in &headers {
            add(name, value);
        }
        // With exactly ten attributes, leave out the time. An eleventh would push another attribute
        // into the packed JSON, where filter policies can't see it.
        if all.len() != MAX_ATTRIBUTES {
            all.push(("postrider-time".to_owned(), format_rfc3339(record.appended_at)));
        }
        all.sort_by_key(|(name, _)| !self.first_attributes.contains(name));
        Ok(Entry {
            body,
            attributes: pack_attributes(all),
            group: (self.is_fifo || self.is_fair).then(|| encode_group(event.key().as_str())),
            deduplication_id: self.is_fifo.then(|| id + &self.id_suffix),
        })
    }
}

/// Moves the attributes that AWS would refuse or trim, and those beyond its limit of ten, into one
/// JSON attribute.
fn pack_attributes(all: Vec<(String, String)>) -> Vec<(String, String)> {
    let (mut kept, mut packed): (Vec<_>, Vec<_>) = all.into_iter().partition(|(name, value)| {
        is_attribute_name(name) && !value.is_empty() && value.trim() == value && is_xml_text(value)
    });
    if !packed.is_empty() || kept.len() > MAX_ATTRIBUTES {
        packed.extend(kept.drain(kept.len().min(MAX_ATTRIBUTES - 1)..));
        let object = Map::from_iter(packed.into_iter().map(|(name, value)| (name, value.into())));
        // XML forbids U+FFFE and U+FFFF, so escape them. JSON already escapes the other forbidden
        // characters.
        let json = Value::Object(object).to_string();
        let json = json.replace('\u{fffe}', "\\ufffe").replace('\u{ffff}', "\\uffff");
        kept.push((PACKED.to_owned(), json));
    }
    kept
}

fn encode_group(key: &str) -> String {
    if key.len() <= MAX_GROUP_BYTES && key.bytes().all(|byte| byte.is_ascii_graphic()) {
        return key.to_owned();
    }
    STANDARD.encode(Sha256::digest(key))
}

fn is_xml_text(text: &str) -> bool {
    text.chars().all(|c| matches!(c, ' '..='\u{fffd}' | '\t' | '\n' | '\r' | '\u{10000}'..))
}

pub(crate) fn is_attribute_name(name: &str) -> bool {
    let is_reserved = name.split_once('.').is_some_and(|(first, _)| {
        first.eq_ignore_ascii_case("aws") || first.eq_ignore_ascii_case("amazon")
    });
    !is_reserved && name.split('.').all(is_name)
}

/// Returns whether the text has only letters, digits, `-` and `_`, which AWS allows in all its
/// names.
pub(crate) fn is_name(text: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    !text.is_empty() && text.bytes().all(is_legal)
}
