//! Supplies librdkafka with tokens for SASL/OAUTHBEARER.
//!
//! Invariant: librdkafka's request for a token never waits. The thread that asks also delivers the
//! delivery reports, and after a failure the library would not ask again for ten seconds.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use postrider_core::Result;
use postrider_transport::{AccessToken, Credential};
use rdkafka::client::OAuthToken;
use tokio::task::JoinSet;

/// The lifetime that librdkafka is given for every token. It only decides when the library asks for
/// a token again, which is the one way to hand it a new token.
const TOKEN_LIFETIME: Duration = Duration::from_secs(2);
/// How many of a client's tokens are hidden in its texts. It takes at most one in `TOKEN_LIFETIME`,
/// so they span several minutes, and a refusal is reported within seconds.
const KEPT_TOKENS: usize = 128;
/// A word is hidden if it contains this many first characters of a token, because the library may
/// cut the token short.
const TOKEN_START_CHARS: usize = 10;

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
        Bearer { credential: self.credential.clone(), handed: Mutex::default() }
    }
}

/// Hands the sink's token to one librdkafka client, and remembers which tokens that client has had.
pub(crate) struct Bearer {
    credential: Credential,
    /// The newest is first.
    handed: Mutex<VecDeque<AccessToken>>,
}

impl Bearer {
    /// Returns the newest token for the library.
    pub(crate) fn hand_over(&self) -> Option<OAuthToken> {
        let newest = self.credential.last_token()?;
        let token = newest.secret().expose().to_owned();
        let mut handed = self.lock_handed();
        if handed.front() != Some(&newest) {
            handed.push_front(newest);
            handed.truncate(KEPT_TOKENS);
        }
        // The library compares the expiry with the wall clock.
        let lifetime_ms =
            (UNIX_EPOCH.elapsed().ok()? + TOKEN_LIFETIME).as_millis().try_into().ok()?;
        Some(OAuthToken { token, principal_name: "postrider".to_owned(), lifetime_ms })
    }

    /// Returns the token that the library has.
    pub(crate) fn current(&self) -> Option<AccessToken> {
        self.lock_handed().front().cloned()
    }

    /// Removes the tokens from a text of the client. A broker's refusal may repeat the token, and
    /// may arrive after the client has taken a newer one.
    pub(crate) fn hide_tokens(&self, text: &str) -> String {
        let read_start = |token: &AccessToken| {
            String::from_iter(token.secret().expose().chars().take(TOKEN_START_CHARS))
        };
        let starts = Vec::from_iter(self.lock_handed().iter().map(read_start));
        let has_token = |word: &str| starts.iter().any(|start| word.contains(start));
        let words = text.split(' ').map(|word| if has_token(word) { "<secret>" } else { word });
        Vec::from_iter(words).join(" ")
    }

    /// Records that a broker refused the login.
    pub(crate) fn reject(&self) {
        if let Some(token) = self.current() {
            self.credential.reject(&token);
        }
    }

    fn lock_handed(&self) -> MutexGuard<'_, VecDeque<AccessToken>> {
        self.handed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use postrider_transport::{Audience, AuthConfig, AuthMethod};

    use super::*;

    #[tokio::test]
    async fn a_token_stays_hidden_after_the_client_has_taken_a_newer_one() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("token");
        let mut config = AuthConfig::default();
        (config.auth, config.token_file) = (AuthMethod::TokenFile, Some(file.clone()));
        let audience = Audience::Kafka { host: "127.0.0.1".to_owned() };
        let credential = Credential::new(&config, audience).expect("valid").expect("a credential");
        let bearer = TokenKeeper::new(credential.clone()).create_bearer();

        std::fs::write(&file, "refused.token").expect("written");
        let refused = credential.token().await.expect("a token");
        bearer.hand_over().expect("a token");
        std::fs::write(&file, "accepted.token").expect("written");
        credential.next_token(&refused).await;
        assert_eq!(bearer.hand_over().expect("a token").token, "accepted.token");

        let text = bearer.hide_tokens("invalid_token [refused.token] or accepted.to (after 154ms)");
        assert_eq!(text, "invalid_token <secret> or <secret> (after 154ms)");
    }
}
