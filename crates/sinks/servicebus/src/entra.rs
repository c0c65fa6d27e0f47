//! Tokens of Microsoft Entra ID for the namespace.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::{Result, Timestamp};
use postrider_transport::{Audience, AuthConfig, Credential};

use crate::config::ServiceBusConfig;
use crate::token::{Token, TokenSource};

struct EntraTokens {
    credential: Credential,
    timeout: std::time::Duration,
}

/// Returns a `TokenSource` that gets tokens from Entra ID, for the identity in the settings.
///
/// # Errors
/// `Permanent` for invalid settings or environment variables.
pub(crate) fn build_token_source(config: &ServiceBusConfig) -> Result<Arc<dyn TokenSource>> {
    let mut login = AuthConfig::from(config.entra.to_credential()?);
    login.authority.clone_from(&config.authority);
    let credential = Credential::new(&login, Audience::ServiceBus(config.tls.clone()))?;
    let credential = credential.expect("Entra ID gives tokens");
    // The timeout is shorter than `connect_timeout`, so that a slow Entra ID is not reported as a
    // slow namespace.
    Ok(Arc::new(EntraTokens { credential, timeout: config.connect_timeout * 4 / 5 }))
}

#[async_trait]
impl TokenSource for EntraTokens {
    async fn token(&self, _audience: &str, _now: Timestamp) -> Result<Token> {
        let token = self.credential.token_within(self.timeout).await?;
        Ok(Token::from_jwt(token.secret().clone(), token.expires_at()))
    }

    fn reject_token(&self, token: &Token) {
        if let Some(own) = self.credential.last_token().filter(|own| *own.secret() == token.text) {
            self.credential.reject(&own);
        }
    }
}
