//! A message as `postrider preview` shows it.

/// What a sink would send for an event.
#[derive(Default)]
pub struct Preview {
    /// Where the message goes, and the protocol's own fields, such as `routing_key`.
    pub properties: Vec<(&'static str, String)>,
    /// The headers, in the order of sending.
    pub headers: Vec<(String, String)>,
    /// The body; `None` for a tombstone.
    pub body: Option<Vec<u8>>,
}
