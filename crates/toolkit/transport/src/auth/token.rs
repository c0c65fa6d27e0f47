//! An access token, and the code that reads its expiry from a JWT, a signed AWS request or JSON.
//!
//! Invariant: a token's content only decides when the token is renewed. The server judges whether
//! it is valid.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use postrider_core::{Secret, Timestamp};
use serde_json::Value;

/// A token that a server takes in place of a password. Two tokens are equal if their texts are
/// equal.
#[derive(Debug, Clone)]
pub struct AccessToken {
    pub(super) secret: Secret,
    pub(super) expires_at: Option<Timestamp>,
}

impl PartialEq for AccessToken {
    fn eq(&self, other: &Self) -> bool {
        self.secret == other.secret
    }
}

impl AccessToken {
    /// Returns the token itself.
    pub fn secret(&self) -> &Secret {
        &self.secret
    }

    /// Returns when the token expires, if that is known.
    pub fn expires_at(&self) -> Option<Timestamp> {
        self.expires_at
    }

    /// Returns the claim `oid` of an Entra ID token. Azure's Redis takes it as the user name.
    pub fn object_id(&self) -> Option<String> {
        read_claims(self.secret.expose())?["oid"].as_str().map(str::to_owned)
    }

    /// Returns the time until the token expires, if that is known.
    pub(super) fn time_left(&self) -> Option<Duration> {
        self.expires_at.map(|at| at.since(read_clock()))
    }

    /// Reads a bare token of one line.
    pub(super) fn from_line(text: &str) -> Option<Self> {
        let seconds = read_claims(text).and_then(|claims| read_seconds(&claims["exp"]));
        let expires_at = seconds.or_else(|| read_signature_expiry(text)).map(from_unix_time);
        let is_line = !text.is_empty() && !text.chars().any(char::is_control);
        is_line.then(|| Self { secret: Secret::new(text), expires_at })
    }

    /// Reads the JSON of an OAuth service or of the Azure CLI. Returns the token, and separately
    /// the expiry that follows from `expires_in`.
    pub(super) fn from_json(answer: &Value) -> Option<(Self, Option<Timestamp>)> {
        let text = answer["access_token"].as_str().or(answer["accessToken"].as_str())?;
        let end = read_seconds(&answer["expires_in"]).map(|life| read_clock().plus(life));
        Some((Self::from_line(text)?, end))
    }
}

#[expect(clippy::disallowed_methods, reason = "servers judge tokens by the real time")]
pub(super) fn read_clock() -> Timestamp {
    from_unix_time(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

pub(super) fn from_unix_time(time: Duration) -> Timestamp {
    Timestamp::from_millis(0).plus(time)
}

fn read_claims(token: &str) -> Option<Value> {
    let claims = token.split('.').nth(1)?.trim_end_matches('=');
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
}

/// Reads a number of seconds. Some services send the number as a string.
fn read_seconds(value: &Value) -> Option<Duration> {
    Duration::try_from_secs_f64(value.as_f64().or_else(|| value.as_str()?.parse().ok())?).ok()
}

/// Returns the Unix time at which a request with AWS's signature expires.
fn read_signature_expiry(token: &str) -> Option<Duration> {
    let find = |name: &str| token.split(['?', '&']).find_map(|pair| pair.strip_prefix(name));
    let signed: jiff::Timestamp = find("X-Amz-Date=")?.parse().ok()?;
    let end = signed.as_second().checked_add(find("X-Amz-Expires=")?.parse().ok()?)?;
    end.try_into().ok().map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_expiry_is_read_from_the_token_where_it_has_one() {
        let jwt = |claims: &str| format!("a.{}.c", URL_SAFE_NO_PAD.encode(claims));
        for (text, millis) in [
            (jwt(r#"{"exp":17}"#), Some(17_000)),
            (jwt(r#"{"exp":1e19}"#), Some(Timestamp::from_millis(u64::MAX).as_millis())),
            (jwt(r#"{"exp":-1}"#), None),
            (jwt("[]"), None),
            ("db/?X-Amz-Date=20231114T221320Z&X-Amz-Expires=900".into(), Some(1_700_000_900_000)),
            ("ya29.opaque".into(), None),
        ] {
            let token = AccessToken::from_line(&text).expect("one line");
            assert_eq!(token.expires_at.map(Timestamp::as_millis), millis, "{text}");
            assert!(!format!("{token:?}").contains(&text));
        }
    }
}
