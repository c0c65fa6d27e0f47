//! How an event becomes a message: plain and CloudEvents, and templates over an event.
//!
//! Invariant: payload bytes are never changed; whatever is encoded decodes to the same bytes.

mod cloud_events;
mod composer;
mod config;
mod encoder;
mod headers;
mod http;
mod message;
mod message_template;
mod payload;
mod source;
mod template;
mod time;

pub use cloud_events::CloudEvent;
pub use composer::{Composed, Composer, HeaderRules, is_tombstone};
pub use config::{MessageConfig, Names};
pub use encoder::{Encoder, Encoding};
pub use headers::{custom_headers, escape_header_name, trace_headers, write_http_headers};
pub use http::{CLOUD_EVENTS_PREFIX, decode_header_value, encode_header_value};
pub use message::Message;
pub use payload::{Lines, as_json, is_json};
pub use source::EventSource;
pub use template::{Escape, Template};
pub use time::{format_rfc3339, parse_rfc3339, write_rfc3339};
