//! Access tokens in place of a password.
//!
//! What lives here: the trait that supplies them. What does not: fetching them (`entra.rs`).
//! Invariant: a token is only ever held as a `Secret`.

use async_trait::async_trait;
use postrider_core::{Result, Secret};

/// Gives the tokens of Microsoft Entra ID by which a login is believed; asked for each connection.
#[async_trait]
pub trait AccessTokens: Send + Sync + std::fmt::Debug {
    /// A token for `https://database.windows.net/`.
    ///
    /// # Errors
    /// `Transient` if the directory can't be reached, `Permanent` if it refuses.
    async fn token(&self) -> Result<Secret>;
}
