//! The two ways in which getting a token fails, and quoting what others say about it.

use postrider_core::{Error, codes};

/// The longest quotation. Entra ID's sentences have about 300 characters with their trace ids.
const MAX_QUOTED_CHARS: usize = 500;
/// A longer word is more likely a token than a name.
const MAX_WORD_BYTES: usize = 160;

/// Returns the error for a failure that lasts until somebody corrects it.
pub(super) fn refusal_error(text: impl Into<String>) -> Error {
    Error::permanent(text.into()).with_code(codes::TOKEN_REFUSED)
}

/// Returns the error for a failure that may end by itself.
pub(super) fn outage_error(text: impl Into<String>) -> Error {
    Error::transient(text.into()).with_code(codes::TOKEN_UNAVAILABLE)
}

/// Returns another program's words as one short line, without `secret` and what looks like a token.
pub(super) fn quote_safely(text: &str, secret: &str) -> String {
    let text = if secret.is_empty() { text.to_owned() } else { text.replace(secret, "<secret>") };
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let words = words.filter(|word| !word.is_empty()).map(|word| {
        // Every JWT begins with these letters.
        if word.contains("eyJ") || word.len() > MAX_WORD_BYTES { "<secret>" } else { word }
    });
    Vec::from_iter(words).join(" ").chars().take(MAX_QUOTED_CHARS).collect()
}
