//! Fetches one token in the way that the setting `auth` names: from a token service, a file or a
//! program.
//!
//! Invariant: a fetch ends within `FETCH_TIMEOUT`, and returns no token that is known to have
//! expired.

use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_core::{Result, Secret};
use tracing::instrument::WithSubscriber;

use super::audience::Audience;
use super::config::{AuthConfig, AuthMethod};
use super::error::outage_error;
use super::local;
use super::token::AccessToken;
use crate::config::TlsConfig;
use crate::reload::{Reload, Reloading};

/// The timeout of one fetch. It is long enough for a cloud's command-line tool on a busy machine.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// A function that starts one fetch of a token.
pub(super) type Source = Box<dyn Fn() -> BoxFuture<'static, Result<AccessToken>> + Send + Sync>;

/// The settings of a login with a token. They are built again when the file behind `client_secret`
/// changes.
struct CurrentConfig(AuthConfig);

impl Reload for CurrentConfig {
    type Config = AuthConfig;
    const ADAPTER: &'static str = "token";

    fn list_secrets(config: &mut AuthConfig) -> Vec<&mut Secret> {
        config.client_secret.iter_mut().collect()
    }

    fn build(config: &AuthConfig) -> Result<Self> {
        config.check().map(|()| Self(config.clone()))
    }

    fn has_same_address(&self, _: &Self) -> bool {
        true
    }
}

pub(super) fn build_source(config: &AuthConfig, audience: Audience) -> Result<Source> {
    let current = Reloading::<CurrentConfig>::new(config.clone(), &TlsConfig::new())?;
    #[cfg(feature = "entra")]
    if config.auth == AuthMethod::Entra {
        super::entra::check(config, &audience)?;
    }
    #[cfg(feature = "aws")]
    if config.auth == AuthMethod::AwsIam {
        super::aws::check(config, &audience)?;
    }
    Ok(Box::new(move || {
        let config = current.get();
        let audience = audience.clone();
        Box::pin(async move { fetch(&config.0, &audience).await })
    }))
}

async fn fetch(config: &AuthConfig, audience: &Audience) -> Result<AccessToken> {
    let fetched: BoxFuture<'_, _> = match (config.auth, &config.token_file) {
        #[cfg(feature = "entra")]
        (AuthMethod::Entra, _) => Box::pin(super::entra::fetch(config, audience)),
        #[cfg(feature = "aws")]
        (AuthMethod::AwsIam, _) => Box::pin(super::aws::fetch(config, audience)),
        #[cfg(feature = "oauth")]
        (AuthMethod::OAuth, _) => Box::pin(super::oauth::fetch(config, audience)),
        (AuthMethod::TokenFile, Some(path)) => Box::pin(local::read_file(path.clone())),
        (AuthMethod::TokenCommand, _) => Box::pin(local::run_command(&config.token_command)),
        _ => unreachable!("the settings were checked"),
    };
    // Logging is off during the fetch. The SDKs of Azure and AWS log responses and command lines,
    // which may hold secrets.
    let fetched = fetched.with_subscriber(tracing::Dispatch::none());
    let result = match tokio::time::timeout(FETCH_TIMEOUT, fetched).await {
        Ok(Ok(token)) if token.time_left() == Some(Duration::ZERO) => {
            Err(outage_error("the newest token has expired")
                .with_remedy("check what renews it, and this host's clock"))
        }
        Ok(result) => result,
        Err(_) => Err(outage_error(format!("no answer within {FETCH_TIMEOUT:?}"))),
    };
    result.map_err(|error| audience.convert_error(&error))
}
