//! The CloudEvents `source`: where an event comes from.
//!
//! Invariant: a source is a non-empty URI-reference (RFC 3986), as CloudEvents 1.0 requires.

use std::fmt;

use postrider_core::{Error, Result};

/// A URI-reference that names the system whose events these are, for example `/shop/orders`.
#[derive(Clone, PartialEq, Eq)]
pub struct EventSource(String);

impl EventSource {
    /// Creates the value of the CloudEvents attribute `source` from a URI reference.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) with the offset of the first
    /// character that is not allowed in a URI.
    pub fn new(text: impl Into<String>) -> Result<Self> {
        let text = text.into();
        if text.is_empty() {
            let error = Error::permanent("source is empty").with_key("source");
            return Err(error.with_remedy("set it to a name for this system, such as /shop/orders"));
        }
        let Some(at) = find_illegal_byte(text.as_bytes()) else { return Ok(Self(text)) };
        let problem = format!(
            "source {text:?} is not a URI reference: the character at byte {} is not allowed",
            at + 1
        );
        Err(Error::permanent(problem).with_key("source").with_remedy("percent-encode it"))
    }

    /// Returns the text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for EventSource {
    /// Returns `/postrider`, which is enough as long as only one system sends events.
    fn default() -> Self {
        Self("/postrider".into())
    }
}

impl fmt::Debug for EventSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// Returns the index of the first byte that RFC 3986 does not allow. It allows unreserved and
/// reserved characters, and `%` before two hexadecimal digits.
fn find_illegal_byte(bytes: &[u8]) -> Option<usize> {
    let legal = |at: usize, byte: u8| match byte {
        b'%' => {
            let digits = bytes.get(at + 1..at + 3);
            digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
        }
        _ => byte.is_ascii_alphanumeric() || b"-._~:/?#[]@!$&'()*+,;=".contains(&byte),
    };
    bytes.iter().enumerate().position(|(at, byte)| !legal(at, *byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_uri_references_are_taken() {
        for yes in ["/shop", "urn:uuid:1", "https://example.com/a%20b?x#y", "//h", "a"] {
            assert!(EventSource::new(yes).is_ok(), "{yes}");
        }
        for (no, offset) in [("a b", "byte 2"), ("/é", "byte 2"), ("%2", "byte 1"), ("<", "byte 1")]
        {
            let text = EventSource::new(no).expect_err("no URI").to_string();
            assert!(text.contains(offset), "{text}");
        }
        assert!(EventSource::new("").is_err());
        assert!(EventSource::new(EventSource::default().as_str()).is_ok());
    }
}
