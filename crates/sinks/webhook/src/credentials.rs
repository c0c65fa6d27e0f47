//! Removes the sink's credentials from a response that echoes them.
//!
//! Invariant: credentials are removed before the response is truncated, so truncating leaves no
//! part of a secret. This guards against error pages, not against a receiver that disguises what it
//! was sent.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{percent_decode_str, percent_encode_byte};
use postrider_core::limits::MAX_ANSWER_BYTES;
use url::Url;

use crate::config::WebhookConfig;

/// The shortest value that is redacted. A shorter value, as in `?v=2`, is no secret and occurs in
/// any text.
const MIN_SECRET_BYTES: usize = 4;
/// Text that matches this many bytes from a secret's start is always redacted, even if letters
/// follow or the rest of the secret is missing.
const SURE_MATCH_BYTES: usize = 12;

/// The secrets to remove from a response before its text is stored with a dead letter.
#[derive(Clone, Default)]
pub(crate) struct Credentials(Vec<String>);

impl Credentials {
    pub(crate) fn new(config: &WebhookConfig) -> Self {
        let mut all = Self::default();
        for (name, value) in &config.headers {
            let name = name.to_ascii_lowercase();
            if name != "user-agent" && !name.starts_with("accept") {
                all.add_header(value.expose());
            }
        }
        for key in &config.signing_keys {
            all.add(key.expose());
            all.add(key.expose().split_once('_').unwrap_or_default().1);
        }
        for url in config.proxy.iter().chain([&config.url]) {
            all.add_url(url.expose());
        }
        all
    }

    /// Adds a header's value to the secrets, and also the parts of a value such as `Bearer TOKEN`
    /// or `a=TOKEN; b=TOKEN`.
    pub(crate) fn add_header(&mut self, value: &str) {
        self.add(value);
        for part in value.split([' ', ',', ';', '=', '"']).skip(1) {
            self.add(part);
        }
        if let Some(Ok(login)) = value.strip_prefix("Basic ").map(|text| STANDARD.decode(text)) {
            String::from_utf8_lossy(&login).splitn(2, ':').for_each(|part| self.add(part));
        }
    }

    fn add_url(&mut self, text: &str) {
        let scheme = if text.contains("://") { "" } else { "http://" };
        let Ok(url) = Url::parse(&format!("{scheme}{text}")) else { return };
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let login = decode(&format!("{}:{}", url.username(), url.password().unwrap_or_default()));
        if login != ":" {
            self.add_header(&format!("Basic {}", STANDARD.encode(login)));
        }
        for pair in url.query().unwrap_or_default().split('&') {
            let value = pair.split_once('=').map(|(_, value)| value);
            self.add(&decode(value.filter(|value| value.len() > 1).unwrap_or(pair)));
        }
        // Many services put a token into the path. Treat only long segments and those with a digit
        // as secrets, so that a word such as `orders` stays readable.
        for segment in url.path().split('/') {
            if segment.len() >= 16 || segment.contains(|c: char| c.is_ascii_digit()) {
                self.add(&decode(segment));
            }
        }
    }

    fn add(&mut self, secret: &str) {
        if secret.trim().len() >= MIN_SECRET_BYTES {
            self.0.push(secret.trim().to_owned());
        }
    }

    /// Replaces each secret with `[redacted]`, and stops just after `MAX_ANSWER_BYTES`. If `text`
    /// is only the start of the response, the result ends in `…`.
    pub(crate) fn redact(&self, text: &str, is_whole: bool) -> String {
        let mut shown = String::new();
        let mut hidden_until = 0;
        for (at, found) in text.char_indices() {
            if shown.len() > MAX_ANSWER_BYTES {
                return shown;
            }
            if at < hidden_until {
                continue;
            }
            let rest = &text.as_bytes()[at..];
            match self.0.iter().filter_map(|secret| match_secret(rest, secret, is_whole)).max() {
                Some(length) => {
                    hidden_until = at + length;
                    shown.push_str("[redacted]");
                }
                None => shown.push(found),
            }
        }
        shown + if is_whole { "" } else { "…" }
    }
}

/// Returns how many bytes to redact at the start of the text, if the secret or enough of its
/// beginning is there. `is_whole` is false if the text was cut off, perhaps inside the secret.
fn match_secret(text: &[u8], secret: &str, is_whole: bool) -> Option<usize> {
    let mut rest = text;
    let mut matched = 0;
    for wanted in secret.chars() {
        let Some(length) = match_character(rest, wanted) else { break };
        rest = &rest[length..];
        matched += wanted.len_utf8();
    }
    let is_word = matched == secret.len() && !rest.first().is_some_and(u8::is_ascii_alphabetic);
    let is_cut = !is_whole && rest.is_empty() && matched >= MIN_SECRET_BYTES;
    (is_word || is_cut || matched >= SURE_MATCH_BYTES).then_some(text.len() - rest.len())
}

/// Returns the length in bytes of `wanted` at the start of the text, if it is there: plain, or
/// escaped as in a URL, JSON or HTML.
fn match_character(text: &[u8], wanted: char) -> Option<usize> {
    let match_form = |form: &str| {
        text.get(..form.len())?.eq_ignore_ascii_case(form.as_bytes()).then_some(form.len())
    };
    let mut buffer = [0; 4];
    let plain = &*wanted.encode_utf8(&mut buffer);
    let code = u32::from(wanted);
    let escaped = match (text.first()?, wanted) {
        _ if wanted.is_ascii_alphanumeric() => None,
        (b'+', ' ') | (b' ', '+') => Some(1),
        (b'%', _) => match_form(&plain.bytes().map(percent_encode_byte).collect::<String>()),
        (b'\\', _) => match_form(&format!("\\{wanted}")).or(match_form(&format!("\\u{code:04x}"))),
        // Accept any HTML entity here. The secret's other characters decide whether it matches.
        (b'&', _) => text.iter().take(9).position(|byte| *byte == b';').map(|end| end + 1),
        _ => None,
    };
    escaped.or_else(|| match_form(plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redact(text: &str, is_whole: bool) -> String {
        let mut config = WebhookConfig::new("https://shop.example/orders/{key}?v=2&env=prod");
        config.proxy = Some("ann:p%C3%A4ss@127.0.0.1:3128".into());
        config.headers.insert("Accept".into(), "application/json".into());
        config.headers.insert("Authorization".into(), "Bearer ab/cd+ef0123456789".into());
        Credentials::new(&config).redact(text, is_whole)
    }

    #[test]
    fn a_secret_is_found_escaped_and_shortened() {
        for form in [
            "Bearer ab/cd+ef0123456789",
            r"ab\/cd\u002Bef0123456789",
            "Bearer+ab%2fcd%2Bef0123456789",
            "ab&#x2F;cd&#43;ef0123456789",
            "ab/cd+ef0123",
            r"p\u00e4ss",
            "p%C3%A4ss",
        ] {
            assert_eq!(redact(&format!("é {form}."), true), "é [redacted].", "{form}");
        }
    }

    #[test]
    fn no_cut_leaves_the_start_of_a_secret() {
        assert_eq!(redact("got ab/cd", false), "got [redacted]…");
        let filler = "x".repeat(MAX_ANSWER_BYTES - 5);
        assert_eq!(redact(&format!("{filler}ab/cd+ef0123456789"), true), filler + "[redacted]");
    }

    #[test]
    fn ordinary_words_stay() {
        let text = "2 orders lack a product; send application/json and a Bearer token";
        assert_eq!(redact(text, true), text);
    }
}
