//! Supplies librdkafka with tokens for SASL/OAUTHBEARER.
//!
//! Invariant: librdkafka's request for a token never waits. The thread that asks also delivers the
//! delivery reports, and after a failure the library would not ask again for ten seconds.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use postrider_core::Result;
use postrider_transport::{AccessToken, Credential};
use rdkafka::client::OAuthToken;
use tokio::task::JoinSet;

/// The lifetime that librdkafka is given for every token. It only decides when the library asks for
/// a token again, which is the one way to hand it a new token.
const TOKEN_LIFETIME: Duration = Duration::from_secs(2);

/// Renews the sink's OAuth token in the background, because librdkafka's clients log in again even
/// while no event is sent.
pub(crate) struct TokenKeeper {
    credential: Credential,
    task: Mutex<JoinSet<()>>,
}

impl TokenKeeper {
    pub(crate) fn new(credential: Credential) -> Self {
        Self { credential, task: Mutex::default() }
    }

    /// Waits for a valid token, and starts the renewals.
    pub(crate) async fn ensure_token(&self, timeout: Duration) -> Result<()> {
        let mut token = self.credential.token_within(timeout).await?;
        let mut task = self.task.lock().unwrap_or_else(PoisonError::into_inner);
        if task.is_empty() {
            let credential = self.credential.clone();
            task.spawn(async move {
                loop {
                    token = credential.next_token(&token).await;
                }
            });
        }
        Ok(())
    }

    /// Ends the renewals.
    pub(crate) fn close(&self) {
        *self.task.lock().unwrap_or_else(PoisonError::into_inner) = JoinSet::new();
    }

    pub(crate) fn create_bearer(&self) -> Bearer {
        Bearer { credential: self.credential.clone(), current: Mutex::default() }
    }
}

/// Hands the sink's token to one librdkafka client, and remembers which token that client has.
pub(crate) struct Bearer {
    credential: Credential,
    current: Mutex<Option<AccessToken>>,
}

impl Bearer {
    /// Returns the newest token for the library.
    pub(crate) fn hand_over(&self) -> Option<OAuthToken> {
        let newest = self.credential.last_token()?;
        let token = newest.secret().expose().to_owned();
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Some(newest);
        // The library compares the expiry with the wall clock.
        let lifetime_ms =
            (UNIX_EPOCH.elapsed().ok()? + TOKEN_LIFETIME).as_millis().try_into().ok()?;
        Some(OAuthToken { token, principal_name: "postrider".to_owned(), lifetime_ms })
    }

    /// Returns the token that the library has.
    pub(crate) fn current(&self) -> Option<AccessToken> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records that a broker refused the login.
    pub(crate) fn reject(&self) {
        if let Some(token) = self.current() {
            self.credential.reject(&token);
        }
    }
}
