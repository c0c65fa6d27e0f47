//! An encoded event, ready for a sink.
//!
//! Invariant: its `Debug` output never shows the body.

use bytes::Bytes;

/// An encoded event.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    /// Media type of the body.
    pub content_type: String,
    /// CloudEvents attributes by their names without prefix; empty unless the mode is binary.
    pub attributes: Vec<(&'static str, String)>,
    /// The body.
    pub body: Bytes,
}

impl std::fmt::Debug for Message {
    /// Leaves out the body, which must never reach a log.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Message {{ {}, {} bytes }}", self.content_type, self.body.len())
    }
}
