//! The trait that supplies access tokens in place of a password.
//!
//! Invariant: a token is only ever held as a `Secret`.

use async_trait::async_trait;
use postrider_core::{Result, Secret};

/// A source of Microsoft Entra ID tokens for logging in. It is called for each new connection.
#[async_trait]
pub trait AccessTokens: Send + Sync + std::fmt::Debug {
    /// Returns a token for `https://database.windows.net/`.
    ///
    /// # Errors
    /// `Transient` if Entra ID can't be reached, `Permanent` if it refuses to issue a token.
    async fn token(&self) -> Result<Secret>;

    /// Is called when the server has refused a login, so that a cache can drop its token.
    fn reject_token(&self) {}
}
