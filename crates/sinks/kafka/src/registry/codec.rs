//! Checks a payload against one schema, and frames it: a zero, the schema's id, then the data.
//!
//! Invariant: an error names the field that does not fit, and never its value.

use std::error::Error as StdError;

use bytes::Bytes;
use postrider_core::{Error, Result};
use serde_json::Value;

use super::avro::Avro;
use super::client::schema_error;
use super::values::write_count;
use crate::codes;

/// The most names of records that an error lists.
const MAX_NAMES: usize = 20;

pub(super) struct Codec {
    subject: String,
    id: u32,
    format: Format,
}

enum Format {
    Avro(Box<Avro>),
    Json(Box<jsonschema::Validator>),
    Protobuf(Messages),
}

/// The names of the messages in a `.proto` file.
#[derive(Default)]
struct Messages {
    /// In the file's order, because a frame has the message's index.
    outermost: Vec<String>,
    nested: Vec<String>,
}

impl Messages {
    fn find(&self, record: &str) -> Option<usize> {
        self.outermost.iter().position(|name| name == strip_package(record))
    }
}

fn strip_package(record: &str) -> &str {
    record.rsplit('.').next().unwrap_or_default()
}

/// Refuses a version whose rules encrypt fields. Confluent's serialisers run such rules, so the
/// subject's owner expects that those fields never reach the broker in clear.
pub(super) fn refuse_encryption(subject: &str, version: &Value) -> Result<()> {
    let lists = ["domainRules", "encodingRules"].map(|list| version["ruleSet"][list].as_array());
    let is_encrypting = |rule: &Value| {
        rule["type"].as_str().is_some_and(|it| it.starts_with("ENCRYPT"))
            && rule["disabled"] != true
    };
    if lists.into_iter().flatten().flatten().any(is_encrypting) {
        let problem =
            format!("the schema of {subject} has a rule that encrypts, and Postrider cannot");
        return Err(schema_error(problem).with_remedy("use a subject without such a rule"));
    }
    Ok(())
}

impl Codec {
    /// Parses the registry's `answer`. `references` has the schemas that it refers to, by name.
    pub(super) fn new(
        subject: &str,
        answer: &Value,
        references: &[(String, String)],
    ) -> Result<Self> {
        refuse_encryption(subject, answer)?;
        let refuse = |why| schema_error(format!("the schema of {subject} cannot be used: {why}"));
        let id = answer["id"].as_u64().and_then(|id| id.try_into().ok());
        let id = id.ok_or_else(|| refuse("the registry gave no id".into()))?;
        let format = parse_format(answer, references).map_err(refuse)?;
        Ok(Self { subject: subject.to_owned(), id, format })
    }

    /// Makes the codec read JSON as Kafka Connect's converter writes it.
    pub(super) fn for_connect(mut self) -> Self {
        if let Format::Avro(avro) = &mut self.format {
            avro.is_connect = true;
        }
        self
    }

    /// Returns whether the schema has a record or message of this name, or needs none.
    pub(super) fn has_record(&self, record: &str) -> bool {
        match &self.format {
            Format::Avro(avro) => avro.has_record(record),
            Format::Json(_) => true,
            Format::Protobuf(messages) => messages.find(record).is_some(),
        }
    }

    /// Says which names exist, if `record` is none of them.
    fn suggest_records(&self, record: &str) -> Option<String> {
        let names = match &self.format {
            _ if record.is_empty() || self.has_record(record) => return None,
            Format::Avro(avro) => avro.list_records(),
            Format::Json(_) => return None,
            Format::Protobuf(messages) => messages.outermost.clone(),
        };
        let shown = names.get(..MAX_NAMES).map_or(names.join(", "), |it| it.join(", ") + ", …");
        Some(format!("; the schema has no {record}, only {shown}"))
    }

    /// Frames a payload. If the schema has several records or messages, `record` names one.
    ///
    /// # Errors
    /// `Permanent` if the payload does not fit.
    pub(super) fn frame(&self, payload: &[u8], record: &str) -> Result<Bytes> {
        let mut out = Vec::with_capacity(8 + payload.len());
        out.push(0);
        out.extend(self.id.to_be_bytes());
        let written = match &self.format {
            Format::Avro(avro) => avro.write_payload(payload, record, &mut out),
            Format::Json(validator) => validate(validator, payload).map(|()| out.extend(payload)),
            Format::Protobuf(messages) => write_protobuf(messages, record, payload, &mut out),
        };
        written.map(|()| out.into()).map_err(|why| {
            let Self { subject, id, .. } = self;
            let names = self.suggest_records(record);
            let remedy = if names.is_some() { "register it, or set registry_record" } else { "" };
            let names = names.unwrap_or_default();
            let text = format!("the event does not fit schema {id} of {subject}: {why}{names}");
            Error::permanent(text).with_remedy(remedy).with_code(codes::REGISTRY_MISMATCH)
        })
    }
}

fn parse_format(
    answer: &Value,
    references: &[(String, String)],
) -> Result<Format, Box<dyn StdError>> {
    let text = answer["schema"].as_str().unwrap_or_default();
    let avro = || Avro::parse(text, references).map(|avro| Format::Avro(avro.into()));
    // The protocol leaves the type out for Avro, and Apicurio 2 leaves it out for every schema.
    let kind = answer["schemaType"].as_str();
    match (kind, serde_json::from_str::<Value>(text)) {
        (Some("PROTOBUF"), _) | (None, Err(_)) => Ok(Format::Protobuf(list_messages(text))),
        (Some("JSON") | None, Ok(json))
            if kind.is_some() || json["type"] == "object" || json["$schema"].is_string() =>
        {
            let mut options = jsonschema::options().with_retriever(References(references.into()));
            if json["$schema"].is_null() {
                // Confluent's registry assumes this draft too.
                options = options.with_draft(jsonschema::Draft::Draft7);
            }
            Ok(Format::Json(options.build(&json)?.into()))
        }
        _ => avro(),
    }
}

/// Resolves a JSON Schema's `$ref` among the registry's references, and never over the network.
struct References(Vec<(String, String)>);

impl jsonschema::Retrieve for References {
    fn retrieve(
        &self,
        uri: &jsonschema::Uri<String>,
    ) -> Result<Value, Box<dyn StdError + Send + Sync>> {
        let is_named = |name: &str| uri.as_str().ends_with(name.trim_start_matches(['.', '/']));
        let found = self.0.iter().filter(|(name, _)| is_named(name));
        let found = found.max_by_key(|(name, _)| name.len());
        Ok(serde_json::from_str(&found.ok_or("it is not among the schema's references")?.1)?)
    }
}

fn validate(validator: &jsonschema::Validator, payload: &[u8]) -> Result<(), String> {
    let json: Value = serde_json::from_slice(payload).map_err(|_| "the payload is not JSON")?;
    validator.validate(&json).map_err(|error| match error.instance_path().as_str() {
        "" => error.masked().to_string(),
        path => format!("field {}: {}", path[1..].replace('/', "."), error.masked()),
    })
}

/// Writes the index of the message within its file, and then the payload.
fn write_protobuf(
    messages: &Messages,
    record: &str,
    payload: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), String> {
    // No field has the number 0, and `{` or `[` would begin a group, which is deprecated.
    if matches!(payload.first(), Some(0 | b'{' | b'[')) {
        return Err("the payload is JSON or is framed already; append Protobuf's bytes".into());
    }
    // The only message takes events of any type, unless the payload could be a nested message.
    let is_nested = messages.nested.iter().any(|name| name == strip_package(record));
    let only = (messages.outermost.len() == 1 && !is_nested).then_some(0);
    match messages.find(record).or(only) {
        Some(0) => out.push(0),
        Some(index) => [1, index].into_iter().for_each(|number| write_count(out, number)),
        None => return Err("the event's type names no outermost message".into()),
    }
    out.extend(payload);
    Ok(())
}

fn list_messages(mut text: &str) -> Messages {
    let mut names = Messages::default();
    let mut depth = 0;
    let mut last_words = ["", ""];
    while let Some(first) = text.chars().next() {
        let rest = &text[first.len_utf8()..];
        let skip_to = |end| rest.split_once(end).map_or("", |(_, after)| after);
        let word = text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or("");
        text = match first {
            '/' if rest.starts_with('/') => skip_to("\n"),
            '/' if rest.starts_with('*') => skip_to("*/"),
            '"' | '\'' => {
                let mut chars = rest.chars();
                while let Some(c) = chars.next().filter(|c| *c != first) {
                    if c == '\\' {
                        chars.next();
                    }
                }
                chars.as_str()
            }
            _ if !word.is_empty() => {
                last_words = [last_words[1], word];
                &text[word.len()..]
            }
            _ => {
                if let ('{', ["message", name]) = (first, last_words) {
                    let list = if depth == 0 { &mut names.outermost } else { &mut names.nested };
                    list.push(name.to_owned());
                }
                depth += i32::from(first == '{') - i32::from(first == '}');
                rest
            }
        };
    }
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(kind: &str, schema: &str, references: &[(String, String)]) -> Codec {
        Codec::new("s", &json!({"id": 7, "schemaType": kind, "schema": schema}), references)
            .unwrap()
    }

    #[test]
    fn protobuf_is_framed_with_the_index_of_its_message() {
        let file = r#"option a = "\" message X {"; // message Y {
            message A { message Inner {} } /* message Z { */ enum E {} message B{}"#;
        let codec = parse("PROTOBUF", file, &[]);
        assert_eq!(*codec.frame(&[8, 1], "shop.A").unwrap(), [0, 0, 0, 0, 7, 0, 8, 1]);
        assert_eq!(*codec.frame(&[8, 1], "B").unwrap(), [0, 0, 0, 0, 7, 2, 2, 8, 1]);
        let error = codec.frame(&[8, 1], "Inner").unwrap_err().chain();
        assert!(error.contains("the schema has no Inner, only A, B;"), "{error}");
        assert!(codec.frame(b"{}", "A").is_err());
    }

    #[test]
    fn the_only_message_takes_any_type_but_that_of_a_nested_message() {
        let codec = parse("PROTOBUF", "message A { message Inner {} }", &[]);
        assert_eq!(*codec.frame(&[8, 1], "Other").unwrap(), [0, 0, 0, 0, 7, 0, 8, 1]);
        assert!(codec.frame(&[8, 1], "Inner").is_err());
    }

    #[test]
    fn only_an_active_rule_that_encrypts_refuses_a_schema() {
        let is_refused = |list: &str, rule: Value| {
            let answer = json!({"id": 7, "schema": "\"string\"", "ruleSet": {list: [rule]}});
            Codec::new("s", &answer, &[]).is_err()
        };
        assert!(is_refused("domainRules", json!({"type": "ENCRYPT"})));
        assert!(is_refused("encodingRules", json!({"type": "ENCRYPT_PAYLOAD"})));
        assert!(!is_refused("domainRules", json!({"type": "ENCRYPT", "disabled": true})));
        assert!(!is_refused("domainRules", json!({"type": "CEL"})));
    }

    #[test]
    fn json_is_validated_through_references_and_keeps_its_bytes() {
        let money = [("money.json".into(), r#"{"type":"number"}"#.into())];
        let codec = parse("JSON", r#"{"properties":{"total":{"$ref":"money.json"}}}"#, &money);
        assert_eq!(
            &codec.frame(br#"{ "total": 1.50 }"#, "").unwrap()[5..],
            br#"{ "total": 1.50 }"#
        );
        let error = codec.frame(br#"{"total":"secret"}"#, "").unwrap_err().chain();
        assert!(error.contains("field total") && !error.contains("secret"), "{error}");
    }
}
