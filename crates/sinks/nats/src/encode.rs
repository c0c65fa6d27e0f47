//! Builds the headers of an event's NATS message, and checks its subject.
//!
//! Invariant: no text from an event can end a header or start another, add a wildcard to a subject,
//! or name one of the server's own subjects.

use bytes::Bytes;
use postrider_core::{Error, Record, Result};
use postrider_encoding::{
    CLOUD_EVENTS_PREFIX, Composed, Composer, Encoder, HeaderRules, encode_header_value,
    write_http_headers, write_rfc3339,
};
use uuid::Uuid;

use crate::config::NatsConfig;

/// The capacity to reserve for the headers of a typical event, in bytes.
const USUAL_HEADER_BYTES: usize = 320;
/// The header that the stream uses to detect duplicates.
const MESSAGE_ID: &str = "Nats-Msg-Id";
/// The header that names the stream that must store the message.
const EXPECTED_STREAM: &str = "Nats-Expected-Stream";
/// The first line of the headers. The server's own headers must follow it directly, because NATS
/// 2.9 overlooks a header whose name occurs in an earlier value.
const VERSION_LINE: &str = "NATS/1.0\r\n";
/// The headers that the sink writes, or that the server or its clients act on.
const RESERVED: [&str; 4] = ["content-type", "nats-*", "kv-operation", "status"];

pub(crate) fn build_composer(config: &NatsConfig) -> Result<Composer> {
    let encoder = Encoder::from_settings(config.encoding, config.source.as_deref())?;
    let rules =
        HeaderRules { reserved: &RESERVED, escaped: None, attribute_prefix: CLOUD_EVENTS_PREFIX };
    Composer::new(encoder, &config.message, rules)
}

/// Returns whether a topic or type can stand in a subject without being escaped.
pub(crate) fn is_legal_name(name: &str) -> bool {
    !name.starts_with('$')
        && !name.contains(|c: char| c.is_whitespace() || c == '*' || c == '>')
        && !name.split('.').any(str::is_empty)
}

/// An encoded event that is sent together with other events of its key.
pub(crate) struct EncodedEvent {
    pub(crate) subject: String,
    pub(crate) headers: String,
    pub(crate) payload: Bytes,
}

/// Returns the message's id, which is its first header until `add_previous_ids` or
/// `add_batch_headers` inserts others before it.
pub(crate) fn read_message_id(headers: &str) -> &str {
    let first = headers.lines().nth(1).and_then(|line| line.strip_prefix(MESSAGE_ID));
    first.and_then(|rest| rest.strip_prefix(": ")).expect("the id is the first header")
}

/// Makes the stream refuse each message after the first, unless the message before it is the last
/// one that the stream stored.
pub(crate) fn add_previous_ids(events: &mut [EncodedEvent]) {
    for at in (1..events.len()).rev() {
        let previous = read_message_id(&events[at - 1].headers);
        let line = ["Nats-Expected-Last-Msg-Id: ", previous, "\r\n"].concat();
        events[at].headers.insert_str(VERSION_LINE.len(), &line);
    }
}

/// Makes the messages one atomic batch, which the last one commits.
pub(crate) fn add_batch_headers(events: &mut [EncodedEvent], batch: Uuid) {
    let count = events.len();
    for (number, event) in (1..=count).zip(events) {
        let commit = if number == count { "Nats-Batch-Commit: 1\r\n" } else { "" };
        let lines = format!("Nats-Batch-Id: {batch}\r\nNats-Batch-Sequence: {number}\r\n{commit}");
        event.headers.insert_str(VERSION_LINE.len(), &lines);
    }
}

/// Refuses the subjects on which clients, accounts and gateways receive replies. An event there
/// could pass for an acknowledgement. The server's own subjects start with `$`, which is escaped.
pub(crate) fn check_subject(subject: &str) -> Result<()> {
    if ["_INBOX.", "_R_.", "_GR_."].iter().any(|prefix| subject.starts_with(prefix)) {
        return Err(Error::permanent(format!("the subject {subject} is reserved for replies"))
            .with_remedy("add a prefix to the sink's `subject`"));
    }
    Ok(())
}

/// Changes the message id to `ID/MEMBER`, because a stream stores an id once, and two members of a
/// fleet may have the same event id. The header `postrider-id` gets the plain id.
pub(crate) fn add_member_to_id(headers: &mut String, member: &str) {
    let start = headers.find(MESSAGE_ID).expect("every message has an id");
    let start = start + MESSAGE_ID.len() + ": ".len();
    let end = start + uuid::fmt::Hyphenated::LENGTH;
    let rest = format!("/{member}\r\npostrider-id: {}", &headers[start..end]);
    headers.insert_str(end, &rest);
}

/// Replaces `text` with the headers of an event's message.
///
/// # Errors
/// `Permanent` if a name or value has a character that a header cannot hold. An event's own texts
/// never do, because they have no line breaks.
pub(crate) fn write_headers(
    text: &mut String,
    record: &Record,
    Composed { message, headers, .. }: &Composed<'_>,
    stream: Option<&str>,
) -> Result<()> {
    text.clear();
    text.reserve(USUAL_HEADER_BYTES);
    text.push_str(VERSION_LINE);
    let mut insert = |name: &str, value: &str| {
        let is_name = name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':');
        if !is_name || value.bytes().any(|byte| matches!(byte, b'\r' | b'\n')) {
            return Err(Error::permanent(format!(
                "header {name:?} cannot be sent to NATS: its name \
                 or value has an illegal character"
            )));
        }
        text.extend([name, ": ", value, "\r\n"]);
        Ok(())
    };
    let mut id = Uuid::encode_buffer();
    insert(MESSAGE_ID, record.event.id().as_uuid().hyphenated().encode_lower(&mut id))?;
    if let Some(stream) = stream {
        insert(EXPECTED_STREAM, stream)?;
    }
    write_http_headers(&record.event, message, &mut insert)?;
    insert("postrider-time", write_rfc3339(record.appended_at, &mut [0; 24]))?;
    // The CloudEvents binding for NATS (3.1.3.1), unlike that for HTTP, sends `datacontenttype`
    // like any other attribute.
    if !message.attributes.is_empty() {
        insert("ce-datacontenttype", &encode_header_value(&message.content_type))?;
    }
    headers.iter().try_for_each(|(name, value)| insert(name, value))?;
    text.push_str("\r\n");
    Ok(())
}
