//! The tokens with which the sink authenticates to a namespace.
//!
//! Invariant: neither a token nor the key that signs it is ever printed.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use postrider_core::{Error, Result, Secret, Timestamp};
use sha2::Sha256;

use crate::connection_string::Credential;

/// The token type of Microsoft Entra ID's tokens.
pub(crate) const JWT: &str = "jwt";
const SAS: &str = "servicebus.windows.net:sastoken";

/// The characters to percent-encode: all but RFC 3986's unreserved ones, as in Microsoft's clients.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A token for one audience.
#[derive(Clone)]
pub struct Token {
    /// The token itself.
    pub text: Secret,
    /// The token's type: a JWT or a shared access signature.
    pub kind: &'static str,
    /// When the token expires. With `None`, the sink never renews the token.
    pub expires_at: Option<Timestamp>,
}

impl Token {
    /// Wraps a JSON Web Token of Microsoft Entra ID. Without `expires_at` it is never renewed.
    pub fn from_jwt(text: Secret, expires_at: Option<Timestamp>) -> Self {
        Self { text, kind: JWT, expires_at }
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({}, expires {:?})", self.kind, self.expires_at)
    }
}

/// Supplies tokens in place of the connection string's access key, for example from Entra ID.
#[async_trait]
pub trait TokenSource: Send + Sync {
    /// Returns a token that allows sending to `audience`, such as
    /// `sb://shop.servicebus.windows.net/orders`.
    ///
    /// # Errors
    /// Any error that prevented getting a token. Events wait meanwhile, and the sink asks again.
    async fn token(&self, audience: &str, now: Timestamp) -> Result<Token>;

    /// Is called when the namespace has refused a token, so that a cache can drop it.
    fn reject_token(&self, _token: &Token) {}
}

/// Makes tokens from the access key or the signature in the connection string.
pub(crate) struct SharedAccess {
    pub(crate) credential: Credential,
    pub(crate) ttl: Duration,
}

#[async_trait]
impl TokenSource for SharedAccess {
    async fn token(&self, audience: &str, now: Timestamp) -> Result<Token> {
        match &self.credential {
            Credential::Key { name, key } => {
                let expires_at = now.plus(self.ttl).as_millis() / 1_000;
                Ok(Token {
                    text: sign(audience, name, key, expires_at),
                    kind: SAS,
                    expires_at: Some(Timestamp::from_millis(expires_at * 1_000)),
                })
            }
            Credential::Signature(text) => match parse_expiry(text) {
                Some(at) if at <= now => Err(Error::transient(
                    "the SharedAccessSignature in connection_string is no longer valid",
                )
                .with_remedy("replace it with a new signature or with a key")),
                _ => Ok(Token { text: text.clone(), kind: SAS, expires_at: None }),
            },
        }
    }
}

/// Creates a shared access signature: HMAC-SHA256 over the audience and the expiry in seconds.
fn sign(audience: &str, name: &str, key: &Secret, expires_at: u64) -> Secret {
    let resource = utf8_percent_encode(audience, ENCODED).to_string();
    let mut mac = Hmac::<Sha256>::new_from_slice(key.expose().as_bytes())
        .expect("HMAC takes a key of any length");
    mac.update(format!("{resource}\n{expires_at}").as_bytes());
    let signature = STANDARD.encode(mac.finalize().into_bytes());
    let signature = utf8_percent_encode(&signature, ENCODED);
    let name = utf8_percent_encode(name, ENCODED);
    Secret::new(format!(
        "SharedAccessSignature sr={resource}&sig={signature}&se={expires_at}&skn={name}"
    ))
}

/// Parses the expiry of a given signature, if it has one.
fn parse_expiry(text: &Secret) -> Option<Timestamp> {
    let fields = text.expose().strip_prefix("SharedAccessSignature ")?;
    let seconds = fields.split('&').find_map(|field| field.strip_prefix("se="))?;
    Some(Timestamp::from_millis(seconds.parse::<u64>().ok()?.saturating_mul(1_000)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_millis(1_672_671_845_678);

    /// The signature was computed by Python: `hmac.new(b"hunter2",
    /// b"sb%3A%2F%2Fshop.servicebus.windows.net%2Forders\n1672673045", "sha256")`.
    #[tokio::test]
    async fn a_key_signs_the_audience_and_the_second_of_expiry() {
        let credential = Credential::Key { name: "send only".into(), key: Secret::new("hunter2") };
        let source = SharedAccess { credential, ttl: Duration::from_secs(1_200) };
        let audience = "sb://shop.servicebus.windows.net/orders";
        let token = source.token(audience, NOW).await.expect("signed");
        assert_eq!(
            token.text.expose(),
            "SharedAccessSignature sr=sb%3A%2F%2Fshop.servicebus.windows.net%2Forders&\
             sig=ZIzXwCN0g2BIq2cEZnvIurJjlZIvZ8ggH8007oZRT9Q%3D&se=1672673045&skn=send%20only"
        );
        assert_eq!(token.expires_at, Some(Timestamp::from_millis(1_672_673_045_000)));
        assert!(!format!("{token:?}").contains("sig"), "{token:?}");
    }

    #[tokio::test]
    async fn a_given_signature_is_used_until_it_expires() {
        let given = |se: &str| SharedAccess {
            credential: Credential::Signature(Secret::new(format!(
                "SharedAccessSignature sr=a&sig=hunter2&se={se}&skn=b"
            ))),
            ttl: Duration::from_secs(1),
        };
        for se in ["1672671846", "99999999999999999999", "x"] {
            let token = given(se).token("sb://h/q", NOW).await.expect("still valid");
            assert_eq!(token.expires_at, None, "it can't be renewed");
        }
        let error = given("1672671845").token("sb://h/q", NOW).await.expect_err("expired");
        assert!(error.to_string().contains("no longer valid"), "{error}");
        assert!(!error.chain().contains("hunter2"), "{error:?}");
    }
}
