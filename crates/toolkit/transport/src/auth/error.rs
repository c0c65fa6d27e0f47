//! Builds the errors of a failed token fetch (refused or unavailable), and quotes other programs'
//! messages without their secrets.

use postrider_core::{Error, codes};

/// The most characters of another program's message that an error quotes. Entra ID's messages have
/// about 300, with their trace ids.
const MAX_QUOTED_CHARS: usize = 500;
/// The longest word of another program's message that an error quotes. A longer word is more likely
/// a token than a name.
const MAX_WORD_BYTES: usize = 160;

/// Returns the error for a failure that lasts until somebody corrects it.
pub(super) fn refusal_error(text: impl Into<String>) -> Error {
    Error::permanent(text.into()).with_code(codes::TOKEN_REFUSED)
}

/// Returns the error for a failure that may end by itself.
pub(super) fn outage_error(text: impl Into<String>) -> Error {
    Error::transient(text.into()).with_code(codes::TOKEN_UNAVAILABLE)
}

/// Returns another program's message as one short line. Replaces `secret`, and every word that
/// looks like a token, with `<secret>`.
pub(super) fn quote_safely(text: &str, secret: &str) -> String {
    let text = if secret.is_empty() { text.to_owned() } else { text.replace(secret, "<secret>") };
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let words = words.filter(|word| !word.is_empty()).map(|word| {
        // Every JWT begins with these letters.
        if word.contains("eyJ") || word.len() > MAX_WORD_BYTES { "<secret>" } else { word }
    });
    Vec::from_iter(words).join(" ").chars().take(MAX_QUOTED_CHARS).collect()
}
