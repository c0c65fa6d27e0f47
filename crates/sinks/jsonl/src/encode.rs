//! Encodes an event as one line of JSON.
//!
//! Invariant: the only line break of a line is its last byte. The payload can be recovered exactly,
//! from the raw text of `data` or by decoding `dataBase64`.

use std::io::Write;

use base64::engine::general_purpose::STANDARD;
use postrider_core::{PartitionId, Record, Timestamp};
use postrider_encoding::{as_json, format_rfc3339};

/// Encodes lines. It caches the last formatted time, because most events of a batch share a
/// millisecond.
#[derive(Debug, Default)]
pub(crate) struct LineEncoder {
    last_time: Option<(Timestamp, String)>,
}

const MEMORY: &str = "writing to memory does not fail";

impl LineEncoder {
    /// Appends the record's line to `out`.
    pub(crate) fn write(&mut self, out: &mut Vec<u8>, partition: &PartitionId, record: &Record) {
        let event = &record.event;
        write!(out, "{{\"id\":\"{}\",\"position\":\"{}\"", event.id(), record.position)
            .expect(MEMORY);
        for (name, value) in [
            ("partition", partition.as_str()),
            ("topic", event.topic().as_str()),
            ("key", event.key().as_str()),
            ("type", event.event_type().as_str()),
            ("contentType", event.content_type().as_str()),
            ("appendedAt", self.format_time(record.appended_at)),
        ] {
            out.extend_from_slice(b",\"");
            out.extend_from_slice(name.as_bytes());
            out.extend_from_slice(b"\":");
            write_text(out, value);
        }
        out.extend_from_slice(b",\"headers\":{");
        for (index, (name, value)) in event.headers().iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            write_text(out, name);
            out.push(b':');
            write_text(out, value);
        }
        out.push(b'}');
        write_payload(out, record);
        out.extend_from_slice(b"}\n");
    }

    fn format_time(&mut self, time: Timestamp) -> &str {
        self.last_time.take_if(|(last, _)| *last != time);
        &self.last_time.get_or_insert_with(|| (time, format_rfc3339(time))).1
    }
}

fn write_payload(out: &mut Vec<u8>, record: &Record) {
    // Two searches for one character each are faster than one search for either, which goes byte by
    // byte.
    let one_line = |text: &str| !text.contains('\n') && !text.contains('\r');
    match as_json(&record.event).filter(|raw| one_line(raw.get())) {
        Some(raw) => {
            out.extend_from_slice(b",\"data\":");
            out.extend_from_slice(raw.get().as_bytes());
        }
        None => {
            out.extend_from_slice(b",\"dataBase64\":\"");
            let encoder = base64::display::Base64Display::new(record.event.payload(), &STANDARD);
            write!(out, "{encoder}").expect(MEMORY);
            out.push(b'"');
        }
    }
}

fn write_text(out: &mut Vec<u8>, text: &str) {
    serde_json::to_writer(out, text).expect("a string serialises, and memory takes every write");
}
