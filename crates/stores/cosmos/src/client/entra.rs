//! Supplies tokens of Microsoft Entra ID to the SDK, which asks for a token with every request.

use async_trait::async_trait;
use azure_core::credentials::{AccessToken, TokenCredential, TokenRequestOptions};
use azure_core::error::ErrorKind;
use azure_core::time::OffsetDateTime;
use postrider_core::{Error, Result};
use postrider_transport::{Audience, Credential};

use crate::client::health::AccountHealth;
use crate::config::{Auth, CosmosConfig};

/// Returns the credential that all clients of a store share, or `None` with `auth = "key"`.
///
/// # Errors
/// `Permanent` for invalid settings or environment variables.
pub(crate) fn ensure_credential(
    config: &CosmosConfig,
    health: &AccountHealth,
) -> Result<Option<Credential>> {
    if config.auth == Auth::Key {
        return Ok(None);
    }
    if cfg!(not(feature = "entra")) {
        return Err(Error::permanent("this build does not support auth = \"entra\"")
            .with_remedy("build with the cargo feature entra (for the library: cosmos-entra)")
            .with_key("auth"));
    }
    let new = Credential::new(&config.entra.to_credential()?.into(), Audience::Cosmos)?;
    Ok(new.map(|new| health.credential.get_or_init(|| new).clone()))
}

/// Adapts a [`Credential`] to the SDK's `TokenCredential` trait.
#[derive(Debug)]
pub(crate) struct SdkCredential(pub(crate) Credential);

#[async_trait]
impl TokenCredential for SdkCredential {
    async fn get_token(
        &self,
        _scopes: &[&str],
        _options: Option<TokenRequestOptions<'_>>,
    ) -> azure_core::Result<AccessToken> {
        // Our error becomes the source of the SDK's error, so that `cosmos_error` can find it.
        let failed = |error| azure_core::Error::with_error(ErrorKind::Credential, error, "sign in");
        let token = self.0.token().await.map_err(failed)?;
        // The SDK does not cache tokens and ignores their expiry, so any time will do.
        Ok(AccessToken::new(token.secret().expose().to_owned(), OffsetDateTime::UNIX_EPOCH))
    }
}
