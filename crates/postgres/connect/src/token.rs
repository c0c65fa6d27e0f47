//! Logs in with a token in place of a password.
//!
//! The server checks a token only at the login, so an open connection keeps working after the token
//! expires.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use postrider_core::{Error, ErrorKind, Result};
use postrider_transport::{AccessToken, Audience, AuthConfig, Credential};
use tokio_postgres::Config;
use tokio_postgres::config::Host;

use crate::address::Place;
use crate::codes;
use crate::error::code_of;

/// Fetches the access tokens with which connections to one host log in.
pub(crate) struct TokenLogin {
    credential: Credential,
    name: String,
    timeout: Duration,
    /// Whether a login has succeeded before. If so, the settings are right, and a refusal counts as
    /// `Transient`: the token was probably renewed too late.
    has_succeeded: AtomicBool,
}

impl TokenLogin {
    /// Returns `None` for a login with a password.
    pub(crate) fn new(
        auth: &AuthConfig,
        place: &Place,
        connect_timeout: Duration,
    ) -> Result<Option<Self>> {
        let host = match place.config.get_hosts() {
            [Host::Tcp(host)] => host.clone(),
            _ => place.name.clone(),
        };
        let port = place.config.get_ports().first().copied().unwrap_or_default();
        let user = place.config.get_user().unwrap_or_default().to_owned();
        let credential = Credential::new(auth, Audience::Postgres { host, port, user })?;
        Ok(credential.map(|credential| Self {
            credential,
            name: place.name.clone(),
            // The wait for a token ends before the timeout for connecting, whose error would blame
            // the database.
            timeout: connect_timeout - connect_timeout / 10,
            has_succeeded: AtomicBool::new(false),
        }))
    }

    /// Calls `attempt` with the current token. If the server refuses the token, calls `attempt`
    /// once more with a new token.
    pub(crate) async fn log_in<T, F>(
        &self,
        mut config: Config,
        attempt: impl Fn(Config) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let token = self.fetch_token().await?;
        let mut result = attempt(config.password(token.secret().expose()).clone()).await;
        if result.as_ref().is_err_and(is_login_refusal) {
            self.credential.reject(&token);
            let newer = self.fetch_token().await?;
            if newer.secret() != token.secret() {
                result = attempt(config.password(newer.secret().expose()).clone()).await;
            }
        }
        self.has_succeeded.fetch_or(result.is_ok(), Ordering::Relaxed);
        result.map_err(
            |error| if is_login_refusal(&error) { self.refusal_error(error) } else { error },
        )
    }

    async fn fetch_token(&self) -> Result<AccessToken> {
        tokio::time::timeout(self.timeout, self.credential.token()).await.map_err(|_| {
            Error::transient(format!("connect to {}: no token came in time", self.name))
                .with_remedy("check the token's source, or raise connect_timeout")
                .with_code(codes::TOKEN_UNAVAILABLE)
        })?
    }

    fn refusal_error(&self, cause: Error) -> Error {
        let has_succeeded = self.has_succeeded.load(Ordering::Relaxed);
        let kind = if has_succeeded { ErrorKind::Transient } else { ErrorKind::Permanent };
        Error::new(kind, format!("connect to {}: the server refused the token", self.name))
            .with_remedy(
                "check that it has not expired, and that its identity may log in as this role \
                 (see docs/stores/postgres-connect.md)",
            )
            .with_code(codes::NET_LOGIN)
            .with_source(cause)
    }
}

fn is_login_refusal(error: &Error) -> bool {
    code_of(error).is_some_and(|code| code.starts_with("28"))
}
