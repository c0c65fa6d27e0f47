//! Parses one response of the feed into a page of events.
//!
//! Invariant: a page ends at a cursor. Events after the response's last cursor come again in the
//! next page.

use bytes::Bytes;
use postrider_core::{Error, Result};
use postrider_encoding::CloudEvent;
use serde::Deserialize;
use serde_json::value::RawValue;

/// The longest cursor that Postrider's server makes.
const MAX_CURSOR_BYTES: usize = 32 * 1024;

/// Events of one partition, and the cursor after them.
#[derive(Clone)]
#[non_exhaustive]
pub struct Page {
    /// The partition's id.
    pub partition: u16,
    /// Each event's JSON text as the server sent it, oldest first.
    pub events: Vec<Bytes>,
    /// Where the partition continues after these events.
    pub cursor: String,
    /// Whether the server says that the partition ends here. Only Postrider's server says so.
    pub(crate) is_end: bool,
}

/// A line with neither `data` nor `cursor` is an unknown command, which a reader must ignore.
#[derive(Deserialize)]
struct Line<'a> {
    #[serde(borrow)]
    data: Option<&'a RawValue>,
    cursor: Option<String>,
    #[serde(borrow)]
    end: Option<&'a RawValue>,
}

impl Page {
    /// Decodes the events as CloudEvents. Postrider's server always sends CloudEvents.
    ///
    /// # Errors
    /// `Permanent` if an event is not a CloudEvent.
    pub fn decode(&self) -> Result<Vec<CloudEvent>> {
        self.events.iter().map(|event| CloudEvent::from_structured(event)).collect()
    }

    /// Parses the lines of a response. Returns `None` if no line has a cursor.
    pub(crate) fn parse(partition: u16, body: &Bytes) -> Result<Option<Self>> {
        let mut events = Vec::new();
        let mut last = None;
        for text in body.split(|byte| *byte == b'\n').filter(|text| !text.trim_ascii().is_empty()) {
            // The parser's error is dropped, because it may quote a payload.
            let line: Line<'_> = serde_json::from_slice(text).map_err(|_| {
                Error::transient("the feed's response has a line that is not valid FeedAPI")
            })?;
            events.extend(line.data.map(|data| body.slice_ref(data.get().as_bytes())));
            let is_end = line.end.is_some_and(|end| end.get() == "true");
            last = line.cursor.map(|cursor| (cursor, events.len(), is_end)).or(last);
        }
        let Some((cursor, count, is_end)) = last else { return Ok(None) };
        if cursor.len() > MAX_CURSOR_BYTES {
            return Err(Error::permanent(format!(
                "the feed sent a cursor of over {MAX_CURSOR_BYTES} bytes"
            ))
            .with_remedy("ask its operator"));
        }
        events.truncate(count);
        Ok(Some(Self { partition, events, cursor, is_end }))
    }
}
